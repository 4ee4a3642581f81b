//! Requests wait for each other only while their region stands as they have seen it: whoever holds what they wait for may not
//! hear of its end here for a while, and they would serve nobody any more.

use std::pin::pin;

use base::RegionId;
use futures_util::FutureExt as _;
use proto::kvrpcpb::Context;

use crate::request::Request;
use crate::response::Outcome;
use shard::Latched;

impl Request {
    /// Waits for the latches of `keys`.
    ///
    /// # Errors
    /// What the checks of a read say, if they say so while others hold a latch.
    pub(super) async fn latch<'k>(
        &mut self,
        context: &Context,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Outcome<Latched> {
        let latches = self.service.host.latches.clone();
        let mut turn = pin!(latches.lock(keys).fuse());
        loop {
            let mut leaves = pin!(self.leaves(context).fuse());
            futures_util::select_biased! {
                latched = turn => return Ok(latched),
                left = leaves => left?,
            }
        }
    }

    /// Waits until the region of `context`, if it is served here, stands otherwise.
    async fn leaves(&mut self, context: &Context) -> Outcome<()> {
        let (shard, region) = (self.shard(context)?, RegionId(context.region_id));
        let seen = shard.standing(region);
        self.view_of_leader(context).await?;
        shard.stands_otherwise(region, seen).await;
        Ok(())
    }
}

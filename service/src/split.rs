//! The `SplitRegion` RPC.

use bytes::Bytes;
use mvcc::raw::RawMode;
use proto::kvrpcpb as kv;

use crate::request::Request;
use crate::response::{Outcome, Refusal};
use shard::{SplitError, cuts_inside, split_at};

impl Request {
    pub(crate) async fn split_region(&mut self, message: kv::SplitRegionRequest) -> Outcome<kv::SplitRegionResponse> {
        let context = message.context.unwrap_or_default();
        let (shard, read) = self.view_of_leader(&context).await?;
        #[allow(deprecated, reason = "old clients send one key in its own field")]
        let asked = if message.split_keys.is_empty() { vec![message.split_key] } else { message.split_keys };
        let encoded = !message.is_raw_kv || self.mode() == RawMode::V2;
        let key = |key: &Bytes| if encoded { base::codec::memcomparable(key) } else { key.to_vec() };
        let bounds = shard.safe_bounds(self.service.host.node.api, &read.region, asked.iter().map(key).collect()).await;
        let keys = cuts_inside(&read.region, bounds.map_err(Refusal::Request)?);
        if keys.is_empty() {
            return Err(Refusal::Request("no split key lies inside the region".into()));
        }
        let region = (*read.region).clone();
        let regions = split_at(&self.service.host, shard.id, region, keys).await.map_err(|error| match error {
            SplitError::Region(error) => Refusal::Region(error),
            SplitError::Pd(why) => Refusal::Request(why),
        })?;
        let (left, right) = match regions.as_slice() {
            [left, right] => (Some(left.clone()), Some(right.clone())),
            _ => (None, None),
        };
        #[allow(deprecated, reason = "client-java reads left and right")]
        Ok(kv::SplitRegionResponse { left, right, regions, ..Default::default() })
    }
}

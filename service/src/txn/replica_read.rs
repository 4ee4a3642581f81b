//! Reads of transactions at peers that do not lead.
//!
//! ```text
//!  voter or learner                      leader
//!  ── ReadIndex: ts, ranges ──────────▶  lease; max_ts rises, locks in memory
//!  ◀── index, or a lock in the way ────
//!  applied up to the index, snapshot, read
//! ```
//!
//! What the leader has acknowledged by then is at or below the index. Who picks a commit timestamp later picks one above the
//! read; who has picked one before has its locks in memory until they are at or below the index.

use std::time::Duration;

use base::StoreId;
use bytes::Bytes;
use mvcc::txn::{ReadOptions, TimeStamp, TxnError, key};
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb;
use proto::rpc::{CallContext, Status};
use proto::tikvpb::TikvClient;

use crate::request::Request;
use crate::response::{Outcome, Refusal};
use shard::{PlantedFault, RegionError, RegionRead, Shard};

/// How long a read waits for its leader's answer.
const ASK_WAIT: Duration = Duration::from_secs(1);

impl Request {
    /// A view at a peer that does not lead, for a read of `ranges`; `None` if it leads.
    pub(super) async fn view_beside_leader(
        &mut self,
        context: &Context,
        options: &ReadOptions,
        ranges: Vec<kv::KeyRange>,
    ) -> Outcome<Option<RegionRead>> {
        let shard = self.shard(context)?;
        let Some(leader) = shard.leader_beside(context)? else { return Ok(None) };
        let is_planted = |fault| shard.config.is_planted(fault);
        let unasked = is_planted(PlantedFault::ReplicaReadUnasked) || is_planted(PlantedFault::TxnReadUnasked);
        let index = if unasked { 0 } else { ask_leader(&shard, leader, context, options.ts, ranges).await? };
        Ok(Some(shard.read_applied(context, index, options.ts).await?))
    }

    /// Where a peer that does not lead must have applied the log for a read, and whether a lock in memory is in its way.
    pub(crate) async fn read_index(&mut self, message: kv::ReadIndexRequest) -> Outcome<kv::ReadIndexResponse> {
        let context = message.context.unwrap_or_default();
        let options = ReadOptions::of(&context, message.start_ts);
        let service = self.service.clone();
        self.admit_read(&context, options.ts).await?;
        let (_, read) = self.view_of_leader_at(&context, options.ts).await?;
        if !self.is_planted(&context, PlantedFault::ReadsLeaveMaxTs) {
            service.memory.read_at(options.ts);
        }
        for range in &message.ranges {
            let (start, end) = inside(&read.region, range);
            match service.memory.check_range(&start, &end, &options) {
                Ok(()) => {}
                Err(TxnError::KeyIsLocked(info)) => {
                    return Ok(kv::ReadIndexResponse { locked: Some(*info), ..Default::default() });
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(kv::ReadIndexResponse { read_index: read.applied_index, ..Default::default() })
    }
}

/// The encoded part of a range of client's keys that is in a region. Empty bounds are none.
fn inside(region: &metapb::Region, range: &kv::KeyRange) -> (Bytes, Bytes) {
    let encoded = |bound: &Bytes| if bound.is_empty() { Bytes::new() } else { key::encode(bound) };
    let ends = [encoded(&range.end_key), region.end_key.clone()].into_iter().filter(|end| !end.is_empty());
    (encoded(&range.start_key).max(region.start_key.clone()), ends.min().unwrap_or_default())
}

/// Asks the leader of a region up to where a peer must have applied the log for a read at `ts`; from then on nothing commits
/// at or below `ts` but what has locks there.
pub(super) async fn ask_leader(
    shard: &Shard,
    leader: metapb::Peer,
    context: &Context,
    ts: TimeStamp,
    ranges: Vec<kv::KeyRange>,
) -> Outcome<u64> {
    let asks = Context { peer: Some(leader), replica_read: true, stale_read: false, ..context.clone() };
    let request = kv::ReadIndexRequest { context: Some(asks), start_ts: ts.0, ranges };
    let store = StoreId(leader.store_id);
    let silent = || RegionError::NotLeader { region: context.region_id.into(), leader: None };
    let asked = async {
        let channel = shard.outlet.channel(store).await;
        let channel = channel.ok_or_else(|| Status::unavailable("the store's address is unknown"))?;
        let deadline = Some(executor::now() + ASK_WAIT);
        TikvClient::new(channel).read_index(CallContext { deadline, ..Default::default() }, &request).await
    };
    let answer = match executor::timeout(ASK_WAIT, asked).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(status)) => {
            tracing::debug!(%store, %status, "a leader does not say where to read");
            return Err(silent().into());
        }
        Err(_) => return Err(silent().into()),
    };
    if let Some(error) = answer.region_error {
        // What it says of itself is not what this peer would have to say.
        let is_of_region = error.not_leader.is_some()
            || error.epoch_not_match.is_some()
            || error.server_is_busy.is_some()
            || error.flashback_in_progress.is_some();
        return Err(if is_of_region { Refusal::Relayed(Box::new(error)) } else { silent().into() });
    }
    match answer.locked {
        Some(info) => Err(TxnError::KeyIsLocked(Box::new(info)).into()),
        None => Ok(answer.read_index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_have_clients_keys_and_regions_encoded_ones() {
        let range =
            |start: &'static str, end: &'static str| kv::KeyRange { start_key: start.into(), end_key: end.into() };
        let (b, d) = (key::encode(b"b"), key::encode(b"d"));
        let region = metapb::Region { start_key: b.clone(), end_key: d.clone(), ..Default::default() };
        assert_eq!(inside(&region, &range("", "")), (b.clone(), d.clone()));
        assert_eq!(inside(&region, &range("a", "c")), (b, key::encode(b"c")));
        assert_eq!(inside(&region, &range("c", "e")), (key::encode(b"c"), d));
        assert_eq!(inside(&metapb::Region::default(), &range("c", "")), (key::encode(b"c"), Bytes::new()));
    }
}

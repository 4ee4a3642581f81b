//! Each peer's safe timestamp, up to which it serves stale reads, and its resolved timestamp.

use base::{PeerId, RegionId};
use mvcc::txn::TimeStamp;
use proto::kvrpcpb;

use crate::peer::PeerState;
use crate::read::read_index::wait_applied;
use crate::state::Shard;
use crate::types::{RegionError, ResolvedTimestamps};

/// Returns the region's version if the local peer agrees with `leader` on the leader, term and epoch.
pub fn version_if_following(shard: &Shard, leader: &kvrpcpb::LeaderInfo) -> Option<u64> {
    let peers = shard.peers.borrow();
    let peer = peers.get(&RegionId(leader.region_id))?;
    let raft = (peer.raft.leader(), peer.raft.term());
    let is_same =
        raft == (Some(PeerId(leader.peer_id)), leader.term) && peer.meta.region.region_epoch == leader.region_epoch;
    is_same.then(|| peer.meta.version())
}

/// Returns the timestamp up to which the local peer can serve reads without its leader; zero if there is none.
pub fn safe_ts(shard: &Shard, region: RegionId) -> TimeStamp {
    shard.peers.borrow().get(&region).and_then(PeerState::safe_ts).unwrap_or_default()
}

/// Returns the lowest safe timestamp of the peers that overlap the encoded range `[start, end)`. Scans all peers.
pub fn min_safe_ts(shard: &Shard, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
    let is_inside =
        |peer: &&PeerState| base::keys::overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key, start, end);
    shard.peers.borrow().values().filter(is_inside).filter_map(PeerState::safe_ts).min()
}

/// Adds the known resolved timestamps of this shard's regions to `resolved`.
pub async fn resolved_timestamps(shard: &Shard, resolved: &mut ResolvedTimestamps) {
    let visit = |region: RegionId, peer: &PeerState| {
        resolved.extend(peer.resolved_ts().map(|ts| ((region, peer.meta.version()), ts)));
    };
    shard.peers.visit_all(visit).await;
}

/// Like [`set_safe_ts`], and also advances the resolved timestamp. No lock may be below `ts`.
pub async fn set_resolved_ts(
    shard: &Shard,
    region: RegionId,
    version: u64,
    index: u64,
    ts: TimeStamp,
) -> Result<(), RegionError> {
    wait_applied(shard, region, index).await?;
    try_set_resolved_ts(shard, region, version, index, ts);
    Ok(())
}

/// Like [`set_resolved_ts`], but returns `false` instead of waiting for `index`.
pub fn try_set_resolved_ts(shard: &Shard, region: RegionId, version: u64, index: u64, ts: TimeStamp) -> bool {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region).filter(|peer| shard.readable_index(peer) >= index) else { return false };
    raise_safe_ts(peer, version, ts);
    peer.reads.resolved_ts = peer.reads.resolved_ts.max(Some((version, ts)));
    peer.hibernation.resolved_at = executor::now();
    true
}

fn raise_safe_ts(peer: &mut PeerState, version: u64, ts: TimeStamp) {
    if peer.meta.version() == version {
        let before = peer.reads.safe_ts.filter(|(stored, _)| *stored == version);
        peer.reads.safe_ts = before.max(Some((version, ts)));
    }
}

/// Advances the safe timestamp to the leader's `ts` once `index` is applied. Does nothing unless the region still
/// has this `version`, because another version may cover more keys.
pub async fn set_safe_ts(
    shard: &Shard,
    region: RegionId,
    version: u64,
    index: u64,
    ts: TimeStamp,
) -> Result<(), RegionError> {
    wait_applied(shard, region, index).await?;
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region)
        && shard.readable_index(peer) >= index
    {
        raise_safe_ts(peer, version, ts);
    }
    Ok(())
}

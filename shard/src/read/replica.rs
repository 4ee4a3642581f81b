//! Replica reads (`replica_read`): linearizable reads on followers and learners.
//!
//! ```text
//!  follower or learner                       leader
//!  ── MsgReadIndex(id) ───────────────────▶  a quorum confirms the leadership
//!  ◀── MsgReadIndexResp(index, id) ────────
//!  apply up to the index, take an engine snapshot, read
//! ```
//!
//! The ReadIndex request is sent after the read arrives, so the index covers every write acknowledged before the read.
//! A response counts only if it has the id of the pending request. Ids are never reused, even across restarts and
//! migrations, so a delayed response is ignored. A change of term or leader fails all pending requests.

use base::RegionId;
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use crate::peer::{PeerState, Wakefulness, check_store};
use crate::read::read_index::{read_index, wait_applied, wait_for_lease};
use crate::state::{RegionRead, Shard, request_wake};
use crate::types::{InjectedBug, RegionError};

/// Like [`read`](Shard::read), on any voter or learner. A follower gets a read index from its leader and waits
/// until it has applied that index. A leader waits for its lease.
///
/// This function ignores safe timestamps for a `stale_read`: a leader reads the latest data, and other peers refuse.
///
/// On a follower this costs a round trip to the leader and a heartbeat round, shared by concurrent reads.
///
/// # Errors
/// Any error of the read checks; [`RegionError::NotLeader`] if no leader is known or responds within a second;
/// [`RegionError::DataIsNotReady`] for a stale read.
pub async fn replica_read(shard: &Shard, context: &kvrpcpb::Context) -> Result<RegionRead, RegionError> {
    check_store(shard.ctx.store, context)?;
    let region = RegionId(context.region_id);
    let is_leader = {
        let peer = &*shard.peers.find(region)?;
        peer.check_peer(shard.ctx.store, context)?;
        if context.stale_read && !peer.is_leader() {
            peer.check_term_and_epoch(context)?;
            return Err(RegionError::DataIsNotReady { region, peer: peer.meta.peer_id() });
        }
        peer.is_leader()
    };
    if shard.run_state.is_closing() {
        return Err(RegionError::Closing);
    }
    if is_leader {
        wait_for_lease(shard, region).await?;
        return shard.read(context, TimeStamp::MAX);
    }
    let skips_read_index = shard.ctx.config.is_injected(InjectedBug::ReplicaReadWithoutReadIndex);
    let index = if skips_read_index { 0 } else { read_index(shard, region).await? };
    let peer = &*shard.peers.find(region)?;
    start_replica_read(shard, peer, context, index, TimeStamp::MAX)
}

/// Returns the leader that a read on this peer must contact, or `None` if this peer is the leader.
///
/// # Errors
/// Any error of the replica read checks; [`RegionError::NotLeader`] if no leader is known.
pub fn remote_leader(shard: &Shard, context: &kvrpcpb::Context) -> Result<Option<metapb::Peer>, RegionError> {
    check_store(shard.ctx.store, context)?;
    let region = RegionId(context.region_id);
    let peer = &*shard.peers.find(region)?;
    peer.check_peer(shard.ctx.store, context)?;
    if peer.is_leader() {
        return Ok(None);
    }
    if peer.hibernation.state == Wakefulness::Queued {
        request_wake(shard, peer);
    }
    peer.leader_peer().map(Some).ok_or(RegionError::NotLeader { region, leader: None })
}

/// Starts a read at `ts` once this peer has applied `index`, which the caller obtained from the leader.
///
/// # Errors
/// As [`replica_read`]; [`RegionError::NotLeader`] after a second.
pub async fn read_applied(
    shard: &Shard,
    context: &kvrpcpb::Context,
    index: u64,
    ts: TimeStamp,
) -> Result<RegionRead, RegionError> {
    let region = RegionId(context.region_id);
    wait_applied(shard, region, index).await?;
    let peer = &*shard.peers.find(region)?;
    start_replica_read(shard, peer, context, index, ts)
}

/// Runs the read checks and takes the engine snapshot.
fn start_replica_read(
    shard: &Shard,
    peer: &PeerState,
    context: &kvrpcpb::Context,
    index: u64,
    ts: TimeStamp,
) -> Result<RegionRead, RegionError> {
    peer.check_peer(shard.ctx.store, context)?;
    // Check the epoch only after the wait: the client may know of a split that this peer has just applied.
    peer.check_term_and_epoch(context)?;
    peer.meta.check_flashback(ts)?;
    if peer.consistency.has_hash_mismatch() {
        return Err(RegionError::Diverged(peer.meta.region_id()));
    }
    if peer.consistency.is_outvoted(peer.meta.peer.id) && !peer.is_leader() {
        return Err(RegionError::NotLeader { region: peer.meta.region_id(), leader: peer.leader_peer() });
    }
    if shard.readable_index(peer) < index {
        // The peer was replaced after it requested the read index.
        return Err(RegionError::StaleCommand);
    }
    peer.record_replica_read();
    Ok(shard.start_read(peer, context))
}

//! Force leaders.
//!
//! ```text
//!        PD's plan              no leader for a while
//!   Off ───────────▶ Waiting ───────────────────────▶ Active ──▶ rebuilt
//!    ▲                  │ the region has a leader       │ PD's plan, an entry that it cannot apply, or expiry
//!    └──────────────────┴───────────────────────────────┘
//! ```
//!
//! The state is not durable. After a restart the peer has the same log, so PD chooses it again.

use std::time::Duration;

use base::{Instant, RegionId};
use raftstore::Input as RaftInput;

use crate::context::ShardContext;
use crate::peer::{Force, PeerState, Phase};
use crate::state::{Shard, keep_awake};
use crate::types::{ReadyBatch, RegionError};

/// Election timeouts without a leader before a peer is forced. Any lease that it has confirmed ends within the first,
/// and a region that can still elect a leader does so within the others.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// Election timeouts after which a peer that still has a leader stops waiting.
const WAITING_TIMEOUTS: u32 = 10;
/// How long a force leader waits at CommitMerge for a source that may be missing or broken.
const SOURCE_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a force leader lasts if PD never finishes the recovery.
const EXPIRY: Duration = Duration::from_secs(300);

/// Starts making the peer of `region` a force leader.
pub(super) fn enter(shard: &Shard, region: RegionId) {
    keep_awake(shard, region);
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|peer| peer.force == Force::Off) {
        peer.force = Force::Waiting { since: executor::now() };
    }
}

/// Returns whether the peer of `region` has yet to become a force leader, or to apply its log.
pub(super) fn is_pending(shard: &Shard, region: RegionId) -> bool {
    !shard.run_state.is_finished() && shard.peers.find(region).is_ok_and(|peer| peer.is_force_pending())
}

/// Returns the shard's force leaders to their usual work.
pub(super) fn exit_all(shard: &Shard) {
    shard.peers.borrow_mut().values_mut().for_each(|peer| peer.force = Force::Off);
}

/// Runs on each tick of a peer that PD has chosen.
pub(crate) fn tick_force(ctx: &ShardContext, peer: &mut PeerState, ready: &mut ReadyBatch) {
    match peer.force {
        Force::Off => {}
        Force::Waiting { since } => tick_waiting(ctx, peer, since, ready),
        Force::Active { since, was_blocked } => tick_active(peer, since, was_blocked),
    }
}

fn tick_waiting(ctx: &ShardContext, peer: &mut PeerState, since: Instant, ready: &mut ReadyBatch) {
    let (region, now, timeout) = (peer.meta.region_id(), executor::now(), ctx.config.election_timeout());
    if peer.is_leader() {
        peer.role.leader_seen_at = now;
    }
    let is_settled = matches!(peer.phase, Phase::Serving | Phase::Corrupt | Phase::Diverged);
    if is_settled && now.since(peer.role.leader_seen_at.max(since)) >= timeout * LEADERLESS_TIMEOUTS {
        activate(peer, ready);
    } else if now.since(since) >= timeout * WAITING_TIMEOUTS {
        tracing::warn!(%region, "refused to become a force leader: the region has a leader, or the peer is migrating");
        peer.force = Force::Off;
    }
}

/// Takes the whole log for committed. It may hold writes that the lost leader has acknowledged.
fn activate(peer: &mut PeerState, ready: &mut ReadyBatch) {
    let (region, index, was_blocked) = (peer.meta.region_id(), peer.raft.last_index(), peer.is_blocked());
    tracing::warn!(%region, applied = peer.meta.applied_index, last_index = index, "became a force leader");
    peer.force = Force::Active { since: executor::now(), was_blocked };
    peer.repair.was_alone_at_loss = false;
    peer.lease.fail_reads(&RegionError::RecoveryInProgress(region));
    if !was_blocked {
        peer.raft.handle(RaftInput::KnownCommitted { index });
        ready.mark_dirty(region);
    }
}

fn tick_active(peer: &mut PeerState, since: Instant, was_blocked: bool) {
    let (region, elapsed) = (peer.meta.region_id(), executor::now().since(since));
    peer.merging.is_stranded |= !peer.merging.parked.is_empty() && elapsed >= SOURCE_WAIT_MAX;
    if peer.is_blocked() && !was_blocked {
        // The next report shows how far the peer got. Another survivor may get further.
        tracing::warn!(%region, applied = peer.meta.applied_index, "a force leader cannot apply the rest of its log");
        peer.force = Force::Off;
    } else if elapsed >= EXPIRY {
        tracing::warn!(%region, "a force leader expired, because PD did not finish the unsafe recovery");
        peer.force = Force::Off;
    }
}

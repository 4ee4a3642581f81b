//! Executes the effects of the peers' Raft nodes, the parts of a raft-rs `Ready`, before and after the log write.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId, StoreId};
use raftlog::{HardState, Record};
use raftstore::{Effect, Input as RaftInput, RejectReason};

use crate::context::ShardEvent;
use crate::peer::{PeerState, Phase, WriteResponse};
use crate::raft::delayed_apply::queue_committed;
use crate::raft::log_writer::LogWriter;
use crate::state::{PeerInput, Shard, wake};
use crate::types::{Fetch, InjectedBug, ReadyBatch, RegionError, add, decode_entries};

/// A log read for a lagging follower waits while more than this is queued for its store. The log is faster than a
/// long link, and an overflowing queue would make Raft send everything in flight again.
const FETCH_QUEUE_BYTES_MAX: usize = 4 << 20;
const FETCH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls the effects of all dirty peers. Executes them at once, or adds them to `ready` for later in the turn.
pub(crate) fn collect_effects(shard: &Shard, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    for region in ready.take_dirty() {
        let Some(peer) = peers.get_mut(&region) else { continue };
        while let Some(effect) = peer.raft.poll_effect() {
            execute_effect(shard, region, peer, effect, ready);
        }
    }
}

fn execute_effect(shard: &Shard, region: RegionId, peer: &mut PeerState, effect: Effect, ready: &mut ReadyBatch) {
    // A peer that has just begun to hibernate may still respond to a heartbeat.
    if !matches!(effect, Effect::Send { .. }) {
        wake(shard, peer);
    }
    match effect {
        Effect::Persist { number, hard_state, entries } => {
            let region_peer = peer.meta.peer_id();
            if let Some(state) = hard_state.filter(|_| !shard.ctx.config.is_injected(InjectedBug::HardStateNotLogged)) {
                let state = HardState { term: state.term, vote: state.vote, commit: state.commit };
                ready.add_record(Record::HardState { region, peer: region_peer, state });
            }
            if !entries.is_empty() {
                ready.add_entries(region, region_peer, entries);
            }
            ready.add_persisted(region, number);
        }
        Effect::Apply(entries) => queue_committed(shard, peer, entries, ready),
        Effect::Rejected { id, reason } => {
            let error = rejection(peer, reason);
            if !peer.read_rejected(id, &error)
                && let Some(waiter) = peer.proposals.waiting.remove(&id)
            {
                waiter.respond(Err(error));
            }
        }
        Effect::Role(role) => {
            ready.release_delayed_of(region);
            let leader = role.leader.map(|leader| leader.0);
            let changed = peer.role.term != role.term || peer.role.leader != leader;
            let (was_leader, is_leader) = (peer.is_leader(), leader == Some(peer.meta.peer.id));
            if was_leader != is_leader {
                peer.proposals.deposed_at = was_leader.then(executor::now);
                if was_leader {
                    tracing::debug!(%region, term = role.term, next = leader, "lost leadership");
                }
            }
            peer.role.term = role.term;
            peer.role.leader = leader;
            peer.proposals.is_isolated &= leader.is_none();
            peer.role.readable &= !changed;
            if changed && peer.is_leader() {
                shard.ctx.emit(ShardEvent::BecameLeader { region, peer: peer.meta.peer_id(), term: role.term });
            }
            if changed {
                peer.pessimistic_locks.clear();
                peer.lease.reset(&peer.not_leader());
                peer.replication.contacts.reset();
                peer.consistency.clear_hash_reports();
                peer.replication.snapshots.clear();
                peer.replication.lag = Default::default();
                peer.hibernation.reset();
                peer.review_promise(&shard.ctx);
                peer.send_permit_release(&shard.ctx);
            }
            peer.role.readable |= shard.ctx.config.is_injected(InjectedBug::NewLeaderReadsBeforeApply);
        }
        Effect::Send { messages, after_persist } => {
            peer.send_messages(&shard.ctx, messages, after_persist.is_some(), ready)
        }
        Effect::FetchEntries { low, high, max_bytes } => {
            ready.add_fetch(Fetch { region, low, high, max_bytes });
        }
        Effect::SnapshotNeeded { to }
            if !peer.replicas(executor::now()).allows_snapshot(&shard.ctx, peer.meta.peer.id, to.0) =>
        {
            base::rare::reached("snapshot withheld by a verdict");
        }
        Effect::SnapshotNeeded { to } => ready.want_snapshot(region, to),
        Effect::ReadReady { id, index } => peer.read_ready(&shard.ctx, id, index, ready),
    }
}

fn rejection(peer: &PeerState, reason: RejectReason) -> RegionError {
    let region = peer.meta.region_id();
    match reason {
        RejectReason::NotLeader { .. } => peer.not_leader(),
        RejectReason::Stale => RegionError::StaleCommand,
        RejectReason::Busy => RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 100 },
        RejectReason::Unknown => RegionError::Undetermined,
        // These states are usually brief. Holding the request is faster than the client's backoff.
        RejectReason::Transferring | RejectReason::NotReady => RegionError::NeedsReroute(region),
        RejectReason::ConfChangeRefused => RegionError::NotLeader { region, leader: None },
    }
}

/// Notifies the peers whose records have been persisted.
pub(crate) fn notify_persisted(shard: &Shard, ready: &mut ReadyBatch, log: &LogWriter) {
    for (region, number) in ready.take_persisted() {
        if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
            if shard.ctx.config.is_injected(InjectedBug::AckBeforeCommit) {
                std::mem::take(&mut peer.proposals.waiting)
                    .into_values()
                    .for_each(|waiter| waiter.respond(Ok(WriteResponse::default())));
            }
            peer.proposals.record_logged(log.written_at());
            peer.raft.handle(RaftInput::Persisted { number });
            ready.mark_dirty(region);
        }
    }
}

/// Sends the messages and vote replies that waited for the log write.
pub(crate) fn send_persisted_messages(shard: &Shard, ready: &mut ReadyBatch) {
    for (to, message) in ready.durable().messages.drain(..) {
        add(&shard.ctx.metrics.raft_sent_total, 1);
        shard.ctx.transport.send(to, message);
    }
    for vote in ready.durable().votes.drain(..) {
        // The caller may have dropped its receiver.
        let _ = vote.send(true);
    }
}

/// Starts the log reads for lagging followers. They run concurrently with the Raft loop.
pub(crate) fn start_fetches(shard: &Rc<Shard>, ready: &mut ReadyBatch, log: &LogWriter) {
    for fetch in ready.take_fetches() {
        let (shard, log) = (shard.clone(), log.raft_log().clone());
        executor::spawn_local(executor::Class::Raft, async move {
            let Fetch { region, low, high, max_bytes } = fetch;
            while is_recipient_congested(&shard, region, low) {
                executor::sleep(FETCH_POLL_INTERVAL).await;
            }
            let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
            let found = log.entries(region, low, high, max_bytes).await;
            shard.inbox.push(PeerInput::Fetched { region, low, entries: found.ok() });
        });
    }
}

/// Returns whether followers wait for the entry at `index`, and the queues to all their stores are long.
fn is_recipient_congested(shard: &Shard, region: RegionId, index: u64) -> bool {
    let Ok(peer) = shard.peers.find(region) else { return false };
    let recipients = peer.meta.region.peers.iter().filter(|other| peer.raft.sends_next(PeerId(other.id), index));
    let shortest = recipients.map(|other| shard.ctx.transport.queued_bytes(StoreId(other.store_id))).min();
    !shard.run_state.is_closing() && shortest.is_some_and(|bytes| bytes > FETCH_QUEUE_BYTES_MAX)
}

/// Passes fetched entries to Raft. If the log no longer has them, Raft falls back to a snapshot.
pub(crate) fn step_fetched(
    shard: &Shard,
    region: RegionId,
    low: u64,
    entries: Option<Vec<raftlog::LogEntry>>,
    ready: &mut ReadyBatch,
) {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
    let entries = match entries {
        Some(entries) => decode_entries(entries).collect(),
        None => {
            peer.raft.handle(RaftInput::Compacted { index: peer.raft.applied() });
            Vec::new()
        }
    };
    peer.raft.handle(RaftInput::Fetched { low, entries });
    ready.mark_dirty(region);
}

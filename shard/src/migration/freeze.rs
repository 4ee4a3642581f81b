//! Freezes a peer for the last phase of its migration.

use std::rc::Rc;

use base::RegionId;
use executor::Class;
use futures_channel::oneshot;
use raftlog::RaftLog;

use crate::peer::Phase;
use crate::raft::LogWriter;
use crate::state::{Departure, Shard};
use crate::types::{InjectedBug, RegionError, TAIL_BYTES_MAX, busy};

/// The frozen peers that have yet to be released to their migrations, each with the migration's reply.
#[derive(Default)]
pub(crate) struct FrozenPeers(Vec<(RegionId, DepartureReply)>);

type DepartureReply = oneshot::Sender<Result<Departure, RegionError>>;

impl FrozenPeers {
    /// Freezes the peer of `region`, or replies why it cannot migrate.
    pub(crate) fn freeze(&mut self, shard: &Shard, region: RegionId, reply: DepartureReply) {
        let mut peers = shard.peers.borrow_mut();
        let result = match peers.get_mut(&region) {
            None => Err(RegionError::RegionNotFound(region)),
            // A leader with other voters must transfer its leadership first, because a frozen peer drops messages.
            Some(peer)
                if peer.phase != Phase::Serving
                    || peer.is_leader() != peer.raft.is_sole_voter()
                    || (!peer.is_leader() && peer.proposals.has_undecided_writes())
                    || peer.merging.committing =>
            {
                Err(RegionError::NotLeader { region, leader: None })
            }
            Some(peer) if shard.ctx.config.is_injected(InjectedBug::MigrateWithoutFreeze) => Ok(Departure::of(peer)),
            Some(peer) => {
                peer.phase = Phase::Frozen;
                // The time of its last renewal migrates with the peer.
                peer.withdraw_promise(&shard.ctx);
                return self.0.push((region, reply));
            }
        };
        let _ = reply.send(result);
    }

    /// Hands the state of each frozen peer to its migration task. A sole voter first applies its whole log. Any other
    /// peer takes its unapplied entries, the tail, along to the target shard.
    pub(crate) fn release(&mut self, shard: &Shard, log: &LogWriter) {
        let mut peers = shard.peers.borrow_mut();
        for (region, reply) in std::mem::take(&mut self.0) {
            let Some(peer) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Frozen) else {
                let _ = reply.send(Err(RegionError::StaleCommand));
                continue;
            };
            if peer.imports.paused.is_some() {
                // The peer would apply more entries after its state was captured.
                let _ = reply.send(Err(busy("the region is ingesting an import")));
                continue;
            }
            let (applied, last, is_parked) =
                (peer.meta.applied_index, peer.raft.last_index(), !peer.merging.parked.is_empty());
            if is_parked {
                peer.proposals.refuse_writes(&RegionError::NeedsReroute(region));
            }
            let takes_tail = !peer.raft.is_sole_voter() || is_parked;
            if takes_tail {
                // This peer will not apply its proposals on this shard, so stop waiting for them. A merge target that
                // is paused at CommitMerge takes that entry and the later ones along.
                peer.abandon_waiters();
            }
            if (last == applied || takes_tail) && peer.proposals.waiting.is_empty() {
                let count = if shard.ctx.config.is_injected(InjectedBug::MigrateDropsUnappliedEntries) {
                    0
                } else {
                    last - applied
                };
                send_frozen_state(log.raft_log().clone(), region, reply, Departure::of(peer), count);
            } else {
                self.0.push((region, reply));
            }
        }
    }
}

/// Resumes a peer whose migration was cancelled or postponed.
pub(crate) fn unfreeze(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region)
        && matches!(peer.phase, Phase::Serving | Phase::Frozen)
    {
        peer.phase = Phase::Serving;
        peer.release_permit(&shard.ctx);
    }
}

/// Reads the `count` unapplied entries of a frozen peer, and sends them with its state to the migration task.
fn send_frozen_state(log: Rc<RaftLog>, region: RegionId, reply: DepartureReply, departure: Departure, count: u64) {
    if count == 0 {
        // The migration may have been cancelled.
        drop(reply.send(Ok(departure)));
        return;
    }
    executor::spawn_local(Class::Raft, async move {
        let low = departure.record.applied_index + 1;
        let tail = log.entries(region, low, low + count, TAIL_BYTES_MAX).await.unwrap_or_default();
        let is_complete = tail.len() as u64 == count;
        let departure = if is_complete { Ok(Departure { tail, ..departure }) } else { Err(RegionError::StaleCommand) };
        drop(reply.send(departure));
    });
}

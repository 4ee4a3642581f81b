//! Detects a stalled Raft log and moves leadership away from its shard.
//!
//! While a log write hangs, the Raft loop is blocked: its leaders acknowledge nothing and send no heartbeats. The
//! followers would elect a leader after a timeout, but waiting clients would not learn of it. After
//! [`ShardConfig::log_stall`](super::config::ShardConfig::log_stall) the leaders therefore resign from outside the
//! loop: they revoke their leases, tell a follower to campaign, and reject new requests. The next leader's messages
//! decide the proposals in flight. When the write returns, the peers learn the new leader from Raft. After a log
//! failure the leaders resign in the same way before the node stops.
//!
//! A sole voter waits, because no other peer can serve its region.

use std::time::Duration;

use base::{Instant, PeerId, RegionId};
use raftstore::eraftpb::{Message, MessageType};

use super::error::RegionError;
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::shard::{Input, Shard, add};

impl PeerState {
    /// Returns whether this peer is a leader that another voter could replace.
    fn can_resign(&self) -> bool {
        self.is_leader() && self.phase == Phase::Serving && !self.raft.is_sole_voter()
    }
}

impl Shard {
    /// Runs a log operation under the stall detector.
    pub(crate) async fn monitor_log_io<T>(&self, operation: impl Future<Output = T>) -> T {
        self.log_busy_since.set(Some(executor::now()));
        self.log_busy_ticks.set(0);
        let result = operation.await;
        let took = self.log_busy_since.take().map_or(Duration::ZERO, |since| executor::now().since(since));
        if self.stalled.replace(false) {
            self.outlet.stalled(false);
            tracing::warn!(shard = self.id.0, ?took, "Raft log recovered from a disk stall");
        }
        result
    }

    /// Checks for a stall. Called every `tick` from outside the Raft loop.
    pub fn watch_log(&self, tick: Duration) {
        let Some(since) = self.log_busy_since.get() else { return };
        if self.stalled.get() {
            return self.tick_stalled_proposals();
        }
        self.log_busy_ticks.set(self.log_busy_ticks.get() + 1);
        // Count ticks as well as time, so that a pause of the whole machine is not taken for a disk stall.
        let ticks_min = (self.config.log_stall.as_nanos() / tick.as_nanos().max(1)) as u32;
        let is_stalled =
            executor::now().since(since) >= self.config.log_stall && self.log_busy_ticks.get() >= ticks_min;
        if !is_stalled {
            return;
        }
        self.stalled.set(true);
        self.outlet.stalled(true);
        add(&self.metrics.log_stalls_total, 1);
        let resigned = self.resign_leaders(since);
        self.observe_inbox();
        self.notify_watchers();
        tracing::warn!(shard = self.id.0, resigned, limit = ?self.config.log_stall, "Raft log disk is stalled");
    }

    /// Makes all replaceable leaders resign, and returns their number. Follower liveness is judged as of `since`.
    pub(crate) fn resign_leaders(&self, since: Instant) -> usize {
        let mut resigned = 0;
        for (region, peer) in self.peers.borrow_mut().iter_mut().filter(|(_, peer)| peer.can_resign()) {
            self.resign(peer, since);
            resigned += 1;
            tracing::debug!(%region, "resigned leadership");
        }
        self.reject_queued();
        resigned
    }

    /// Makes `peer` resign in favour of a follower that was live at `since`.
    pub(crate) fn resign(&self, peer: &mut PeerState, since: Instant) {
        if !self.config.is_injected(InjectedBug::TransferKeepsLease) {
            peer.lease.start_transfer();
        }
        peer.watch_successor();
        peer.abandon_waiters();
        if let Some(transferee) = peer.transferee_at(since) {
            self.send_timeout_now(peer, transferee);
        }
    }

    /// Tells `transferee` to campaign at once. It loses the election if it lacks entries that a quorum has.
    fn send_timeout_now(&self, peer: &PeerState, transferee: PeerId) {
        let message = Message {
            msg_type: MessageType::MsgTimeoutNow as i32,
            from: peer.meta.peer.id,
            to: transferee.0,
            term: peer.term,
            ..Message::default()
        };
        if let Some((to, envelope)) = peer.envelope(&message) {
            self.outlet.send_raft(to, envelope);
        }
    }

    /// Rejects the resigned leaders' requests in the inbox. None of them has reached a log.
    fn reject_queued(&self) {
        let peers = self.peers.borrow();
        let has_resigned = |region: &RegionId| peers.get(region).is_some_and(PeerState::can_resign);
        let mut inbox = self.inbox.borrow_mut();
        for input in std::mem::take(&mut *inbox) {
            match input {
                Input::Propose { region, body, replies } if has_resigned(&region) => {
                    self.inbox_bytes.set(self.inbox_bytes.get().saturating_sub(body.len()));
                    replies.respond(Err(RegionError::NotLeader { region, leader: None }));
                }
                // The caller may have dropped its receiver.
                Input::Read { region, reply } if has_resigned(&region) => {
                    drop(reply.send(Err(RegionError::NotLeader { region, leader: None })));
                }
                other => inbox.push_back(other),
            }
        }
    }

    /// Checks that a request to `peer` would not wait for a stalled Raft loop.
    ///
    /// # Errors
    /// [`RegionError::NotLeader`] if the log is stalled and another voter can take over.
    pub(crate) fn check_stall(&self, peer: &PeerState) -> Result<(), RegionError> {
        match self.stalled.get() && peer.can_resign() {
            true => Err(RegionError::NotLeader { region: peer.meta.region_id(), leader: None }),
            false => Ok(()),
        }
    }
}

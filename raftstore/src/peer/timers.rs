//! Stretches a peer's timeouts for distant peers, and suspends and resumes its clock for hibernation.

use super::Peer;
use base::PeerId;

impl Peer {
    /// Sets the ticks that are added to [`RaftConfig::election_delay_ticks`](crate::RaftConfig) for a long round trip.
    pub fn set_distance_ticks(&mut self, ticks: u32) {
        self.distance_ticks = ticks;
    }

    /// Holds the election clock one tick short of `timeout` until the delay has passed. This postpones a campaign or a
    /// leader's quorum check, but not the time from which the peer votes.
    pub(super) fn delay_timeout(&mut self, timeout: usize) {
        let elapsed = &mut self.node.raft.election_elapsed;
        if *elapsed + 1 >= timeout && self.delayed_ticks < self.config.election_delay_ticks + self.distance_ticks {
            self.delayed_ticks += 1;
            *elapsed = timeout.saturating_sub(2);
        } else if *elapsed + 1 != timeout {
            self.delayed_ticks = 0;
        }
    }

    pub(super) fn resume(&mut self, silent_ticks: u32) {
        let ticks = silent_ticks.min(self.config.election_ticks);
        self.no_vote_ticks = self.no_vote_ticks.min(self.config.election_ticks - ticks);
        self.delayed_ticks = 0;
        // A leader's followers get a whole timeout to respond.
        let elapsed = if self.is_leader() { 0 } else { self.node.raft.election_elapsed.max(ticks as usize) };
        self.node.raft.election_elapsed = elapsed;
    }

    /// Returns the ticks since a follower's last message from its leader. A delayed timeout adds none.
    pub fn silent_ticks(&self) -> u32 {
        u32::try_from(self.node.raft.election_elapsed).unwrap_or(u32::MAX)
    }

    /// Sets a follower's election clock back to `ticks`, as if its leader had sent a heartbeat that long ago.
    pub fn limit_silent_ticks(&mut self, ticks: u32) {
        if !self.is_leader() {
            self.node.raft.election_elapsed = self.silent_ticks().min(ticks) as usize;
        }
    }

    /// Returns whether the whole log is applied, and no leader transfer or ReadIndex request is in progress.
    pub fn is_quiescent(&self) -> bool {
        let raft = &self.node.raft;
        self.applied() == self.last_index() && raft.lead_transferee.is_none() && raft.pending_read_count() == 0
    }

    /// Sets whether a leader counts `follower` as recently active.
    pub fn set_active(&mut self, follower: PeerId, is_active: bool) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(follower.0) {
            progress.recent_active = is_active;
        }
    }

    /// Frees the entry cache and the spare capacity of all buffers.
    pub fn release_memory(&mut self) {
        self.evict_entry_cache(0);
        self.node.mut_store().shrink_cache();
        self.node.raft.maybe_free_inflight_buffers();
        self.node.raft.raft_log.unstable.entries.shrink_to_fit();
        self.node.raft.read_only.pending_read_index.shrink_to_fit();
        self.node.raft.read_only.read_index_queue.shrink_to_fit();
        self.effects.shrink_to_fit();
        self.applying.shrink_to_fit();
        self.proposals.shrink();
    }
}

//! Raft settings, shared by all peers of a node.

use base::Prng;

/// Raft settings. Times are in ticks, and the caller chooses the tick interval (100 ms in production).
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct RaftConfig {
    /// Ticks between two heartbeats of a leader.
    #[default(1)]
    pub heartbeat_ticks: u32,
    /// The minimum election timeout. The maximum is `2 * election_ticks - 1`. With the default of six heartbeats, one
    /// lost heartbeat starts no election and a dead leader is replaced within a second.
    #[default(6)]
    pub election_ticks: u32,
    /// Ticks added to the minimum election timeout. Voters ignore vote requests for `election_ticks` after their
    /// leader's last message, and their tick counts may lag the candidate's by one. A candidate that campaigns too
    /// early is ignored and waits for another whole timeout. A margin of two ticks prevents such early campaigns.
    pub election_margin_ticks: u32,
    /// Ticks by which campaigns and a leader's quorum checks are delayed. Leases do not depend on it, so peers may
    /// differ in it.
    pub election_delay_ticks: u32,
    /// Maximum bytes of entries in one append message. The default is TiKV's.
    #[default(1 << 20)]
    pub message_bytes_max: u64,
    /// Maximum append messages in flight to one follower. The default is TiKV's.
    #[default(256)]
    pub messages_inflight_max: u32,
    /// Maximum bytes of entries in one [`Apply`](crate::Effect::Apply). The default is TiKV's.
    #[default(16 << 20)]
    pub apply_bytes_max: u64,
    /// Limit on the apply backlog, in bytes. Above it, a leader rejects proposals and a follower drops appended
    /// entries. The default is four full `Apply`s, so a slow engine causes backpressure before memory runs out.
    #[default(64 << 20)]
    pub applying_bytes_max: usize,
    /// Limit on a leader's uncommitted proposals, in bytes. One proposal is always allowed.
    #[default(64 << 20)]
    pub uncommitted_bytes_max: u64,
    /// Limit on the number of a leader's unapplied proposals.
    #[default(16 << 10)]
    pub proposals_max: usize,
    /// Limit on the number of ReadIndex requests that wait for a quorum.
    #[default(4 << 10)]
    pub reads_max: usize,
    /// Bytes of applied entries that a leader caches for lagging followers.
    #[default(1 << 20)]
    pub cache_bytes: usize,
    /// For tests: panic if the leader commits entries that this peer acknowledged and then lost.
    pub panic_on_log_loss: bool,
}

impl RaftConfig {
    /// Returns random valid settings, for the simulator.
    pub fn arbitrary(prng: &mut Prng) -> RaftConfig {
        let heartbeat_ticks = prng.range(1, 4) as u32;
        RaftConfig {
            heartbeat_ticks,
            election_ticks: heartbeat_ticks * prng.range(3, 12) as u32,
            election_margin_ticks: 0,
            election_delay_ticks: 0,
            message_bytes_max: prng.range(0, 4 << 10),
            messages_inflight_max: prng.range(1, 300) as u32,
            apply_bytes_max: prng.range(0, 64 << 10),
            applying_bytes_max: prng.range(1 << 10, 1 << 20) as usize,
            uncommitted_bytes_max: prng.range(4 << 10, 1 << 20),
            proposals_max: prng.range(1, 1000) as usize,
            reads_max: prng.range(1, 100) as usize,
            cache_bytes: prng.range(0, 16 << 10) as usize,
            panic_on_log_loss: false,
        }
    }

    /// Returns the half-open range of election timeouts, in ticks.
    pub(crate) fn election_timeout_range(&self) -> (usize, usize) {
        let (low, high) = (self.election_ticks as usize, 2 * self.election_ticks as usize);
        (low + (self.election_margin_ticks as usize).min((high - low) / 2), high)
    }

    pub(crate) fn to_raft(&self, id: u64, applied: u64) -> raft::Config {
        raft::Config {
            id,
            applied,
            heartbeat_tick: self.heartbeat_ticks as usize,
            election_tick: self.election_ticks as usize,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.messages_inflight_max as usize,
            max_committed_size_per_ready: self.apply_bytes_max,
            max_uncommitted_size: self.uncommitted_bytes_max,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            batch_append: true,
            ..raft::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_settings_are_valid() {
        let mut prng = Prng::new(3);
        for _ in 0..1000 {
            let config = RaftConfig::arbitrary(&mut prng);
            config.to_raft(1, 0).validate().expect("valid by construction");
        }
    }
}

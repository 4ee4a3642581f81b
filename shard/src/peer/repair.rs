//! A peer's part in the repair of a corrupt SST: its wait for a Raft snapshot.

use std::time::Duration;

use base::Instant;
use raftstore::eraftpb::Message;

use crate::peer::state::PeerState;

/// A peer that waits for a snapshot ignores appends. It gives up the wait once the leader has been unable to commit new
/// entries without it for this long.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// Initial and maximum backoff after a failed attempt. Every replica may be corrupt.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// A peer's repair state.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PeerRepair {
    /// The number of corrupt SSTs that the shard had found when a snapshot last rewrote the peer's range. The peer has
    /// no live data in those SSTs.
    pub(crate) corruptions_repaired: u64,
    /// The deadline of its snapshot request.
    pub(crate) waits_until: Option<Instant>,
    /// Since when the leader has had entries that it cannot commit without this peer.
    needed_since: Option<Instant>,
    /// The earliest time for the next snapshot request.
    pub(crate) next_snapshot_request: Instant,
    /// The earliest time for the next leader transfer. Only a follower can receive a snapshot.
    pub(crate) next_leader_transfer: Instant,
    /// The number of abandoned snapshot requests, which sets the backoff.
    failed_requests: u32,
    /// The number of leader transfers started for repairs, which sets their backoff.
    pub(crate) leader_transfers: u32,
}

impl PeerRepair {
    /// Abandons the wait for a snapshot, and backs off before the next request.
    pub(crate) fn stop_waiting(&mut self) {
        (self.waits_until, self.needed_since) = (None, None);
        self.next_snapshot_request = executor::now() + QUORUM_WAIT + next_backoff(&mut self.failed_requests);
    }
}

/// Counts an attempt, and returns the exponential backoff that follows it.
pub(crate) fn next_backoff(attempts: &mut u32) -> Duration {
    *attempts += 1;
    BACKOFF.0.saturating_mul(1 << (*attempts - 1).min(16)).min(BACKOFF.1)
}

impl PeerState {
    /// Returns whether the peer ignores `append`. A peer cannot install a snapshot that is older than its applied
    /// index, so it stops appending while it waits for one. It resumes if the quorum needs its acknowledgements.
    pub(crate) fn skips_for_repair(&mut self, append: &Message) -> bool {
        if self.repair.waits_until.is_none() {
            return false;
        }
        let (now, last) = (executor::now(), self.raft.last_index());
        let is_needed = append.index + append.entries.len() as u64 > last && append.commit <= last;
        self.repair.needed_since = is_needed.then(|| self.repair.needed_since.unwrap_or(now));
        if self.repair.needed_since.is_some_and(|since| now.since(since) > QUORUM_WAIT) {
            self.repair.stop_waiting();
            return false;
        }
        true
    }
}

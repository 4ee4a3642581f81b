//! A peer's part in the repair of a corrupt SST: its wait for a Raft snapshot.

use std::time::Duration;

use base::Instant;
use raftstore::eraftpb::Message;

use crate::peer::state::PeerState;

/// A peer stops waiting if the leader commits nothing without it for this long.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// Initial and maximum backoff after a failed attempt. Every replica may be corrupt.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// A peer's repair state.
#[derive(Debug, Default)]
pub(crate) struct PeerRepair {
    /// The repair generation (see `Repairs::generation`) at which a snapshot last rewrote its range.
    pub(crate) rewritten: u64,
    /// The deadline of its snapshot request.
    pub(crate) waits_until: Option<Instant>,
    /// Since when the leader has had entries that it cannot commit without this peer.
    needed_since: Option<Instant>,
    pub(crate) next_request: Instant,
    pub(crate) next_transfer: Instant,
    failures: u32,
    pub(crate) transfers: u32,
}

impl PeerRepair {
    /// Abandons the wait for a snapshot, and backs off before the next request.
    pub(crate) fn stop_waiting(&mut self) {
        (self.waits_until, self.needed_since) = (None, None);
        self.next_request = executor::now() + QUORUM_WAIT + next_backoff(&mut self.failures);
    }
}

/// Counts an attempt, and returns the exponential backoff that follows it.
pub(crate) fn next_backoff(attempts: &mut u32) -> Duration {
    *attempts += 1;
    BACKOFF.0.saturating_mul(1 << (*attempts - 1).min(16)).min(BACKOFF.1)
}

impl PeerState {
    /// Returns whether the peer ignores `append`. It cannot install a snapshot older than its applied index, so it
    /// stops appending while it waits for one, unless the quorum needs it.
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

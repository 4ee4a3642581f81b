//! Detects a stalled disk and decides when the leader transfers leadership because of it.
//!
//! A leader applies only entries that it has written, but its heartbeats need no disk. With a stalled disk it would
//! stay leader and commit nothing. It transfers leadership only on evidence that the other members are faster:
//!
//! ```text
//!   write pending for the limit ─▶ probe: an empty entry ─▶ a quorum without this member has it, in a third
//!                                         ▲                 of the time that the write is pending? ─▶ transfer
//!                                         └──────────── no ─────────────┘
//! ```
//!
//! The leader therefore stays if all disks are slow or the other voters do not form a quorum. Time is counted in
//! ticks, so a pause of the process does not count as a stall.

use std::time::Duration;

/// A write that is pending for this long is a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// For this long after its election a leader doubles the threshold, which damps flapping on a loaded machine.
const NEW_LEADER_PERIOD: Duration = Duration::from_secs(60);
/// The factor by which the other members must be faster than the pending write.
const SPEEDUP_MIN: u32 = 3;
/// The longest extension of the election timeout after a slow vote write.
const ELECTION_GRACE_MAX: Duration = Duration::from_secs(10);

/// The leader's next step during a stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    /// Propose an empty entry, and call [`StallDetector::probed`].
    Probe,
    TransferLeader,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteKind {
    /// An image takes several syncs, so its threshold is doubled.
    pub(super) is_image: bool,
    /// Whether the write holds a new term or vote.
    pub(super) has_vote: bool,
}

#[derive(Debug)]
struct PendingWrite {
    kind: WriteKind,
    /// For how many ticks the write has been pending.
    ticks: u32,
    /// The value of `ticks` when the last probe was proposed.
    probed_at: Option<u32>,
}

#[derive(Debug)]
pub(super) struct StallDetector {
    tick: Duration,
    write: Option<PendingWrite>,
    /// For how many ticks this member has been the leader; 0 on a follower.
    leader_ticks: u32,
    /// For how many more ticks this member holds back its next campaign, because its last vote write was slow.
    election_grace_ticks: u32,
}

impl StallDetector {
    pub(super) fn new(tick: Duration) -> StallDetector {
        StallDetector { tick, write: None, leader_ticks: 0, election_grace_ticks: 0 }
    }

    pub(super) fn start_write(&mut self, kind: WriteKind) {
        self.write = Some(PendingWrite { kind, ticks: 0, probed_at: None });
    }

    /// Gives the write in flight the time of an image.
    pub(super) fn extend_write(&mut self) {
        self.write.iter_mut().for_each(|write| write.kind.is_image = true);
    }

    pub(super) fn finish_write(&mut self) {
        if let Some(write) = self.write.take().filter(|write| write.kind.has_vote) {
            // Give the other voters twice the duration of this write: one with an equally slow disk may have to finish
            // another write before it writes its vote. One tick is subtracted because it may have fired right after the
            // write started.
            self.election_grace_ticks = write.ticks.saturating_sub(1).min(self.ticks_in(ELECTION_GRACE_MAX) / 2) * 2;
        }
    }

    pub(super) fn tick(&mut self, is_leader: bool) {
        self.leader_ticks = if is_leader { self.leader_ticks.saturating_add(1) } else { 0 };
        self.election_grace_ticks = self.election_grace_ticks.saturating_sub(1);
        if let Some(write) = &mut self.write {
            write.ticks = write.ticks.saturating_add(1);
            write.probed_at = write.probed_at.filter(|_| is_leader);
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.write.as_ref().is_some_and(|write| write.ticks >= self.limit(write.kind.is_image))
    }

    /// Returns whether the votes of an election may still be waiting for a disk, so that this member must not start
    /// another election. Elections that time out faster than votes are written would never succeed.
    pub(super) fn delays_election(&self) -> bool {
        self.election_grace_ticks > 0 || self.write.as_ref().is_some_and(|write| write.kind.has_vote)
    }

    /// Returns the leader's next step. `is_replicated` is true if a quorum without this member has the whole log.
    pub(super) fn action(&self, is_replicated: bool) -> Action {
        let is_new = self.leader_ticks < self.ticks_in(NEW_LEADER_PERIOD);
        let is_late = |write: &&PendingWrite| write.ticks >= self.limit(write.kind.is_image || is_new);
        let Some(write) = self.write.as_ref().filter(is_late).filter(|_| is_replicated) else { return Action::Wait };
        match write.probed_at {
            Some(at) if write.ticks / SPEEDUP_MIN >= write.ticks - at => Action::TransferLeader,
            _ => Action::Probe,
        }
    }

    /// Records that a probe was appended to the log.
    pub(super) fn probed(&mut self) {
        if let Some(write) = &mut self.write {
            write.probed_at = Some(write.ticks);
        }
    }

    /// Returns the stall threshold in ticks.
    fn limit(&self, is_doubled: bool) -> u32 {
        self.ticks_in(if is_doubled { STALL_THRESHOLD * 2 } else { STALL_THRESHOLD })
    }

    fn ticks_in(&self, duration: Duration) -> u32 {
        u32::try_from(duration.as_nanos().div_ceil(self.tick.as_nanos().max(1))).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tick of a hung write at which the leader transfers, if a probe takes the others `latency` ticks.
    fn transfers_at(leader_ticks: u32, kind: WriteKind, latency: u32) -> Option<u32> {
        let mut detector = StallDetector::new(Duration::from_millis(50));
        (0..leader_ticks).for_each(|_| detector.tick(true));
        detector.start_write(kind);
        let mut replicated_at = 0;
        (1..1_000).find(|tick| {
            detector.tick(true);
            let action = detector.action(*tick >= replicated_at);
            if action == Action::Probe {
                detector.probed();
                replicated_at = tick + latency;
            }
            action == Action::TransferLeader
        })
    }

    #[test]
    fn a_new_leader_and_an_image_get_twice_the_time() {
        let (record, image) = (WriteKind::default(), WriteKind { is_image: true, has_vote: false });
        assert_eq!(transfers_at(2_000, record, 1), Some(11));
        assert_eq!(transfers_at(0, record, 1), Some(21));
        assert_eq!(transfers_at(2_000, image, 1), Some(21));
    }

    #[test]
    fn the_others_must_be_three_times_faster() {
        assert_eq!(transfers_at(2_000, WriteKind::default(), 20), Some(70));
        assert_eq!(transfers_at(2_000, WriteKind::default(), 5_000), None);
    }
}

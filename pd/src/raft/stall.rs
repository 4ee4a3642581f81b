//! Detects a stalled disk, and decides when a leader hands over because of it.
//!
//! A leader applies nothing that it has not written, yet its heartbeats need no disk: left alone, it would keep its
//! leadership and commit nothing. It hands over only on evidence that the others can do better:
//!
//! ```text
//!   write pending for the limit ─▶ probe: an empty entry ─▶ a quorum without this member has it, in a third
//!                                         ▲                 of the time that the write is pending? ─▶ hand over
//!                                         └──────────── no ─────────────┘
//! ```
//!
//! So the leader stays if all disks are slow, or if the others cannot elect without it. Time is counted in ticks that the
//! member has lived: a process that was paused has not waited for its disk.

use std::time::Duration;

/// A write that is pending for this long is a stall.
const STALL: Duration = Duration::from_millis(500);
/// A leader waits twice as long during this time after its election, which damps flapping on a loaded machine.
const NEW_LEADER: Duration = Duration::from_secs(60);
/// How many times faster than the pending write the others must be.
const SPEEDUP_MIN: u32 = 3;
/// Longest extension of an election time-out after a slow write of a vote.
const ELECTION_GRACE_MAX: Duration = Duration::from_secs(10);

/// What a leader does about its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    /// Propose an empty entry, and call [`StallDetector::probed`].
    Probe,
    HandOver,
}

/// What is written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteKind {
    /// An image takes several syncs, and so gets twice the time.
    pub(super) is_image: bool,
    /// It holds a new term or vote.
    pub(super) has_vote: bool,
}

#[derive(Debug)]
struct PendingWrite {
    kind: WriteKind,
    ticks: u32,
    /// The value of `ticks` when the last probe left.
    probed_at: Option<u32>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct StallDetector {
    tick: Duration,
    write: Option<PendingWrite>,
    led_ticks: u32,
    election_grace_ticks: u32,
}

impl StallDetector {
    pub(super) fn new(tick: Duration) -> StallDetector {
        StallDetector { tick, write: None, led_ticks: 0, election_grace_ticks: 0 }
    }

    pub(super) fn begin_write(&mut self, kind: WriteKind) {
        self.write = Some(PendingWrite { kind, ticks: 0, probed_at: None });
    }

    pub(super) fn end_write(&mut self) {
        if let Some(write) = self.write.take().filter(|write| write.kind.has_vote) {
            // A voter whose disk is as slow finishes one write, then writes its vote. The first tick may come at once.
            self.election_grace_ticks = write.ticks.saturating_sub(1).min(self.ticks_in(ELECTION_GRACE_MAX) / 2) * 2;
        }
    }

    pub(super) fn tick(&mut self, is_leader: bool) {
        self.led_ticks = if is_leader { self.led_ticks.saturating_add(1) } else { 0 };
        self.election_grace_ticks = self.election_grace_ticks.saturating_sub(1);
        if let Some(write) = &mut self.write {
            write.ticks = write.ticks.saturating_add(1);
            write.probed_at = write.probed_at.filter(|_| is_leader);
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.write.as_ref().is_some_and(|write| write.ticks >= self.limit(write.kind.is_image))
    }

    /// Whether an election may still be waiting for a disk. One that timed out sooner than votes are written would never
    /// end.
    pub(super) fn delays_election(&self) -> bool {
        self.election_grace_ticks > 0 || self.write.as_ref().is_some_and(|write| write.kind.has_vote)
    }

    /// A leader's next step. `is_replicated`: a quorum without this member has written the whole log.
    pub(super) fn action(&self, is_replicated: bool) -> Action {
        let is_new = self.led_ticks < self.ticks_in(NEW_LEADER);
        let is_late = |write: &&PendingWrite| write.ticks >= self.limit(write.kind.is_image || is_new);
        let Some(write) = self.write.as_ref().filter(is_late).filter(|_| is_replicated) else { return Action::Wait };
        match write.probed_at {
            Some(at) if write.ticks / SPEEDUP_MIN >= write.ticks - at => Action::HandOver,
            _ => Action::Probe,
        }
    }

    /// A probe is in the log.
    pub(super) fn probed(&mut self) {
        if let Some(write) = &mut self.write {
            write.probed_at = Some(write.ticks);
        }
    }

    fn limit(&self, is_doubled: bool) -> u32 {
        self.ticks_in(if is_doubled { STALL * 2 } else { STALL })
    }

    fn ticks_in(&self, duration: Duration) -> u32 {
        u32::try_from(duration.as_nanos().div_ceil(self.tick.as_nanos().max(1))).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tick of a hanging write at which a leader hands over, if the others take `latency` ticks for a probe.
    fn hands_over_at(led_ticks: u32, kind: WriteKind, latency: u32) -> Option<u32> {
        let mut detector = StallDetector::new(Duration::from_millis(50));
        (0..led_ticks).for_each(|_| detector.tick(true));
        detector.begin_write(kind);
        let mut replicated_at = 0;
        (1..1_000).find(|tick| {
            detector.tick(true);
            let action = detector.action(*tick >= replicated_at);
            if action == Action::Probe {
                detector.probed();
                replicated_at = tick + latency;
            }
            action == Action::HandOver
        })
    }

    #[test]
    fn a_new_leader_and_an_image_get_twice_the_time() {
        let (record, image) = (WriteKind::default(), WriteKind { is_image: true, has_vote: false });
        assert_eq!(hands_over_at(2_000, record, 1), Some(11));
        assert_eq!(hands_over_at(0, record, 1), Some(21));
        assert_eq!(hands_over_at(2_000, image, 1), Some(21));
    }

    #[test]
    fn the_others_must_be_three_times_faster() {
        assert_eq!(hands_over_at(2_000, WriteKind::default(), 20), Some(70));
        assert_eq!(hands_over_at(2_000, WriteKind::default(), 5_000), None);
    }
}

//! A peer's state in an unsafe recovery. The `unsafe_recovery` module drives it.

use base::Instant;

use crate::peer::state::{PeerState, Phase};

/// Whether PD has chosen a peer as the *force leader*, from which its region is rebuilt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Force {
    #[default]
    Off,
    /// The peer works as usual, and checks that its region really has no leader.
    Waiting { since: Instant },
    /// The peer applies its whole log. It serves no requests, ignores Raft messages and gets no Raft ticks.
    Active {
        since: Instant,
        /// The peer was already [blocked](PeerState::is_blocked) when PD chose it.
        was_blocked: bool,
    },
}

impl PeerState {
    pub(crate) fn is_force_leader(&self) -> bool {
        matches!(self.force, Force::Active { .. })
    }

    /// Returns whether the peer cannot apply any more of its log.
    pub(crate) fn is_blocked(&self) -> bool {
        let lacks_source = self.merging.is_stranded && !self.merging.parked.is_empty() && !self.merging.committing;
        self.removal.pending_remove
            || lacks_source
            || self.imports.is_stranded()
            || matches!(self.phase, Phase::Corrupt | Phase::Diverged)
    }

    /// Returns whether the peer is about to become a force leader, or is one that has more entries to apply.
    pub(crate) fn is_force_pending(&self) -> bool {
        match self.force {
            Force::Off => false,
            Force::Waiting { .. } => true,
            Force::Active { was_blocked, .. } if self.is_blocked() => !was_blocked,
            Force::Active { .. } => self.raft.applied() < self.raft.last_index() || self.imports.paused.is_some(),
        }
    }
}

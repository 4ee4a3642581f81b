//! Whether the node has caught up since its start.

/// The node's state for `/ready` and the store heartbeat, with the number of peers that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    CatchingUp(usize),
    /// Only peers without a leader and broken ones remain.
    Blocked(usize),
    Ready,
}

impl Readiness {
    /// Returns whether PD should send no leaders or replicas. A blocked node may need new replicas to recover.
    pub(crate) fn is_busy(self) -> bool {
        matches!(self, Readiness::CatchingUp(_))
    }
}

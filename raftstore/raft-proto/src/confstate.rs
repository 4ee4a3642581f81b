//! Construction and comparison of `ConfState`.

use crate::eraftpb::ConfState;
use std::collections::BTreeSet;

impl<V, L> From<(V, L)> for ConfState
where
    V: IntoIterator<Item = u64>,
    L: IntoIterator<Item = u64>,
{
    /// Creates a non-joint configuration from voters and learners.
    fn from((voters, learners): (V, L)) -> ConfState {
        ConfState {
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            ..Default::default()
        }
    }
}

/// Returns whether both states have the same peers in the same roles, ignoring order and duplicates.
#[must_use]
pub fn conf_state_eq(lhs: &ConfState, rhs: &ConfState) -> bool {
    let sets = |state: &ConfState| {
        [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next]
            .map(|ids| ids.iter().copied().collect::<BTreeSet<u64>>())
    };
    lhs == rhs || (lhs.auto_leave == rhs.auto_leave && sets(lhs) == sets(rhs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equality_ignores_order_but_not_roles() {
        let state = |voters: &[u64], learners: &[u64]| ConfState::from((voters.to_vec(), learners.to_vec()));
        assert!(conf_state_eq(&state(&[1, 2], &[3]), &state(&[2, 1], &[3])));
        assert!(!conf_state_eq(&state(&[1, 2], &[3]), &state(&[1, 2, 3], &[])));
    }
}

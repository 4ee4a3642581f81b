//! A common interface for both versions of a conf change.

use crate::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use std::borrow::Cow;

/// The common interface of [`ConfChange`] and [`ConfChangeV2`].
pub trait ConfChangeI {
    /// Converts the change into a [`ConfChangeV2`].
    fn into_v2(self) -> ConfChangeV2;

    /// Returns the change as a [`ConfChangeV2`].
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// Returns the change as a [`ConfChange`], if it is one.
    fn as_v1(&self) -> Option<&ConfChange>;
}

impl ConfChangeI for ConfChange {
    fn into_v2(self) -> ConfChangeV2 {
        ConfChangeV2 {
            transition: ConfChangeTransition::Auto as i32,
            changes: vec![ConfChangeSingle { change_type: self.change_type, node_id: self.node_id }],
            context: self.context,
        }
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Owned(self.clone().into_v2())
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        Some(self)
    }
}

impl ConfChangeI for ConfChangeV2 {
    fn into_v2(self) -> ConfChangeV2 {
        self
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Borrowed(self)
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        None
    }
}

impl ConfChangeV2 {
    /// Returns `Some(auto_leave)` if the change enters a joint configuration.
    ///
    /// That is the case if it changes more than one peer or requests a joint transition.
    pub fn enter_joint(&self) -> Option<bool> {
        match self.transition() {
            ConfChangeTransition::Auto => (self.changes.len() > 1).then_some(true),
            ConfChangeTransition::Implicit => Some(true),
            ConfChangeTransition::Explicit => Some(false),
        }
    }

    /// Returns whether the change leaves a joint configuration: it is empty and its transition is `Auto`.
    pub fn leave_joint(&self) -> bool {
        self.changes.is_empty() && self.transition() == ConfChangeTransition::Auto
    }
}

/// Creates a change of a single peer.
pub fn new_conf_change_single(node_id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { change_type: kind as i32, node_id }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_changes_enter_joint_and_an_empty_change_leaves_it() {
        let add = new_conf_change_single(1, ConfChangeType::AddNode);
        let mut change = ConfChangeV2 { changes: vec![add], ..Default::default() };
        assert_eq!(change.enter_joint(), None);
        change.changes.push(new_conf_change_single(2, ConfChangeType::RemoveNode));
        assert_eq!(change.enter_joint(), Some(true));
        change.set_transition(ConfChangeTransition::Explicit);
        assert_eq!(change.enter_joint(), Some(false));
        assert!(ConfChangeV2::default().leave_joint());
    }
}

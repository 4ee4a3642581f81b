//! The long-fork checker: independent transactions each write one key of a group, and all snapshots must agree on the
//! order of those writes.

use std::collections::BTreeSet;

/// The keys of one group that a snapshot contains.
pub type VisibleKeys = BTreeSet<usize>;

/// Checks the snapshots of one group.
///
/// # Errors
/// Two snapshots that each contain a write that the other lacks.
pub fn check(snapshots: &[VisibleKeys]) -> Result<(), String> {
    let all: BTreeSet<&VisibleKeys> = snapshots.iter().collect();
    for one in &all {
        if let Some(other) = all.iter().find(|other| !one.is_subset(other) && !other.is_subset(one)) {
            return Err(format!("a long fork: one snapshot has {one:?}, another one {other:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_orders_of_two_writes_are_found() {
        let seen = |keys: &[usize]| keys.iter().copied().collect::<VisibleKeys>();
        assert_eq!(check(&[seen(&[]), seen(&[0]), seen(&[0, 1]), seen(&[0, 1, 2])]), Ok(()));
        assert!(check(&[seen(&[0]), seen(&[0, 1, 2]), seen(&[1])]).is_err());
    }
}

//! A granted pessimistic lock is lost only with its leader, although a lock scan may not see it yet.

use basalt_tests::sim::{AfterGrant, Cluster, Focus, Granted, Plan};

/// Returns for each seed whether a scan saw the lock at once, and whether the lock outlasted `event`.
fn outcomes(granted: Granted, event: AfterGrant) -> [(bool, bool); 3] {
    let plan = || Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() };
    [0, 1, 2].map(|seed| Cluster::new(seed, plan()).force_lock_behind_shared_lock(granted, event))
}

#[test]
fn a_proposed_lock_is_hidden_from_scans_but_excludes_rivals_and_follows_its_leader() {
    for event in [AfterGrant::Rival, AfterGrant::Transfer] {
        assert_eq!(outcomes(Granted::Proposed, event), [(false, true); 3], "{event:?}");
        assert_eq!(outcomes(Granted::InMemory, event), [(true, true); 3], "{event:?}");
    }
}

#[test]
fn only_an_applied_lock_is_sure_to_outlast_its_leader() {
    assert_eq!(outcomes(Granted::Applied, AfterGrant::LeaderLost), [(true, true); 3]);
    assert_eq!(outcomes(Granted::InMemory, AfterGrant::LeaderLost), [(true, false); 3]);
    // The followers may have the proposal or not. The scenario checks the holder's prewrite in both cases.
    assert!(outcomes(Granted::Proposed, AfterGrant::LeaderLost).iter().all(|(is_seen_at_once, _)| !is_seen_at_once));
}

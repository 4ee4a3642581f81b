//! A standby removes a keyspace, so that the primary's can take its id.

use std::collections::BTreeMap;

use auth::{Access, Change};
use base::{ClusterId, UnixTime};
use pd_core::state::{KeyspaceError, State};

const NOW: UnixTime = UnixTime(1_000_000_000_000);

/// Creates a keyspace that has its own GC safe points.
fn create(state: &mut State, name: &str, id: u32) {
    let config = BTreeMap::from([("gc_management_type".into(), "keyspace_level".into())]);
    state.create_keyspace_as(Some(id), name, config, NOW).expect("the name and the id are free");
}

#[test]
fn a_successor_inherits_no_barrier_and_no_safe_point() {
    let mut state = State::create(ClusterId(7));
    for (name, id) in [("trial", 1), ("neighbour", 10)] {
        create(&mut state, name, id);
        let scope = state.gc_scope(Some(id)).expect("the keyspace exists");
        state.advance_txn_safe_point(scope, 100, NOW).expect("it is ahead");
        state.advance_gc_safe_point(scope, 100).expect("it is ahead");
        state.set_gc_barrier(scope, "backup", 200, 60, NOW).expect("it is ahead");
    }
    state.remove_keyspace("trial", 1).expect("it has no grant");
    assert_eq!(state.keyspace_by_name("trial"), None);
    create(&mut state, "shop", 1);
    let gc = |id| {
        let scope = state.gc_scope(Some(id)).expect("the keyspace exists");
        (state.txn_safe_point(scope), state.gc_safe_point(scope), state.gc_state(scope, NOW).barriers.len())
    };
    assert_eq!([gc(1), gc(10)], [(0, 0, 0), (100, 100, 1)]);
}

#[test]
fn a_late_request_spares_the_successor() {
    let mut state = State::create(ClusterId(7));
    create(&mut state, "shop", 1);
    for (name, id) in [("trial", 1), ("shop", 2)] {
        assert_eq!(state.remove_keyspace(name, id), Ok(()));
        assert_eq!(state.keyspace_by_name("shop").map(|meta| meta.id), Some(1));
    }
}

#[test]
fn a_keyspace_stays_while_a_role_has_a_grant_in_it() {
    let mut state = State::create(ClusterId(7));
    create(&mut state, "trial", 1);
    let (role, keyspace) = (String::from("tester"), Some("trial".into()));
    let grant = Change::Grant { role: role.clone(), access: Access::Read, keyspace, prefix: Vec::new() };
    state.change_policy(grant).expect("the keyspace exists");
    let refusal = KeyspaceError::Granted { role: role.clone(), name: "trial".into() };
    assert_eq!(state.remove_keyspace("trial", 1), Err(refusal));
    state.change_policy(Change::RemoveRole { role }).expect("the role exists");
    assert_eq!((state.remove_keyspace("trial", 1), state.keyspace(1)), (Ok(()), None));
}

//! Creates the keyspaces of `keyspace.pre-alloc`, at the cluster's bootstrap and at the start of each term.

use pd_core::state::State;
use std::collections::BTreeMap;

/// Creates those of `names` that do not exist. A recovered PD creates none: it may have lost a keyspace of that name,
/// whose data a new id would hide.
pub(crate) fn create(names: &[String], state: &mut State) {
    for name in names {
        if !state.is_bootstrapped() || state.keyspace_by_name(name).is_some() {
            continue;
        }
        if state.incarnation() > 0 {
            tracing::warn!(
                name,
                "a recovered PD does not apply keyspace.pre-alloc; use `basalt ctl recover-pd --restore-keyspace` for \
                 a lost keyspace, or `basalt ctl keyspace create` for a new one"
            );
        } else if let Err(error) = state.create_keyspace(name, BTreeMap::new(), executor::unix_time()) {
            tracing::warn!(name, %error, "failed to create a keyspace of keyspace.pre-alloc");
        }
    }
}

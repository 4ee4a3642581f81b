//! Stores affinity groups.

use super::LeaderState;
use pd_core::kv::Op;
use pd_core::schedule::affinity::{AffinityError, AffinityGroups, Changes};
use pd_core::schedule::stored;
use pd_core::state::State;
use proto::rpc::Status;

/// Returns the stored groups.
pub(super) fn load(state: &State) -> AffinityGroups {
    let (mut groups, prefix) = (AffinityGroups::default(), state.keys().affinity_group(""));
    for (key, record) in state.space().prefix(&prefix) {
        let id = String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
        let changes = stored::decode(&record.value).map(|group| Changes::from([(id, Some(group))]));
        match changes.and_then(|changes| groups.with_changes(&changes).ok()) {
            Some(more) => groups = more,
            None => tracing::warn!(?key, "ignoring a stored affinity group that is not valid"),
        }
    }
    groups
}

/// Reads the groups.
pub(crate) async fn read_groups<T>(
    leader_state: &LeaderState,
    read: impl FnOnce(&AffinityGroups) -> T,
) -> Result<T, Status> {
    leader_state.read(|_| read(&leader_state.scheduling.affinity_groups.borrow())).await
}

/// Applies the changes that `plan` returns atomically, and waits for the commit.
pub(crate) async fn change_groups(
    leader_state: &LeaderState,
    plan: impl FnOnce(&AffinityGroups) -> Result<Changes, AffinityError>,
) -> Result<Result<(), AffinityError>, Status> {
    leader_state.admit_write().await?;
    let groups = &leader_state.scheduling.affinity_groups;
    let planned = plan(&groups.borrow()).and_then(|changes| Ok((groups.borrow().with_changes(&changes)?, changes)));
    let (changed, changes) = match planned {
        Ok(planned) => planned,
        // The refusal may stem from a change that is not committed yet.
        Err(error) => return leader_state.read(|_| Err(error)).await,
    };
    let records: Vec<_> = changes.iter().map(|(id, group)| (id, group.as_ref().map(stored::encode))).collect();
    leader_state.check_size(records.iter().filter_map(|(_, record)| record.as_ref()).map(Vec::len).sum())?;
    let command = |state: &mut State| {
        let store = |(id, record): (&String, Option<Vec<u8>>)| match record {
            Some(record) => Op::put(state.keys().affinity_group(id), record),
            None => Op::delete(state.keys().affinity_group(id)),
        };
        state.commit(records.into_iter().map(store).collect());
        groups.replace(changed);
        Ok(())
    };
    leader_state.write(command).await
}

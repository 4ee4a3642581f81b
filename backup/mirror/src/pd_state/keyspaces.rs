//! Keys hold the id of their keyspace, so the standby needs the same names for the same ids.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use proto::kvrpcpb::ApiVersion;
use serde_json::{Value, json};

use crate::{Error, Result, Side};

const KEYSPACES_PER_PAGE: u32 = 1024;
/// The entries of a keyspace's configuration that each PD sets for itself.
const OWN_SETTINGS: [&str; 2] = ["tso_keyspace_group_id", "user_kind"];

type Keyspaces = BTreeMap<u32, KeyspaceMeta>;

async fn list(side: &Side) -> Result<Keyspaces> {
    let mut all = Keyspaces::new();
    if side.api != ApiVersion::V2 {
        return Ok(all);
    }
    loop {
        let start = all.last_key_value().map_or(0, |(id, _)| id + 1);
        let page =
            side.retry("list the keyspaces", async || Ok(side.pd.keyspaces(start, KEYSPACES_PER_PAGE).await?)).await?;
        let is_last = page.len() < KEYSPACES_PER_PAGE as usize;
        all.extend(page.into_iter().map(|meta| (meta.id, meta)));
        if is_last {
            return Ok(all);
        }
    }
}

/// Returns the keyspaces of `present` that have the id or the name of another one of `wanted`.
fn conflicts(wanted: &Keyspaces, present: &Keyspaces) -> Vec<KeyspaceMeta> {
    let ids: BTreeMap<&str, u32> = wanted.values().map(|meta| (meta.name.as_str(), meta.id)).collect();
    let is_taken = |KeyspaceMeta { id, name, .. }: &&KeyspaceMeta| {
        wanted.get(id).is_some_and(|other| other.name != *name)
            || ids.get(name.as_str()).is_some_and(|other| other != id)
    };
    present.values().filter(is_taken).cloned().collect()
}

fn refuse_conflicts([source, target]: [&Side; 2], conflicts: &[KeyspaceMeta]) -> Result<()> {
    let Some(KeyspaceMeta { id, name, .. }) = conflicts.first() else { return Ok(()) };
    Err(Error::Refused(format!(
        "{target} has the keyspace {name:?} with the id {id}, and {source} uses that name or id for another; keys hold the \
         id, so use a new cluster as the standby"
    )))
}

/// Checks that no keyspace of a new standby is in the way of the source's.
pub(crate) async fn check_keyspaces(source: &Side, target: &Side) -> Result<()> {
    let (wanted, present) = try_join(list(source), list(target)).await?;
    refuse_conflicts([source, target], &conflicts(&wanted, &present))
}

/// Creates the source's keyspaces in the target, and copies their settings and states. Returns their ids.
pub(crate) async fn copy_keyspaces(source: &Side, target: &Side) -> Result<BTreeSet<u32>> {
    // The source's list is the later one, so no other process has copied a change that it lacks.
    let (mut present, wanted) = (list(target).await?, list(source).await?);
    let call = async |method, path: String, body: Value| {
        let path = format!("/pd/api/v2/keyspaces{path}");
        target.retry("copy a keyspace", async || target.call_pd(method, &path, &body).await).await
    };
    // Such keyspaces remain of a trial or of a former primary. The rewind has removed their keys.
    let mut obsolete = conflicts(&wanted, &present);
    if target.is_tikv {
        refuse_conflicts([source, target], &obsolete)?;
    } else {
        let is_retired = |own: &&KeyspaceMeta| {
            own.state() >= KeyspaceState::Archived
                && wanted.get(&own.id).is_some_and(|other| other.name == own.name && other.state() < own.state())
        };
        obsolete.extend(present.values().filter(is_retired).cloned());
    }
    for KeyspaceMeta { id, name, .. } in obsolete {
        call("DELETE", format!("/{name}?id={id}"), Value::Null).await?;
        present.remove(&id);
    }
    for meta in wanted.values().filter(|meta| meta.id != 0) {
        let (KeyspaceMeta { id, name, .. }, found) = (meta, present.get(&meta.id));
        let mut config: BTreeMap<_, _> =
            meta.config.iter().filter(|(key, _)| !OWN_SETTINGS.contains(&key.as_str())).collect();
        config.retain(|key, value| found.is_none_or(|found| found.config.get(*key) != Some(value)));
        if found.is_none() {
            let created = call("POST", String::new(), json!({ "id": id, "name": name, "config": config })).await?;
            if created["id"] != *id {
                return Err(Error::Refused(format!(
                    "{target} has given the keyspace {name:?} the id {} instead of {id}; the stock PD cannot be told an id",
                    created["id"]
                )));
            }
        } else if !config.is_empty() && found.is_some_and(|found| found.state() <= KeyspaceState::Disabled) {
            call("PATCH", format!("/{name}/config"), json!({ "config": config })).await?;
        }
        for state in path_between(found.map_or(KeyspaceState::Enabled, KeyspaceMeta::state), meta.state()) {
            call("PUT", format!("/{name}/state"), json!({ "state": state.as_str_name() })).await?;
        }
    }
    Ok(wanted.into_keys().collect())
}

/// Returns the states through which a keyspace must go.
fn path_between(from: KeyspaceState, to: KeyspaceState) -> Vec<KeyspaceState> {
    use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
    match (from, to) {
        (Disabled, Enabled) => vec![Enabled],
        _ => [Disabled, Archived, Tombstone].into_iter().filter(|state| from < *state && *state <= to).collect(),
    }
}

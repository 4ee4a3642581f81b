//! `/pd/api/v2/affinity-groups`, behind TiDB's table option `AFFINITY`. Go encodes an empty list or key as `null`.

use super::encoding::{Query, segment_text};
use super::{Failure, Reply, json_body, ok, ok_large};
use crate::leader::LeaderState;
use crate::leader::scheduling::affinity_groups::{change_groups, read_groups};
use crate::leader::scheduling::refresh_stores;
use crate::slices::Slice;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use net::HttpRequest;
use pd_core::schedule::affinity::{AffinityError, AffinityGroups, Changes, Group, check_id};
use pd_core::schedule::key_ranges::{KeyRange, KeyRanges, RegionCursor};
use proto::rpc::Code;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

#[derive(Deserialize)]
struct Range {
    start_key: Option<String>,
    end_key: Option<String>,
}

#[derive(Deserialize)]
struct NewGroup {
    ranges: Option<Vec<Range>>,
}

#[derive(Deserialize)]
struct Create {
    affinity_groups: Option<BTreeMap<String, NewGroup>>,
}

#[derive(Deserialize)]
struct Delete {
    ids: Option<Vec<String>>,
    force: Option<bool>,
}

#[derive(Deserialize)]
struct RangeChange {
    id: String,
    ranges: Option<Vec<Range>>,
}

#[derive(Deserialize)]
struct Patch {
    add: Option<Vec<RangeChange>>,
    remove: Option<Vec<RangeChange>>,
}

#[derive(Deserialize)]
struct Stores {
    leader_store_id: u64,
    voter_store_ids: Vec<u64>,
}

impl From<AffinityError> for Failure {
    fn from(error: AffinityError) -> Failure {
        let status = match error {
            AffinityError::NotFound(_) | AffinityError::RangeNotFound(..) => 404,
            AffinityError::Exists(_) => 409,
            _ => 400,
        };
        Failure::new(status, error)
    }
}

pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    match (request.method.as_str(), path) {
        ("GET", []) => {
            let ids: Vec<String> = query.all("ids").map(|id| String::from_utf8_lossy(id).into_owned()).collect();
            ids.iter().try_for_each(|id| check_id(id))?;
            list(leader_state, &ids).await
        }
        ("GET", [id]) => get(leader_state, &segment_text(id)).await,
        ("POST", []) if query.bytes("delete").is_some() => {
            let Delete { ids, force } = json_body(request)?;
            let ids = required(ids, "ids")?;
            delete(leader_state, &ids, force.unwrap_or(false)).await?;
            ok(json!({ "deleted": ids }))
        }
        ("POST", []) => create(leader_state, json_body(request)?, query.is_set("skip_exist_check")).await,
        ("PATCH", []) => patch(leader_state, json_body(request)?).await,
        ("PUT", [id]) => set_stores(leader_state, &segment_text(id), json_body(request)?).await,
        ("DELETE", [id]) => {
            delete(leader_state, &[segment_text(id)], query.is_set("force")).await?;
            ok(json!("Affinity group deleted successfully."))
        }
        _ => Err(Failure::not_found()),
    }
}

/// With `skips_existing`, a group that exists stays as it is.
async fn create(leader_state: &LeaderState, body: Create, skips_existing: bool) -> Reply {
    let (create_timestamp, mut new) = (leader_state.clock.now().seconds(), Changes::new());
    for (id, group) in required(body.affinity_groups.map(Vec::from_iter), "affinity_groups")? {
        let ranges = KeyRanges::try_from(parse_ranges(group.ranges)?).map_err(Failure::bad_request)?;
        new.insert(id, Some(Group { create_timestamp, ranges, ..Group::default() }));
    }
    let ids: Vec<String> = new.keys().cloned().collect();
    let plan = |groups: &AffinityGroups| {
        for id in ids.iter().filter(|id| groups.all().contains_key(*id)) {
            if !skips_existing {
                return Err(AffinityError::Exists(id.clone()));
            }
            new.remove(id);
        }
        Ok(new)
    };
    change(leader_state, plan).await?;
    list(leader_state, &ids).await
}

/// With `force`, a group may be missing or have ranges.
async fn delete(leader_state: &LeaderState, ids: &[String], force: bool) -> Result<(), Failure> {
    let plan = |groups: &AffinityGroups| {
        for id in ids.iter().filter(|_| !force) {
            if !groups.get(id)?.ranges.as_slice().is_empty() {
                return Err(AffinityError::HasRanges(id.clone()));
            }
        }
        Ok(ids.iter().map(|id| (id.clone(), None)).collect())
    };
    change(leader_state, plan).await
}

/// Removes ranges first, so that one request can move a range to another group.
async fn patch(leader_state: &LeaderState, body: Patch) -> Reply {
    // The ranges to remove and to add, by group.
    let mut edits: BTreeMap<String, [Vec<KeyRange>; 2]> = BTreeMap::new();
    for (index, list) in [body.remove, body.add].into_iter().enumerate() {
        for RangeChange { id, ranges } in list.unwrap_or_default() {
            edits.entry(id).or_default()[index].extend(parse_ranges(ranges)?);
        }
    }
    let ids = required(Some(edits.keys().cloned().collect()), "add or remove")?;
    let plan = |groups: &AffinityGroups| {
        let edit = |(id, [removed, added]): (String, [Vec<KeyRange>; 2])| {
            let mut group = Group::clone(groups.get(&id)?);
            group.remove_ranges(&id, removed)?;
            group.add_ranges(added)?;
            Ok((id, Some(group)))
        };
        edits.into_iter().map(edit).collect()
    };
    change(leader_state, plan).await?;
    list(leader_state, &ids).await
}

async fn set_stores(leader_state: &LeaderState, id: &str, stores: Stores) -> Reply {
    refresh_stores(leader_state);
    let plan = |groups: &AffinityGroups| {
        let mut group = Group::clone(groups.get(id)?);
        group.set_stores(stores.leader_store_id, &stores.voter_store_ids, leader_state.scheduler().stores())?;
        Ok(Changes::from([(id.to_owned(), Some(group))]))
    };
    change(leader_state, plan).await?;
    get(leader_state, id).await
}

async fn change(
    leader_state: &LeaderState,
    plan: impl FnOnce(&AffinityGroups) -> Result<Changes, AffinityError>,
) -> Result<(), Failure> {
    match change_groups(leader_state, plan).await {
        Ok(outcome) => Ok(outcome?),
        Err(status) if status.code == Code::InvalidArgument => Err(Failure::bad_request(status.message)),
        Err(status) => Err(status.into()),
    }
}

fn required<T>(list: Option<Vec<T>>, name: &str) -> Result<Vec<T>, Failure> {
    list.filter(|list| !list.is_empty()).ok_or_else(|| Failure::bad_request(format!("{name} must not be empty")))
}

fn parse_ranges(ranges: Option<Vec<Range>>) -> Result<Vec<KeyRange>, Failure> {
    let key = |text: Option<String>| {
        let key = BASE64_STANDARD.decode(text.unwrap_or_default());
        key.map(Bytes::from).map_err(|error| Failure::bad_request(format!("a key is not valid base64: {error}")))
    };
    let parse = |range: Range| {
        let (start, end) = (key(range.start_key)?, key(range.end_key)?);
        if start.is_empty() != end.is_empty() {
            return Err(Failure::bad_request("a key range needs start_key and end_key, or neither for all keys"));
        }
        Ok(KeyRange { start, end })
    };
    required(ranges, "ranges")?.into_iter().map(parse).collect()
}

async fn get(leader_state: &LeaderState, id: &str) -> Reply {
    let group = read_groups(leader_state, |groups| groups.get(id).cloned()).await??;
    ok(state(leader_state, id, &group, &mut Slice::start()).await)
}

/// Lists those of `ids` that exist, or all groups if `ids` is empty.
async fn list(leader_state: &LeaderState, ids: &[String]) -> Reply {
    let all = read_groups(leader_state, |groups| groups.all().clone()).await?;
    let selected = all.iter().take_while(|_| ids.is_empty()).chain(ids.iter().filter_map(|id| all.get_key_value(id)));
    let (mut states, mut slice) = (Map::new(), Slice::start());
    for (id, group) in selected {
        states.insert(id.clone(), state(leader_state, id, group, &mut slice).await);
        slice.step().await;
    }
    ok_large(Map::from_iter([("affinity_groups".to_owned(), states.into())]).into()).await
}

/// Counts the regions that overlap the group's ranges.
async fn state(leader_state: &LeaderState, id: &str, group: &Group, slice: &mut Slice) -> Value {
    let region_tree = leader_state.regions.tree().clone();
    let (mut cursor, mut regions, mut met) = (RegionCursor::default(), 0, 0);
    while let Some(region) = cursor.advance(&group.ranges, &region_tree) {
        regions += 1;
        met += u64::from(group.is_met_by(region));
        slice.step().await;
    }
    let mut state = json!({
        "id": id,
        "create_timestamp": group.create_timestamp,
        "phase": group.phase(regions, met),
        "range_count": group.ranges.as_slice().len(),
        "region_count": regions,
        "affinity_region_count": met,
    });
    if group.leader_store_id != 0 {
        state["leader_store_id"] = json!(group.leader_store_id);
        state["voter_store_ids"] = json!(group.voter_store_ids);
    }
    state
}

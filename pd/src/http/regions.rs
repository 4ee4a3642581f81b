//! `/regions` and `/region`.

use super::encoding::{Query, query_key, unescape, unhex};
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use crate::leader::regions::checks::CHECKS;
use crate::leader::regions::health::is_silent;
use crate::leader::scheduling::split::split_at;
use crate::slices::visit_all;
use base::codec::memcomparable;
use bytes::Bytes;
use net::{HttpRequest, HttpResponse};
use pd_core::region_tree::{Region, RegionTree};
use pd_core::schedule::view::{is_leader_peer, is_pending, peer_on};
use proto::metapb;
use proto::pdpb::PeerStats;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A list is built in pieces of this size, because a growing string would be copied.
const PIECE_BYTES: usize = 64 << 10;
/// Default limit of lists by key or by rank, as in PD.
const LIST_DEFAULT: i64 = 16;
/// Minimum bucket width of the key count histogram, as in PD.
const HISTOGRAM_KEYS_MIN: u64 = 1000;
/// Maximum length of a list by rank, as in PD.
const TOP_MAX: usize = 10_240;

pub(super) async fn list(leader_state: &LeaderState, path: &[&str], query: &Query) -> Reply {
    let lists = leader_state.regions.lists();
    let mut regions = {
        let region_tree = leader_state.regions.tree().clone();
        match path {
            [] => lists.select(region_tree.iter(), |_| true).await?,
            ["key"] => {
                let (start, end) = key_range(query, "key")?;
                lists.select(region_tree.scan(&start, &end).take(range_limit(query)?), |_| true).await?
            }
            ["store", id] => {
                let (id, kind) = (parse_id(id)?, query.text("type").unwrap_or("all"));
                let is_on_store =
                    |region: &Region| peer_on(region, id).is_some_and(|peer| peer_has_type(region, peer, kind));
                lists.select(region_tree.iter(), is_on_store).await?
            }
            ["keyspace", "id", id] => {
                let id = u32::try_from(parse_id(id)?).ok().filter(|id| leader_state.peek().keyspace(*id).is_some());
                let bounds = keyspace_bounds(id.ok_or_else(|| Failure::bad_request("keyspace does not exist"))?);
                let mut last = 0;
                // One region can overlap both ranges.
                let is_new = |region: &&Rc<Region>| std::mem::replace(&mut last, region.meta.id) != region.meta.id;
                let regions = bounds.iter().flat_map(|[start, end]| region_tree.scan(start, end)).filter(is_new);
                lists.select(regions.take(range_limit(query)?), |_| true).await?
            }
            ["sibling", id] => {
                let region = region_tree.by_id(parse_id(id)?).ok_or_else(|| Failure::new(404, "region not found"))?;
                let before = region_tree.before_key(&region.meta.start_key);
                lists.select(before.into_iter().chain(region_tree.after(region)), |_| true).await?
            }
            ["check", "hist-size"] => return histogram(&region_tree, query, Region::size_mib, 1).await,
            ["check", "hist-keys"] => {
                return histogram(&region_tree, query, |region| region.approximate_keys, HISTOGRAM_KEYS_MIN).await;
            }
            ["check", "silent-leader"] => {
                let now_s = executor::unix_time().seconds();
                lists.select(region_tree.iter(), |region| is_silent(region, now_s)).await?
            }
            ["check", name] => {
                let (_, check) = CHECKS.into_iter().find(|(known, _)| known == name).ok_or_else(Failure::not_found)?;
                let is_listed = |region: &Region| {
                    let scheduler = leader_state.scheduler();
                    check(&scheduler, region, scheduler.rules().wanted(region))
                };
                lists.select(region_tree.iter(), is_listed).await?
            }
            ["count"] => return ok(json!({ "count": region_tree.len(), "regions": null })),
            ["range-holes"] => return holes(&region_tree).await,
            [by] => {
                let ranked = top(&region_tree, rank(by).ok_or_else(Failure::not_found)?, limit(query)?).await;
                lists.select(ranked.iter(), |_| true).await?
            }
            _ => return Err(Failure::not_found()),
        }
    };
    Ok(HttpResponse::json(200, list_body(regions.take()).await))
}

async fn list_body(regions: Vec<Rc<Region>>) -> String {
    let (mut pieces, mut piece) = (Vec::new(), format!("{{\"count\":{},\"regions\":[", regions.len()));
    let mut separator = "";
    visit_all(regions, |region| {
        let json = to_json(&region).to_string();
        if piece.len() + json.len() >= PIECE_BYTES {
            pieces.push(std::mem::replace(&mut piece, String::with_capacity(PIECE_BYTES)));
        }
        piece.extend([std::mem::replace(&mut separator, ","), &json]);
    })
    .await;
    piece.push_str("]}");
    if pieces.is_empty() {
        return piece;
    }
    pieces.push(piece);
    executor::blocking(executor::Class::Background, move || pieces.concat()).await
}

/// Returns the range from the parameter `start` to the parameter `end_key`.
pub(super) fn key_range(query: &Query, start: &str) -> Result<(Bytes, Bytes), Failure> {
    query_key(query, start).zip(query_key(query, "end_key")).ok_or_else(Failure::not_hex)
}

fn limit(query: &Query) -> Result<i64, Failure> {
    match query.text("limit") {
        None | Some("") => Ok(LIST_DEFAULT),
        Some(limit) => limit.parse().map_err(Failure::bad_request),
    }
}

/// Returns the limit of a list by key. As in PD, 0 or less means none.
fn range_limit(query: &Query) -> Result<usize, Failure> {
    Ok(usize::try_from(limit(query)?).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX))
}

/// Returns the sort key of the ranked list `/regions/{by}`, or `None` if there is no such list.
pub(super) fn rank(by: &str) -> Option<fn(&Region) -> u64> {
    Some(match by {
        "writeflow" => |region| region.flow.bytes_written,
        "readflow" => |region| region.flow.bytes_read,
        "writequery" => |region| region.flow.write_queries,
        "readquery" => |region| region.flow.read_queries,
        "size" => |region| region.approximate_size,
        "keys" => |region| region.approximate_keys,
        "confver" => Region::conf_ver,
        "version" => Region::version,
        // Nodes do not report CPU usage per region.
        "cpu" => |_| 0,
        _ => return None,
    })
}

/// Returns the `limit` highest-ranked regions in descending order. Only those regions are sorted.
async fn top(region_tree: &RegionTree, rank: fn(&Region) -> u64, limit: i64) -> Vec<Rc<Region>> {
    let limit = usize::try_from(limit).unwrap_or(0).min(TOP_MAX);
    let mut ranked = BTreeSet::new();
    visit_all(region_tree.iter(), |region| {
        ranked.insert((Reverse(rank(region)), region.meta.id));
        if ranked.len() > limit {
            ranked.pop_last();
        }
    })
    .await;
    ranked.into_iter().filter_map(|(_, id)| region_tree.by_id(id).cloned()).collect()
}

/// `/regions/range-holes`: the key ranges that no known region covers.
async fn holes(region_tree: &RegionTree) -> Reply {
    // The end of the last region; `None` if it is unbounded.
    let (mut covered, mut holes) = (Some(Bytes::new()), Vec::new());
    visit_all(region_tree.iter(), |region| {
        let start = covered.take().filter(|covered| *covered != region.meta.start_key);
        holes.extend(start.map(|start| [&start, &region.meta.start_key].map(hex::encode_upper)));
        covered = Some(region.meta.end_key.clone()).filter(|end| !end.is_empty());
    })
    .await;
    holes.extend(covered.map(|start| [hex::encode_upper(start), String::new()]));
    ok(json!(holes))
}

/// Returns whether a peer is of the `kind` that `type=` names. `all` matches every peer.
fn peer_has_type(region: &Region, peer: &metapb::Peer, kind: &str) -> bool {
    match kind {
        "leader" => is_leader_peer(region, peer),
        "learner" => peer.role() == metapb::PeerRole::Learner,
        "follower" => !is_leader_peer(region, peer) && peer.role() != metapb::PeerRole::Learner,
        "witness" => peer.is_witness,
        "pending" => is_pending(region, peer.id),
        _ => true,
    }
}

/// Returns a keyspace's raw and transactional ranges. Each bound is `r` or `x` plus the 3-byte id, memcomparable.
fn keyspace_bounds(id: u32) -> [[Vec<u8>; 2]; 2] {
    b"rx".map(|mode| base::keyspace::prefixes(mode, id).map(|prefix| memcomparable(&prefix)))
}

/// Counts regions by `metric`. `bound=` sets the bucket width.
async fn histogram(region_tree: &RegionTree, query: &Query, metric: fn(&Region) -> u64, min_width: u64) -> Reply {
    let bound =
        query.text("bound").map_or(Ok(min_width), str::parse::<u64>).map_err(Failure::bad_request)?.max(min_width);
    let mut buckets: BTreeMap<u64, u64> = BTreeMap::new();
    visit_all(region_tree.iter(), |region| *buckets.entry(metric(region) / bound).or_default() += 1).await;
    let bucket = |(index, count)| json!({ "start": index * bound, "end": index * bound + (bound - 1), "count": count });
    ok(buckets.into_iter().map(bucket).collect())
}

/// Returns the region whose id is this segment of a path.
pub(super) fn find(leader_state: &LeaderState, id: &str) -> Result<Rc<Region>, Failure> {
    let id = parse_id(id)?;
    let region = leader_state.regions.tree().by_id(id).cloned();
    region.ok_or_else(|| Failure::new(404, format!("region {id} not found")))
}

/// `/region/id/{id}`. Like PD, returns a region with id 0 if there is none.
pub(super) fn by_id(leader_state: &LeaderState, id: &str) -> Reply {
    let region_tree = leader_state.regions.tree();
    ok(to_json(region_tree.by_id(parse_id(id)?).map_or(&Region::default(), Rc::as_ref)))
}

pub(super) fn by_key(leader_state: &LeaderState, key: &str, query: &Query) -> Reply {
    let mut key = Bytes::from(unescape(key, true));
    if query.text("format") == Some("hex") {
        key = unhex(&key).ok_or_else(Failure::not_hex)?;
    }
    let region_tree = leader_state.regions.tree();
    ok(to_json(region_tree.by_key(&key).map_or(&Region::default(), Rc::as_ref)))
}

/// `POST /regions/split` with `{"split_keys": [hex], "retry_limit": n}`.
pub(super) async fn split(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let key = |key: &Value| key.as_str().and_then(|digits| unhex(digits.as_bytes()));
    let keys: Option<Vec<Bytes>> = body["split_keys"].as_array().and_then(|keys| keys.iter().map(key).collect());
    let keys = keys.ok_or_else(|| Failure::bad_request("split_keys should be provided, in hexadecimal digits"))?;
    base::keys::check_bounds(&keys).map_err(Failure::bad_request)?;
    let (percentage, regions) = split_at(leader_state, &keys, body["retry_limit"].as_u64().unwrap_or(0)).await;
    ok(json!({ "processed-percentage": percentage, "regions-id": regions }))
}

/// `POST /regions/scatter` with `{"start_key": hex, "end_key": hex}` or `{"regions_id": [n]}`, `"group"` and
/// `"retry_limit"`.
pub(super) async fn scatter(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let key = |name: &str| unhex(body[name].as_str().unwrap_or_default().as_bytes()).ok_or_else(Failure::not_hex);
    let (start, end) = (key("start_key")?, key("end_key")?);
    let regions = body["regions_id"].as_array().map(|ids| ids.iter().filter_map(Value::as_u64).collect());
    let group = body["group"].as_str().unwrap_or_default();
    super::operators::scatter(leader_state, &start, &end, regions, group, body["retry_limit"].as_u64().unwrap_or(0))
        .await
}

/// `DELETE /admin/cache/region/{id}`: drops a region until its next heartbeat.
pub(super) fn drop_from_cache(leader_state: &LeaderState, id: &str) -> Reply {
    leader_state.regions.evict(parse_id(id)?);
    ok(json!("The region is removed from server cache."))
}

pub(super) fn parse_id(text: &str) -> Result<u64, Failure> {
    text.parse().map_err(|_| Failure::bad_request(format!("strconv.ParseUint: parsing {text:?}: invalid syntax")))
}

fn to_json(region: &Region) -> Value {
    let mut json = json!({
        "id": region.meta.id,
        "start_key": hex::encode_upper(&region.meta.start_key),
        "end_key": hex::encode_upper(&region.meta.end_key),
        "epoch": { "conf_ver": region.conf_ver(), "version": region.version() },
        "peers": region.meta.peers.iter().map(peer_to_json).collect::<Vec<_>>(),
        "leader": region.leader.as_ref().map_or_else(|| json!({ "role_name": "Voter" }), peer_to_json),
        "cpu_usage": 0,
        "written_bytes": region.flow.bytes_written,
        "read_bytes": region.flow.bytes_read,
        "written_keys": region.flow.keys_written,
        "read_keys": region.flow.keys_read,
        "approximate_size": region.size_mib(),
        "approximate_keys": region.approximate_keys,
    });
    if !region.down_peers.is_empty() {
        let down_to_json = |down: &PeerStats| json!({ "peer": down.peer.as_ref().map(peer_to_json), "down_seconds": down.down_seconds });
        json["down_peers"] = region.down_peers.iter().map(down_to_json).collect();
    }
    if !region.pending_peers.is_empty() {
        json["pending_peers"] = region.pending_peers.iter().map(peer_to_json).collect();
    }
    json
}

pub(super) fn peer_to_json(peer: &metapb::Peer) -> Value {
    let role = peer.role();
    let mut json = json!({ "id": peer.id, "store_id": peer.store_id, "role_name": role.as_str_name() });
    if role != metapb::PeerRole::Voter {
        json["role"] = json!(i32::from(role));
    }
    if role == metapb::PeerRole::Learner {
        json["is_learner"] = json!(true);
    }
    json
}

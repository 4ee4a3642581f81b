//! `/hotspot`: read and write flow from the latest heartbeats, and the load of the cores. No history is kept.

use super::encoding::{Query, rfc3339};
use super::{Failure, Reply, ok, ok_large};
use crate::leader::LeaderState;
use crate::slices::visit_all;
use base::UnixTime;
use pd_core::region_tree::{Region, RegionTree, read_queries, write_queries};
use pd_core::schedule::load::{HotPeer, StoreLoad};
use pd_core::schedule::view::peer_on;
use proto::metapb::{PeerRole, StoreState};
use proto::pdpb::{StoreStats, TimeInterval};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Minimum bytes, and keys or queries, per second of a hot peer, as in PD.
const WRITTEN_MIN: (f64, f64) = (1024.0, 32.0);
const READ_MIN: (f64, f64) = (8192.0, 128.0);
const HOT_PEERS_MAX: usize = 60;

/// A peer's flow per second.
struct Flow<'a> {
    region: &'a Region,
    bytes: f64,
    keys: f64,
    queries: f64,
}

type Flows<'a> = Box<dyn Iterator<Item = Flow<'a>> + 'a>;

pub(super) async fn get(leader_state: &LeaderState, path: &[&str], query: &Query) -> Reply {
    match path {
        ["regions", "write"] => peers(leader_state, query, write_flows, WRITTEN_MIN).await,
        ["regions", "read"] => peers(leader_state, query, read_flows, READ_MIN).await,
        ["regions", "history"] => ok(json!({ "history_hot_region": [] })),
        ["stores"] => ok(stores(leader_state)),
        ["cores"] => ok_large(cores(leader_state).await).await,
        ["buckets"] => ok(json!({})),
        _ => Err(Failure::not_found()),
    }
}

/// Returns the latest stats of all stores except tombstones.
fn reports(leader_state: &LeaderState) -> Vec<(u64, Rc<StoreStats>)> {
    let (state, reports) = (leader_state.peek(), &leader_state.stores);
    let live = state.stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
    live.map(|store| (store.id, reports.report(store.id).stats)).collect()
}

fn seconds(interval: Option<TimeInterval>) -> f64 {
    interval.map_or(1, |interval| interval.end_timestamp.saturating_sub(interval.start_timestamp).max(1)) as f64
}

fn stores(leader_state: &LeaderState) -> Value {
    let reports = reports(leader_state);
    let rate = |metric: fn(&StoreStats) -> u64| -> BTreeMap<u64, f64> {
        reports.iter().map(|(id, stats)| (*id, metric(stats) as f64 / seconds(stats.interval))).collect()
    };
    json!({
        "bytes-write-rate": rate(|stats| stats.bytes_written),
        "bytes-read-rate": rate(|stats| stats.bytes_read),
        "keys-write-rate": rate(|stats| stats.keys_written),
        "keys-read-rate": rate(|stats| stats.keys_read),
        "query-write-rate": rate(|stats| write_queries(stats.query_stats)),
        "query-read-rate": rate(|stats| read_queries(stats.query_stats)),
    })
}

/// Lists the cores of the stores that report them, with the load from which the schedulers plan.
async fn cores(leader_state: &LeaderState) -> Value {
    let peer_json = |peer: &HotPeer| {
        let load = peer.load.round() as u64;
        json!({ "region_id": peer.region, "is_leader": peer.is_leader, "load": load })
    };
    let store_json = |(store, load): (&u64, &StoreLoad)| {
        let cores = load.cores().iter().enumerate().map(|(index, core)| {
            let peers = load.peers().values().filter(|peer| peer.core == index);
            json!({
                "core": index,
                "load": core.load.round() as u64,
                "busy_percent": (core.busy * 100.0).round() as u64,
                "peer_count": core.peer_count,
                "hot_peers": peers.map(peer_json).collect::<Value>(),
            })
        });
        json!({ "store_id": store, "cores": cores.collect::<Value>() })
    };
    let ids = Vec::from_iter(leader_state.scheduler().controller().loads.stores().keys().copied());
    let mut stores = Vec::new();
    visit_all(ids, |id| {
        stores.extend(leader_state.scheduler().controller().loads.stores().get_key_value(&id).map(store_json));
    })
    .await;
    Value::from_iter([("stores", stores)])
}

/// Returns the write flow of a store's peers, as reported by their leaders. The queries are the store's own.
fn write_flows<'a>(region_tree: &'a RegionTree, store: u64, stats: &'a StoreStats) -> Flows<'a> {
    let ids = region_tree.store_totals(store).into_iter().flat_map(|totals| totals.peers_from(0));
    let queries: BTreeMap<u64, u64> =
        stats.peer_stats.iter().map(|peer| (peer.region_id, write_queries(peer.query_stats))).collect();
    let flow = move |region: &'a Region| {
        let queries = queries.get(&region.meta.id).map_or(0.0, |queries| *queries as f64 / seconds(stats.interval));
        let (flow, seconds) = (&region.flow, region.flow_seconds() as f64);
        Flow { region, bytes: flow.bytes_written as f64 / seconds, keys: flow.keys_written as f64 / seconds, queries }
    };
    Box::new(ids.filter_map(|id| region_tree.by_id(id)).map(move |region| flow(region)))
}

/// Returns the read flow of a store's peers, as reported by the store.
fn read_flows<'a>(region_tree: &'a RegionTree, _: u64, stats: &'a StoreStats) -> Flows<'a> {
    let seconds = seconds(stats.interval);
    let reported = stats.peer_stats.iter().filter_map(|peer| Some((region_tree.by_id(peer.region_id)?, peer)));
    let flow = reported.map(move |(region, peer)| Flow {
        region,
        bytes: peer.read_bytes as f64 / seconds,
        keys: peer.read_keys as f64 / seconds,
        queries: read_queries(peer.query_stats) as f64 / seconds,
    });
    Box::new(flow)
}

/// Returns the bytes, keys and queries per second that a store reads from the regions that overlap `[start, end)`.
pub(super) fn reads_in_range(leader_state: &LeaderState, store: u64, start: &[u8], end: &[u8]) -> [f64; 3] {
    let (region_tree, stats) = (leader_state.regions.tree(), leader_state.stores.report(store).stats);
    let is_below = |key: &[u8], end: &[u8]| end.is_empty() || key < end;
    read_flows(&region_tree, store, &stats)
        .filter(|flow| is_below(start, &flow.region.meta.end_key) && is_below(&flow.region.meta.start_key, end))
        .fold([0.0; 3], |[bytes, keys, queries], flow| [bytes + flow.bytes, keys + flow.keys, queries + flow.queries])
}

/// Lists the hot peers and hot leaders of each store. `store_id=` selects stores.
async fn peers(
    leader_state: &LeaderState,
    query: &Query,
    flows: for<'a> fn(&'a RegionTree, u64, &'a StoreStats) -> Flows<'a>,
    (bytes_min, keys_min): (f64, f64),
) -> Reply {
    let selected: Vec<&[u8]> = query.all("store_id").collect();
    let (mut as_peer, mut as_leader) = (Map::new(), Map::new());
    for (store, stats) in reports(leader_state) {
        if !selected.is_empty() && !selected.contains(&store.to_string().as_bytes()) {
            continue;
        }
        let (region_tree, mut hot) = (leader_state.regions.tree().clone(), Vec::<Flow<'_>>::new());
        visit_all(flows(&region_tree, store, &stats), |flow| {
            if flow.bytes >= bytes_min || flow.keys.max(flow.queries) >= keys_min {
                hot.insert(hot.partition_point(|other| other.bytes >= flow.bytes), flow);
                hot.truncate(HOT_PEERS_MAX);
            }
        })
        .await;
        let leaders: Vec<&Flow<'_>> = hot.iter().filter(|flow| is_led_by(flow.region, store)).collect();
        as_leader.insert(store.to_string(), summary(store, &leaders));
        as_peer.insert(store.to_string(), summary(store, &hot.iter().collect::<Vec<_>>()));
        executor::yield_now().await;
    }
    ok_large(Value::from_iter([("as_peer", as_peer), ("as_leader", as_leader)])).await
}

fn is_led_by(region: &Region, store: u64) -> bool {
    region.leader.is_some_and(|leader| leader.store_id == store)
}

fn summary(store: u64, flows: &[&Flow<'_>]) -> Value {
    let (bytes, keys) = flows.iter().fold((0.0, 0.0), |(bytes, keys), flow| (bytes + flow.bytes, keys + flow.keys));
    let queries = flows.iter().fold(0.0, |queries, flow| queries + flow.queries);
    let to_json = |flow: &&Flow<'_>| {
        let Flow { region, bytes, keys, queries } = flow;
        json!({
            "store_id": store,
            "stores": region.meta.peers.iter().map(|peer| peer.store_id).collect::<Vec<_>>(),
            "is_leader": is_led_by(region, store),
            "is_learner": peer_on(region, store).is_some_and(|peer| peer.role() == PeerRole::Learner),
            "region_id": region.meta.id,
            "hot_degree": 1,
            "flow_bytes": bytes,
            "flow_keys": keys,
            "flow_query": queries,
            "anti_count": 0,
            "last_update_time": rfc3339(UnixTime(region.reported_s * 1_000_000_000)),
        })
    };
    json!({
        "store_bytes": bytes,
        "store_keys": keys,
        "store_query": queries,
        "total_flow_bytes": bytes,
        "total_flow_keys": keys,
        "total_flow_query": queries,
        "regions_count": flows.len(),
        "statistics": flows.iter().map(to_json).collect::<Vec<_>>(),
    })
}

//! The JSON that the console's page reads. It may change with any release. `pd/console/types.d.ts` describes it.
//!
//! Keys are in hex, and timestamps are strings, because JavaScript's numbers have only 53 bits. With redaction,
//! every key is `?`.

use crate::health::{Finding, MirrorFacts};
use crate::leader::history::requests::SlowEntry;
use crate::leader::stores::liveness::store_status;
use crate::leader::{LeaderState, findings};
use base::redact::{self, Mode};
use pd_core::schedule::load::{HotPeer, StoreLoad};
use proto::metapb::{self, StoreState};
use proto::{ClusterLevels, Level, Release};
use serde_json::{Value, json};

const OPERATORS_MAX: usize = 50;
const HOT_PEERS_PER_CORE: usize = 6;

/// Returns everything but the heat map.
pub(crate) async fn state(leader_state: &LeaderState) -> Value {
    let stores = leader_state.peek().stores();
    let level = ClusterLevels::of(&stores).highest;
    let stores = stores.iter().filter(|store| store.state() != StoreState::Tombstone);
    let mut described = Vec::new();
    crate::slices::visit_all(stores, |store| described.push(describe_store(leader_state, store, level))).await;
    let mirror = leader_state.mirror().and_then(|record| MirrorFacts::of(&record, executor::unix_time().millis()));
    let requests = leader_state.history.requests();
    let mut state = json!({
        "cluster_id": leader_state.identity.cluster_id.0.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "leader": leader_state.identity.name,
        "low_space_ratio": leader_state.scheduler().config().low_space_ratio,
        "regions": leader_state.regions.tree().len(),
        "mirror": mirror,
        "findings": redacted_findings(leader_state),
        "operators": operators(leader_state),
        "points": requests.points,
        "slow_requests": requests.slow.iter().rev().map(describe_slow).collect::<Value>(),
    });
    // `json!` would copy them.
    state["stores"] = Value::Array(described);
    state
}

/// Returns the rows of the heat map, and its columns from the oldest.
pub(crate) fn heat_map(leader_state: &LeaderState) -> Value {
    let map = leader_state.history.heat_map();
    let rows = map.rows().iter().map(|row| json!({ "start_key": key(&row.start_key), "regions": row.regions }));
    let columns = map.columns().map(|(time, loads)| {
        json!({ "time_s": time.seconds(), "loads": loads.iter().map(|load| (load * 10.0).round() / 10.0).collect::<Value>() })
    });
    json!({ "rows": rows.collect::<Value>(), "columns": columns.collect::<Value>() })
}

fn key(bytes: &[u8]) -> String {
    if redact::is_enabled() && !bytes.is_empty() { "?".into() } else { hex::encode(bytes) }
}

/// Markers would serve no purpose on a page.
fn message(text: &str) -> String {
    redact::text(if redact::is_enabled() { Mode::On } else { Mode::Off }, text)
}

fn redacted_findings(leader_state: &LeaderState) -> Vec<Finding> {
    // Only the findings without IDs can quote a key.
    let redacted = |found: Finding| {
        if found.ids.is_empty() { Finding { message: message(&found.message), ..found } } else { found }
    };
    findings::findings(leader_state).into_iter().map(redacted).collect()
}

fn describe_store(leader_state: &LeaderState, store: &metapb::Store, level: Level) -> Value {
    let stats = leader_state.stores.report(store.id).stats;
    let (tree, scheduler) = (leader_state.regions.tree(), leader_state.scheduler());
    let (regions, leaders) = tree.store_totals(store.id).map_or((0, 0), |totals| (totals.regions(), totals.leaders()));
    let is_reporting = leader_state.history.requests().is_reporting(store.id, executor::now());
    let load = scheduler.controller().loads.stores().get(&store.id).filter(|_| is_reporting);
    json!({
        "id": store.id,
        "address": store.address,
        "release": Release::of(store).name,
        "can_go_back_to": Release::of(store).can_go_back_to(level),
        "labels": store.labels.iter().map(|label| json!([label.key, label.value])).collect::<Value>(),
        "status": store_status(leader_state, store).name(),
        "silent_s": leader_state.stores.silence(store.id).as_secs(),
        "capacity": stats.capacity,
        "available": stats.available,
        "slow_score": stats.slow_score,
        "is_busy": stats.is_busy,
        "is_apply_busy": stats.is_apply_busy,
        "is_stopping": stats.is_stopping,
        "evacuation": scheduler.evacuation(executor::now(), &tree, store.id).map(|progress| progress.to_string()),
        "regions": regions,
        "leaders": leaders,
        "cores": load.map_or_else(|| json!([]), describe_cores),
    })
}

fn describe_cores(load: &StoreLoad) -> Value {
    let mut peers: Vec<&HotPeer> = load.peers().values().collect();
    peers.sort_by(|a, b| b.load.total_cmp(&a.load));
    let cores = load.cores().iter().enumerate().map(|(index, core)| {
        let hottest = peers.iter().filter(|peer| peer.core == index).take(HOT_PEERS_PER_CORE);
        let hottest = hottest.map(|peer| json!({ "region": peer.region, "is_leader": peer.is_leader, "load": peer.load }));
        json!({ "load": core.load, "busy": core.busy, "regions": core.peer_count, "hottest": hottest.collect::<Value>() })
    });
    cores.collect()
}

fn operators(leader_state: &LeaderState) -> Value {
    let (scheduler, now) = (leader_state.scheduler(), executor::now());
    let on_cores = scheduler.core_operators().running();
    let count = scheduler.controller().operators().count() + on_cores.len();
    let on_stores = scheduler.controller().operators().map(|operator| operator.describe(now));
    let all = on_stores.chain(on_cores.values().map(|operator| operator.describe(now)));
    json!({ "count": count, "first": all.take(OPERATORS_MAX).map(|text| message(&text)).collect::<Value>() })
}

fn describe_slow(SlowEntry { store, core, request }: &SlowEntry) -> Value {
    let lock = request.lock.as_ref().map(
        |lock| json!({ "start_ts": lock.start_ts.to_string(), "key": key(&lock.key), "primary": key(&lock.primary) }),
    );
    json!({
        "time_ms": request.finished_unix_ms,
        "store": store,
        "core": core,
        "region": request.region_id,
        "command": request.command,
        "total_us": request.total_us,
        "stages": request.stages.iter().map(|time| json!([time.stage, time.time_us])).collect::<Value>(),
        "lock": lock,
    })
}

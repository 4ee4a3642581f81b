//! The metrics that have the names of upstream PD and its etcd, for their alerts and dashboard.

use std::collections::BTreeMap;
use std::time::Duration;

use base::metrics::{Samples, Value};
use pd_core::schedule::view::StoreView;
use proto::metapb::{Store, StoreState};

use crate::leader::LeaderState;
use crate::leader::regions::checks::CHECKS;
use crate::leader::stores::liveness::{StoreStatus, store_status};
use crate::member::Member;

/// A disconnected store is unhealthy after this long, as in PD.
const UNHEALTHY_AFTER: Duration = Duration::from_secs(600);

base::metrics! {
    pub(super) const MEMBER("", []) = |member: Member| {
        Gauge etcd_server_is_leader "1 if this member is the Raft leader." = u64::from(member.node.borrow().leader_term().is_some());
        Gauge etcd_server_has_leader "1 if this member knows a Raft leader." = u64::from(member.node.borrow().leader().is_some());
        Histogram etcd_disk_wal_fsync_duration_seconds "Durable writes of journal records."
            = member.metrics.latencies().journal_writes.read();
        Histogram etcd_network_peer_round_trip_time_seconds["To"] "Round trips to the members that this one sends Raft messages to."
            = member.raft_client.round_trips();
        Gauge service_member_role["service"] "1 if this member serves as the leader."
            = Samples::labelled([(["PD"], u64::from(member.serving_term().is_some()))]);
        Gauge pd_server_etcd_state["type"] "The Raft `term` and `appliedIndex`." = Samples::labelled([
            (["term"], member.node.borrow().term()),
            (["appliedIndex"], member.node.borrow().applied().index),
        ]);
        Histogram pd_server_handle_tso_duration_seconds "Time to serve a TSO request." = member.metrics.latencies().tso_requests.read();
        Counter pd_tso_events["type", "dc"] "Persisted TSO bounds (`save`), and backward steps of the clock (`system_time_slow`)."
            = Samples::labelled([
                (["save", "global"], member.metrics.tso_bounds_total.get()),
                (["system_time_slow", "global"], member.metrics.clock_steps_backward_total.get()),
            ]);
    }
}

base::metrics! {
    pub(super) const QUOTA("pd_service_", []) = |_: ()| {
        Gauge maxprocs "The cores that serve requests." = executor::cores() as u64;
        Gauge memory_quota_bytes "The machine's memory, or the cgroup's limit if that is lower."
            = diagnostics::process::memory_quota_bytes();
    }
}

base::metrics! {
    pub(super) const LEADER("pd_", []) = |leader_state: LeaderState| {
        Gauge cluster_status["type"]
            "Stores by status, and their peers, leaders and space. A slow store also counts as up, an unhealthy one as disconnected."
            = cluster_status(leader_state);
        Gauge cluster_metadata["type"] "Always 0. The label has the cluster id."
            = Samples::labelled([([format!("cluster{}", leader_state.identity.cluster_id.0)], 0)]);
        Gauge config_status["type"] "The main scheduling settings." = config_status(leader_state);
        Gauge regions_status["type"] "The length of each list of `/regions/check`." = regions_status(leader_state);
        Gauge scheduler_status["kind", "type"] "1 for each scheduler, or 0 while it is paused or halted." = scheduler_status(leader_state);
        Gauge scheduler_store_status["address", "store", "type"]
            "A store's peers and leaders with their sizes in MiB, its space in bytes, and its flow per second."
            = Samples(live_stores(leader_state).flat_map(|store| store_values(leader_state, &store).0).collect());
    }
}

fn live_stores(leader_state: &LeaderState) -> impl Iterator<Item = Store> {
    leader_state.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone)
}

fn cluster_status(leader_state: &LeaderState) -> Samples {
    let by_status = |status: StoreStatus| [format!("store_{}_count", status.name().to_lowercase())];
    let mut sums = BTreeMap::from(StoreStatus::ALL.map(|status| (by_status(status), 0_u64)));
    for store in leader_state.peek().stores() {
        *sums.entry(by_status(store_status(leader_state, &store))).or_default() += 1;
    }
    for (name, share) in live_stores(leader_state).flat_map(|store| cluster_shares(leader_state, &store)) {
        let sum = sums.entry([name.to_owned()]).or_default();
        *sum = sum.saturating_add(share);
    }
    Samples::labelled(sums)
}

fn cluster_shares(leader_state: &LeaderState, store: &Store) -> [(&'static str, u64); 7] {
    let (status, stats) = (store_status(leader_state, store), leader_state.stores.report(store.id).stats);
    let (scheduler, region_tree) = (leader_state.scheduler(), leader_state.regions.tree());
    let (view, totals) = (scheduler.stores().get(&store.id), region_tree.store_totals(store.id));
    let is_unhealthy = status == StoreStatus::Disconnected && leader_state.stores.silence(store.id) >= UNHEALTHY_AFTER;
    let is_low = status != StoreStatus::Down && view.is_some_and(|view| view.is_low_on_space(scheduler.config()));
    [
        ("store_unhealth_count", is_unhealthy.into()),
        ("store_low_space_count", is_low.into()),
        ("store_slow_count", (status == StoreStatus::Up && view.is_some_and(StoreView::is_slow)).into()),
        ("region_count", totals.map_or(0, |totals| totals.regions())),
        ("leader_count", totals.map_or(0, |totals| totals.leaders())),
        ("storage_size", stats.used_size),
        ("storage_capacity", stats.capacity),
    ]
}

fn store_values(leader_state: &LeaderState, store: &Store) -> Samples {
    let (report, region_tree) = (leader_state.stores.report(store.id), leader_state.regions.tree());
    let (stats, totals) = (&report.stats, region_tree.store_totals(store.id));
    let mut values = vec![
        ("region_count", totals.map_or(0, |totals| totals.regions())),
        ("leader_count", totals.map_or(0, |totals| totals.leaders())),
        ("region_size", totals.map_or(0, |totals| totals.region_size_mib)),
        ("leader_size", totals.map_or(0, |totals| totals.leader_size_mib)),
    ];
    // The rest is unknown until the store has reported to this leader.
    if let Some(interval) = stats.interval {
        let seconds = interval.end_timestamp.saturating_sub(interval.start_timestamp).max(1);
        values.extend([
            ("store_capacity", stats.capacity),
            ("store_available", stats.available),
            ("store_used", stats.used_size),
            ("store_write_rate_bytes", stats.bytes_written / seconds),
            ("store_write_rate_keys", stats.keys_written / seconds),
            ("store_read_rate_bytes", stats.bytes_read / seconds),
            ("store_read_rate_keys", stats.keys_read / seconds),
        ]);
    }
    let id = store.id.to_string();
    Samples::labelled(values.into_iter().map(|(name, value)| ([store.address.as_str(), id.as_str(), name], value)))
}

fn regions_status(leader_state: &LeaderState) -> Samples {
    let counts = leader_state.regions.health().into_iter().flat_map(|health| health.by_check);
    Samples::labelled(CHECKS.into_iter().zip(counts).flat_map(|((name, _), count)| {
        let label = format!("{}-region-count", name.trim_end_matches("-region"));
        // PD's alert spells this label differently from PD itself.
        let alias = (name == "miss-peer").then(|| label.replace('-', "_"));
        std::iter::once(label).chain(alias).map(move |label| ([label], count))
    }))
}

fn scheduler_status(leader_state: &LeaderState) -> Samples {
    let (scheduler, now) = (leader_state.scheduler(), executor::now());
    let names = scheduler.schedulers();
    Samples::labelled(names.iter().map(|name| ([name.as_str(), "allow"], u64::from(!scheduler.is_stopped(name, now)))))
}

fn config_status(leader_state: &LeaderState) -> Samples {
    let scheduler = leader_state.scheduler();
    let config = scheduler.config();
    let integers = [
        ("max-replicas", config.max_replicas),
        ("leader-schedule-limit", config.leader_schedule_limit),
        ("region-schedule-limit", config.region_schedule_limit),
        ("replica-schedule-limit", config.replica_schedule_limit),
        ("merge-schedule-limit", config.merge_schedule_limit),
        ("hot-region-schedule-limit", config.hot_region_schedule_limit),
        ("max-pending-peer-count", config.max_pending_peer_count),
        ("max-snapshot-count", config.max_snapshot_count),
        ("max-merge-region-size", config.max_merge_region_size),
        ("max-merge-region-keys", config.max_merge_region_keys),
    ];
    let integers = integers.into_iter().map(|(name, value)| ([name], Value::Integer(value)));
    Samples::of(integers.chain([(["low-space-ratio"], Value::Float(config.low_space_ratio))]))
}

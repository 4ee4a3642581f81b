//! Declares and renders a member's `/metrics`.

mod upstream;

use std::collections::{BTreeMap, BTreeSet};

use base::metrics::{Family, Samples, Table};
use executor::CoreMetrics;
use net::{NetMetrics, ReloadCounts};
use pd_client::MirrorRecord;
use proto::metapb::{Store, StoreState};

use super::Member;
use super::requests::Requests;
use crate::health::Finding;
use crate::leader::LeaderState;
use crate::leader::findings::findings;
use crate::leader::regions::health::{RegionHealth, differences};
use crate::leader::stores::liveness::{StoreStatus, store_status};
use crate::metrics::PdMetrics;
use pd_core::raft::Node;
use pd_core::region_tree::StoreTotals;

const EXECUTOR: Table<CoreMetrics> = CoreMetrics::TABLE.with("pd_core_", &[]);
const NET: Table<NetMetrics> = NetMetrics::TABLE.with("pd_net_", &[]);
const RELOADS: Table<ReloadCounts> = net::TLS_RELOAD_METRICS.with("pd_net_", &[]);
const AUTHORIZATION: Table<net::Authorizer> = net::AUTHORIZATION_METRICS.with("pd_authorization_", &[]);

base::metrics! {
    const RAFT("pd_", []) = |node: Node| {
        Gauge journal_stalled "1 while a journal write is stalled." = u64::from(node.is_stalled());
        Gauge raft_term "The Raft term." = node.term();
        Gauge raft_applied_index "The index of the last applied Raft entry." = node.applied().index;
        Gauge raft_is_leader "1 if this member is the Raft leader." = u64::from(node.leader_term().is_some());
    }
}

base::metrics! {
    const LEADER("pd_", []) = |leader_state: LeaderState| {
        Gauge regions "Regions in the cluster." = leader_state.regions.tree().len() as u64;
        Gauge stores "Stores in the cluster." = leader_state.peek().stores().len() as u64;
        Gauge keys "Keys in the etcd key space." = leader_state.peek().space().len() as u64;
        Gauge keys_bytes "Bytes in the etcd key space." = leader_state.peek().space().bytes() as u64;
        Gauge journal_backlog_bytes "Bytes in the proposal queue." = leader_state.proposals.backlog() as u64;
        Gauge clock_lead_seconds "How far cluster time is ahead of the wall clock." = leader_state.clock.offset().as_secs();
        Gauge replica_differs["region", "store"] "1 for each replica whose data is not the majority's, in up to 100 regions."
            = Samples::labelled(odd_replicas(leader_state).into_iter().map(|labels| (labels, 1)));
        Gauge schedule_up_stores "Stores with the status Up." = count_stores(leader_state, StoreStatus::Up);
        Gauge schedule_operators_running "Running operators."
            = leader_state.scheduler().controller().operators().count() as u64;
        Counter schedule_operators_count["type", "event"] "Operator events in this term." = Samples::labelled(
            leader_state.scheduler().controller().counts().iter().map(|((name, event), count)| ([name, event], *count))
        );
    }
}

base::metrics! {
    const MIRROR("pd_mirror_", []) = |record: MirrorRecord| {
        Gauge info["role"] "Always 1. The label is the cluster's role in its mirror."
            = Samples::labelled([([record.role], 1)]);
        Gauge lag_milliseconds "The age of the standby's data. A primary learns of it once a second."
            = record.lag(executor::unix_time().millis()).map_or(0, |lag| lag.as_millis() as u64);
    }
}

base::metrics! {
    const REQUESTS("pd_", []) = |requests: Requests| {
        Gauge abandoned_requests "Running requests whose client has left." = requests.abandoned() as u64;
    }
}

base::metrics! {
    const ENCRYPTION("pd_encryption_", []) = |keys: encryption::Encryption| {
        Gauge data_keys "Data keys of the member." = keys.keys().len() as u64;
        Gauge retired_data_keys "Retired data keys that some data of the member still needs."
            = keys.retired_keys().len() as u64;
        Gauge info["method"] "Always 1. The label is the method for new data."
            = Samples::labelled([([keys.method()], 1)]);
    }
}

base::metrics! {
    const PROCESS("pd_", []) = |_: ()| {
        Gauge memory_resident_bytes "Resident memory of the process." = executor::resident_bytes();
    }
}

base::metrics! {
    const REGIONS("pd_regions_", []) = |health: RegionHealth| {
        Gauge unavailable "Regions whose voters on connected stores form no quorum." = health.unavailable;
        Gauge under_replicated "Regions with fewer connected, caught-up replicas than their rules ask for."
            = health.under_replicated;
        Gauge leaderless "Regions whose leader is unknown, is on a silent store, or has not reported for 5 minutes."
            = health.leaderless;
    }
}

base::metrics! {
    const HEALTH("pd_health_", []) = |counts: FindingCounts| {
        Gauge findings["kind", "level"] "Findings of the checks of `basalt ctl health`. The level is problem or warning."
            = Samples::labelled(counts.clone());
    }
}

/// The number of findings by kind and level.
type FindingCounts = BTreeMap<[String; 2], u64>;

fn read_health(member: &Member, leader_state: &LeaderState) -> Vec<Family> {
    let group = member.group();
    let silent = group.others().filter(|other| !member.has_contact(other.id, super::http::HEALTH_TIMEOUT));
    let members = silent.map(|other| Finding::member_down(other.id, &other.name, &other.url, "is silent"));
    let mut counts = FindingCounts::new();
    for Finding { kind, is_problem, .. } in members.chain(findings(leader_state)) {
        *counts.entry([kind, if is_problem { "problem" } else { "warning" }.to_owned()]).or_default() += 1;
    }
    HEALTH.read(&counts, &[])
}

base::metrics! {
    const STORE("pd_store_", ["store", "address"]) = |store: StoreSample| {
        Gauge status["status"] "Always 1. The label is Up, Disconnected, Down or Offline."
            = Samples::labelled([([store.status.name()], 1)]);
        Gauge silence_seconds "Time since the store's last heartbeat." = store.silence_s;
        Gauge regions "Regions with a peer on the store." = store.regions;
        Gauge leaders "Regions whose last known leader is on the store." = store.leaders;
        Gauge slow_score "The store's last slow score, from 1 (healthy) to 100." = store.slow_score;
    }
}

/// The metrics of a store that is not a tombstone.
struct StoreSample {
    status: StoreStatus,
    silence_s: u64,
    regions: u64,
    leaders: u64,
    slow_score: u64,
}

fn read_store(leader_state: &LeaderState, store: &Store) -> Vec<Family> {
    let region_tree = leader_state.regions.tree();
    let totals = region_tree.store_totals(store.id);
    let sample = StoreSample {
        status: store_status(leader_state, store),
        silence_s: leader_state.stores.silence(store.id).as_secs(),
        regions: totals.map_or(0, StoreTotals::regions),
        leaders: totals.map_or(0, StoreTotals::leaders),
        slow_score: leader_state.stores.report(store.id).stats.slow_score.max(1),
    };
    STORE.read(&sample, &[&store.id.to_string(), &store.address])
}

fn read_leader(leader_state: &LeaderState) -> Vec<Family> {
    let mut families = LEADER.read(leader_state, &[]);
    families.extend(upstream::LEADER.read(leader_state, &[]));
    families.extend(leader_state.mirror().iter().flat_map(|record| MIRROR.read(record, &[])));
    families.extend(leader_state.regions.health().iter().flat_map(|health| REGIONS.read(health, &[])));
    let stores = leader_state.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
    families.extend(stores.flat_map(|store| read_store(leader_state, &store)));
    families
}

/// Returns pairs of region and store. A region that has split can have two records for a while.
fn odd_replicas(leader_state: &LeaderState) -> BTreeSet<[u64; 2]> {
    let differences = differences(leader_state);
    differences.iter().flat_map(|found| found.odd_stores().into_iter().map(|store| [found.region, store])).collect()
}

fn count_stores(leader_state: &LeaderState, status: StoreStatus) -> u64 {
    let stores = leader_state.peek().stores();
    stores.iter().filter(|store| store_status(leader_state, store) == status).count() as u64
}

/// Returns the declarations of the metrics that every member exports, and of those that only the leader exports.
pub fn metric_families() -> [Vec<Family>; 2] {
    let member = [PdMetrics::TABLE.describe(), RAFT.describe(), AUTHORIZATION.describe(), ENCRYPTION.describe()];
    let process = [EXECUTOR.describe(), NET.describe(), RELOADS.describe(), PROCESS.describe()];
    let leader = [LEADER.describe(), REQUESTS.describe(), REGIONS.describe(), STORE.describe(), HEALTH.describe()];
    let standard = [upstream::MEMBER.describe(), upstream::QUOTA.describe(), diagnostics::process::metric_families()];
    [
        [member.concat(), process.concat(), standard.concat()].concat(),
        [leader.concat(), upstream::LEADER.describe(), MIRROR.describe()].concat(),
    ]
}

pub(super) fn render(member: &Member, net: &NetMetrics) -> String {
    let reloads = member.config.server.tls.as_ref().map(net::Tls::reloads).unwrap_or_default();
    let mut families = RAFT.read(&member.node.borrow(), &[]);
    families.extend(PdMetrics::TABLE.read(&member.metrics, &[]));
    families.extend(EXECUTOR.read(&executor::metrics(), &[]));
    families.extend(NET.read(net, &[]));
    families.extend(RELOADS.read(&reloads, &[]));
    families.extend(member.config.server.authorizer.iter().flat_map(|authorizer| AUTHORIZATION.read(authorizer, &[])));
    families.extend(PROCESS.read(&(), &[]));
    families.extend(diagnostics::process::read_metrics());
    families.extend(upstream::QUOTA.read(&(), &[]));
    families.extend(upstream::MEMBER.read(member, &[]));
    families.extend(ENCRYPTION.read(&member.config.journal.encryption, &[]));
    families.extend(member.serving_term().iter().flat_map(|term| read_leader(&term.leader_state)));
    families.extend(member.serving_term().iter().flat_map(|term| REQUESTS.read(&term.requests, &[])));
    families.extend(member.serving_term().iter().flat_map(|term| read_health(member, &term.leader_state)));
    net::encode_metrics(&families)
}

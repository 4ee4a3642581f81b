//! Declares and renders a member's `/metrics`.

use base::metrics::{Family, Samples, Table};
use executor::CoreMetrics;
use net::{NetMetrics, ReloadCounts};

use super::Member;
use crate::metrics::PdMetrics;
use crate::raft::Node;
use crate::service::{LeaderState, StoreStatus};

const EXECUTOR: Table<CoreMetrics> = CoreMetrics::TABLE.with("pd_core_", &[]);
const NET: Table<NetMetrics> = NetMetrics::TABLE.with("pd_net_", &[]);
const RELOADS: Table<ReloadCounts> = net::TLS_RELOAD_METRICS.with("pd_net_", &[]);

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
        Gauge regions "Regions in the cluster." = leader_state.region_tree.borrow().len() as u64;
        Gauge stores "Stores in the cluster." = leader_state.peek().stores().len() as u64;
        Gauge keys "Keys in the etcd key space." = leader_state.peek().space().len() as u64;
        Gauge keys_bytes "Bytes in the etcd key space." = leader_state.peek().space().bytes() as u64;
        Gauge journal_backlog_bytes "Bytes in the proposal queue." = leader_state.proposals.backlog() as u64;
        Gauge clock_lead_seconds "How far cluster time is ahead of the wall clock." = leader_state.clock_offset().as_secs();
        Gauge cluster_status["type"] "Stores by status." = Samples::labelled(StoreStatus::ALL.map(|status| {
            ([format!("store_{}_count", status.name().to_lowercase())], count_stores(leader_state, status))
        }));
        Gauge schedule_up_stores "Stores with the status Up." = count_stores(leader_state, StoreStatus::Up);
        Gauge schedule_operators_running "Running operators."
            = leader_state.scheduler().controller().operators().count() as u64;
        Counter schedule_operators_count["type", "event"] "Operator events in this term." = Samples::labelled(
            leader_state.scheduler().controller().counts().iter().map(|((name, event), count)| ([name, event], *count))
        );
    }
}

fn count_stores(leader_state: &LeaderState, status: StoreStatus) -> u64 {
    let stores = leader_state.peek().stores();
    stores.iter().filter(|store| leader_state.store_status(store) == status).count() as u64
}

/// Returns the declarations of the metrics that every member exports, and of those that only the leader exports.
pub fn metric_families() -> [Vec<Family>; 2] {
    let member =
        [PdMetrics::TABLE.describe(), EXECUTOR.describe(), NET.describe(), RELOADS.describe(), RAFT.describe()];
    [member.concat(), LEADER.describe()]
}

pub(super) fn render(member: &Member, net: &NetMetrics) -> String {
    let reloads = member.config.server.tls.as_ref().map(net::Tls::reloads).unwrap_or_default();
    let mut families = RAFT.read(&member.node.borrow(), &[]);
    families.extend(PdMetrics::TABLE.read(&member.metrics, &[]));
    families.extend(EXECUTOR.read(&executor::metrics(), &[]));
    families.extend(NET.read(net, &[]));
    families.extend(RELOADS.read(&reloads, &[]));
    families.extend(member.serving_term().iter().flat_map(|term| LEADER.read(&term.leader_state, &[])));
    net::encode_metrics(&families)
}

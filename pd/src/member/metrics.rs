//! Declares and renders a member's `/metrics`.

use base::metrics::{Family, Samples, Table};
use executor::CoreMetrics;
use net::{NetMetrics, ReloadCounts};

use super::Member;
use crate::metrics::PdMetrics;
use crate::raft::Node;
use crate::service::{Core, StoreStatus};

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
    const LEADER("pd_", []) = |core: Core| {
        Gauge regions "Regions in the cluster." = core.directory.borrow().len() as u64;
        Gauge stores "Stores in the cluster." = core.peek().stores().len() as u64;
        Gauge keys "Keys in the etcd key space." = core.peek().space().len() as u64;
        Gauge keys_bytes "Bytes in the etcd key space." = core.peek().space().bytes() as u64;
        Gauge journal_backlog_bytes "Bytes in the proposal queue." = core.proposals.backlog() as u64;
        Gauge clock_lead_seconds "How far cluster time is ahead of the wall clock." = core.clock_offset().as_secs();
        Gauge cluster_status["type"] "Stores by status." = Samples::labelled(StoreStatus::ALL.map(|status| {
            ([format!("store_{}_count", status.name().to_lowercase())], count_stores(core, status))
        }));
        Gauge schedule_up_stores "Stores with the status Up." = count_stores(core, StoreStatus::Up);
        Gauge schedule_operators_running "Running operators."
            = core.scheduler().controller().operators().count() as u64;
        Counter schedule_operators_count["type", "event"] "Operator events in this term." = Samples::labelled(
            core.scheduler().controller().counts().iter().map(|((name, event), count)| ([name, event], *count))
        );
    }
}

fn count_stores(core: &Core, status: StoreStatus) -> u64 {
    let stores = core.peek().stores();
    stores.iter().filter(|store| core.store_status(store) == status).count() as u64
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
    families.extend(member.serving().iter().flat_map(|term| LEADER.read(&term.core, &[])));
    net::encode_metrics(&families)
}

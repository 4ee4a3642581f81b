//! The recent history of the cluster that the console shows. The leader keeps it in memory for one term.

mod heat_map;
pub(crate) mod requests;

use super::handle::LeaderState;
use heat_map::{ColumnBuilder, HeatMap};
use pd_core::region_tree::Region;
use requests::Requests;
use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The interval between two points of the charts, and between the nodes' reports.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two columns of the heat map, unless there are more than 200,000 regions.
const COLUMN_INTERVAL: Duration = Duration::from_secs(10);
const PAUSE_PER_REGION: Duration = Duration::from_micros(50);
/// Regions that are visited between two yields to other tasks.
const BATCH: usize = 64;
/// The bytes that count as one request, as in the load of a core.
const BYTES_PER_UNIT: f64 = 4096.0;

/// Request statistics and the heat map.
#[derive(Default)]
pub(crate) struct History {
    requests: RefCell<Requests>,
    heat_map: RefCell<HeatMap>,
}

impl History {
    pub(crate) fn record(&self, heartbeat: proto::corepb::CoreHeartbeatRequest) {
        self.requests.borrow_mut().record(executor::now(), heartbeat);
    }

    pub(crate) fn requests(&self) -> Ref<'_, Requests> {
        self.requests.borrow()
    }

    pub(crate) fn heat_map(&self) -> Ref<'_, HeatMap> {
        self.heat_map.borrow()
    }
}

/// Adds points to the charts until the term ends.
pub(crate) async fn sample_requests(leader_state: Rc<LeaderState>) {
    loop {
        executor::sleep(SAMPLE_INTERVAL).await;
        leader_state.history.requests.borrow_mut().sample(executor::now(), executor::unix_time());
    }
}

/// Adds columns to the heat map until the term ends.
pub(crate) async fn sample_regions(leader_state: Rc<LeaderState>) {
    loop {
        let regions = leader_state.regions.tree().len();
        let (mut column, recent) = (ColumnBuilder::new(regions), recent_load(&leader_state).await);
        let mut cursor = Some(bytes::Bytes::new());
        while let Some(from) = cursor {
            cursor = {
                let (tree, now_s) = (leader_state.regions.tree(), executor::unix_time().seconds());
                let mut rest = tree.scan(&from, b"");
                for region in rest.by_ref().take(BATCH) {
                    column.add(&region.meta.start_key, recent.of(region, now_s));
                }
                rest.next().map(|region| region.meta.start_key.clone())
            };
            executor::yield_now().await;
        }
        leader_state.history.heat_map.borrow_mut().push(executor::unix_time(), column);
        executor::sleep(COLUMN_INTERVAL.max(PAUSE_PER_REGION * u32::try_from(regions).unwrap_or(u32::MAX))).await;
    }
}

/// The load in the core heartbeats, which are more recent than the region heartbeats.
#[derive(Default)]
struct RecentLoad {
    /// By region.
    hot: BTreeMap<u64, f64>,
    /// By store: the load of all its other regions.
    rest: BTreeMap<u64, f64>,
}

impl RecentLoad {
    /// A region heartbeat may report load that ended a minute ago, so its store's present load bounds it.
    fn of(&self, region: &Region, now_s: u64) -> f64 {
        let bound = region.leader.and_then(|leader| self.rest.get(&leader.store_id)).unwrap_or(&f64::MAX);
        self.hot.get(&region.meta.id).copied().unwrap_or_else(|| reported_load(region, now_s).min(*bound))
    }
}

async fn recent_load(leader_state: &LeaderState) -> RecentLoad {
    let mut stores = Vec::from_iter(leader_state.scheduler().controller().loads.stores().keys().copied());
    stores.retain(|store| leader_state.history.requests().is_reporting(*store, executor::now()));
    let mut recent = RecentLoad::default();
    crate::slices::visit_all(stores, |store| {
        if let Some(load) = leader_state.scheduler().controller().loads.stores().get(&store) {
            let hot: f64 = load.peers().values().map(|peer| peer.load).sum();
            recent.rest.insert(store, (load.total() - hot).max(0.0));
            recent.hot.extend(load.peers().values().filter(|peer| peer.is_leader).map(|peer| (peer.region, peer.load)));
        }
    })
    .await;
    recent
}

/// Returns the load in a region's last heartbeat, or 0 if the next one is overdue.
fn reported_load(region: &Region, now_s: u64) -> f64 {
    let (flow, seconds) = (&region.flow, region.flow_seconds());
    if now_s.saturating_sub(region.reported_s) > seconds.saturating_mul(2) {
        return 0.0;
    }
    let bytes = flow.bytes_read as f64 + flow.bytes_written as f64;
    (flow.read_queries as f64 + flow.write_queries as f64 + bytes / BYTES_PER_UNIT) / seconds as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_region_heartbeat_shows_no_load_on_an_idle_store() {
        let mut region =
            Region { leader: Some(proto::metapb::Peer { store_id: 1, ..Default::default() }), ..Region::default() };
        region.flow.read_queries = 6000;
        let load = |idle_store| RecentLoad { rest: [(idle_store, 0.0)].into(), ..RecentLoad::default() }.of(&region, 0);
        assert!(load(1) == 0.0 && load(2) > 0.0);
    }
}

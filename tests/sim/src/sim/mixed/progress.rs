//! After the faults, all work must end while clients are silent. A request could wake a peer that has fallen asleep
//! with work to do, and a restart could free one that is stuck.

use std::time::Duration;

use base::codec::{decode_memcomparable, memcomparable};
use proto::metapb::Region;

use crate::sim::change_feeds::ChangeFeeds;
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::invariants::{self, NodeView};
use crate::sim::{Cluster, Feature};

/// Longer than a removed peer that nobody has told waits before it asks PD.
pub(super) const LIMIT: Duration = Duration::from_secs(400);
/// The starts of two regions above all data. The first must be merged with a neighbour.
pub(super) const EMPTY_REGIONS: [&[u8]; 2] = [b"z1", b"z2"];

impl Cluster {
    pub(super) fn wait_for_feeds(&self, feeds: &ChangeFeeds) {
        if !self.sim.run_until(LIMIT / 10, || feeds.finish()) {
            // A lagging replica may have applied a commit after the destruction of its value, which no scan can read.
            self.txns.iter().for_each(|txns| self.block_on(RECOVERY_LIMIT, txns.destroy_dropped_tables()));
            assert!(self.sim.run_until(LIMIT, || feeds.finish()), "a change feed does not catch up");
        }
    }

    pub(super) fn wait_until_work_ends(&mut self) {
        self.wait_for_merge_of_empty_region();
        self.run_until_ok(LIMIT, |views| {
            self.assert_all_nodes_run();
            match &self.corrupt_nodes()[..] {
                [] => self.check_regions(views)?,
                nodes => return Err(format!("the corrupt SSTs of nodes {nodes:?} are not repaired")),
            }
            self.check_operators()
        });
        if self.plan.rules {
            self.wait_until_rules_hold();
        }
        let (started, due) = (self.sim.now(), std::cell::Cell::new(self.sim.now()));
        self.run_until_ok(LIMIT, |views| {
            // A lagging replica or a snapshot may have brought dropped rows back. Each destruction cancels the
            // snapshots in its range, so the pauses grow until a slow one fits.
            if self.sim.now() >= due.get() {
                self.txns.iter().for_each(|txns| self.block_on(RECOVERY_LIMIT, txns.destroy_dropped_tables()));
                due.set(self.sim.now() + self.sim.now().since(started) / 4);
            }
            invariants::compare(views)
        });
        if self.plan.has(Feature::Comparison) {
            assert_eq!(self.differences(), [], "the comparison reports equal replicas as different");
        }
        self.run_until_ok(LIMIT, |_| self.check_memory());
        tracing::info!(time = ?self.sim.now(), "all work has ended");
    }

    /// A request that never ends, or a charge that is never freed, would keep one of these above zero.
    fn check_memory(&self) -> Result<(), String> {
        let gauges = ["net_inbound_bytes", "service_read_ahead_bytes", "service_answer_bytes"];
        gauges.into_iter().try_for_each(|gauge| match self.labelled_metric(&format!("basalt_{gauge}")) {
            0 => Ok(()),
            bytes => Err(format!("{gauge} stays at {bytes}")),
        })
    }

    /// PD needs the region's size, whose scan waits until the earlier scans have paid the GC rate limit.
    fn wait_for_merge_of_empty_region(&self) {
        self.run_until_ok(LIMIT, |_| Ok(()));
        let slowest =
            self.nodes.iter().map(|node| node.config.shard.gc.bytes_per_second).filter(|rate| *rate > 0).min();
        let debt = Duration::from_secs(slowest.map_or(0, |rate| self.shard_metric("measured_bytes_total") / rate));
        let is_empty =
            |region: &Region| [&region.start_key, &region.end_key].into_iter().eq(&EMPTY_REGIONS.map(memcomparable));
        self.run_until_ok(LIMIT + debt, |views| match views.iter().flat_map(NodeView::regions).find(is_empty) {
            Some(region) => Err(format!("the empty region {} is not merged", region.id)),
            None => Ok(()),
        });
    }

    fn check_regions(&self, views: &[NodeView]) -> Result<(), String> {
        let has_versions = self.plan.has(Feature::ApiV2) || !self.plan.has(Feature::Raw);
        for Region { id, start_key, is_in_flashback, .. } in views.iter().flat_map(NodeView::regions) {
            let is_key =
                start_key.is_empty() || decode_memcomparable(&start_key).is_ok_and(|(_, len)| len == start_key.len());
            assert!(is_key || !has_versions, "region {id} starts inside a key, at {start_key:?}");
            if is_in_flashback {
                return Err(format!("region {id} is in a flashback"));
            }
        }
        Ok(())
    }

    fn check_operators(&self) -> Result<(), String> {
        match self.call_pd("GET", "/pd/api/v1/operators".into(), String::new()).trim() {
            "[]" => Ok(()),
            operators => Err(format!("PD's operators do not end: {operators}")),
        }
    }
}

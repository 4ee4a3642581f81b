//! Faults that last, on a cluster that has no other work. They must cost few messages, and waste few snapshots.

use std::time::Duration;

use super::progress::LIMIT;
use crate::sim::{Cluster, Fault, Feature};

impl Cluster {
    /// Returns whether the run bounds its idle messages. Some features wake regions for as long as they are on.
    pub(super) fn checks_idle_cost(&self) -> bool {
        use Feature::{Comparison, Hibernation, LogBackup, MessageFaults, NodeGc, Rules};
        let is_restless =
            [Comparison, LogBackup, MessageFaults, NodeGc, Rules].into_iter().any(|own| self.plan.has(own));
        self.plan.has(Hibernation) && !is_restless
    }

    /// Injects a fault again, now that no request helps the cluster to notice its end.
    pub(super) fn repeat_while_idle(&mut self, fault: Fault) {
        let index = self.draw_node();
        tracing::info!(time = ?self.sim.now(), ?fault, index, "an idle round starts");
        self.inject(fault, index);
        self.heal();
        // PD takes a node that is still starting for healthy until its heartbeat is overdue.
        self.run_until_ok(LIMIT, |_| Ok(()));
        self.assert_healthy_verdict();
        if self.checks_idle_cost() {
            self.wait_until_quiet(LIMIT);
        }
    }

    pub(super) fn run_lasting_faults(&mut self) {
        // Under API V2, change feeds would see the deletes that keep the regions written to.
        let may_write = self.plan.has(Feature::Raw) && !self.plan.has(Feature::ApiV2);
        let may_corrupt = self.plan.has(Feature::SstCorruption) && !self.is_log_corrupted.get();
        // Lost messages can make the quorum need a waiting peer.
        if may_write && may_corrupt && !self.plan.has(Feature::MessageFaults) && self.has_three_voters_everywhere() {
            base::rare::reached("repair behind a disk backlog");
            let node = self.draw_node();
            // The snapshots of deposed leaders would count as wasted by the next repair.
            self.run_until_ok(LIMIT, |_| match self.labelled_metric("tikv_raftstore_snapshot_traffic_total") {
                0 => Ok(()),
                count => Err(format!("{count} regions still receive a snapshot")),
            });
            self.corrupt_behind_backlog(node, Duration::from_secs(30));
            self.wait_until_work_ends();
        }
        if self.checks_idle_cost() {
            self.wait_until_quiet(LIMIT);
            let (first, second) = (self.draw_node(), self.draw_node());
            if first != second && self.has_three_voters_everywhere() {
                base::rare::reached("idle cluster with a cut link");
                self.cut_link_while_idle(first, second, LIMIT);
            }
        }
    }
}

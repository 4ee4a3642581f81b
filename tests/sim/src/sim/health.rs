//! Checks PD's health verdict against the faults that the cluster really has.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pd::health::Finding;

use super::{Cluster, Fault};

/// PD calls a store silent after 20 s, and a store reports a cut link after 25 s. A new PD leader starts over.
const DETECTION_LIMIT: Duration = Duration::from_secs(90);
/// Includes the time in which replicas catch up.
const RECOVERY_LIMIT: Duration = Duration::from_secs(400);

/// A fault that lasts until the verdict shows it.
#[derive(Clone, Copy, Debug)]
pub enum LastingFault {
    /// One node is dead.
    DeadNode,
    /// No node reaches PD or another node.
    NoQuorum,
    /// The nodes reach PD, but not each other.
    CutLinks,
}

impl LastingFault {
    /// All of them.
    pub const ALL: [LastingFault; 3] = [Self::DeadNode, Self::NoQuorum, Self::CutLinks];
}

impl Cluster {
    /// Starts an idle cluster, and checks the verdict before, during and after `fault`.
    ///
    /// # Panics
    /// If the verdict is wrong.
    pub fn judge_idle_cluster(mut self, fault: LastingFault) {
        self.start_hibernating();
        self.assert_healthy_verdict();
        self.assert_verdict_shows(fault);
    }

    /// Injects `fault` into a hibernating cluster.
    ///
    /// # Panics
    /// If the cluster does not become healthy and quiet again, or is called healthy and takes no write.
    pub fn judge_after(mut self, fault: Fault) {
        let (client, index) = (self.start_hibernating(), self.draw_node());
        self.inject(fault, index);
        self.heal();
        self.wait_until_quiet(RECOVERY_LIMIT);
        self.assert_healthy_verdict();
        self.must_put(&client, "healthy", Duration::from_secs(5));
    }

    /// After a fault has ended, no store may count as unreachable for long.
    pub(super) fn assert_no_false_outage(&self) {
        let is_outage = |found: &Finding| ["store-down", "store-cut-off"].contains(&found.kind.as_str());
        self.wait_for_verdict("reachable stores", DETECTION_LIMIT, |problems| !problems.iter().any(is_outage));
    }

    /// Workloads may leave problems of their own, such as a stuck safe point.
    pub(super) fn assert_healthy_verdict(&self) {
        let is_fault =
            |found: &Finding| ["store-", "regions-", "range-"].iter().any(|area| found.kind.starts_with(area));
        self.wait_for_verdict("healthy stores and regions", RECOVERY_LIMIT, |problems| !problems.iter().any(is_fault));
    }

    /// Injects `fault` until the verdict names it, and exactly the stores that are down.
    pub(super) fn assert_verdict_shows(&mut self, fault: LastingFault) {
        let stores: Vec<u64> = self.nodes.iter().map(|node| node.serving_store.load(Ordering::Relaxed)).collect();
        let (down, kind) = match fault {
            LastingFault::DeadNode => {
                let index = self.draw_node();
                self.kill(index);
                (BTreeSet::from([stores[index]]), "store-down")
            }
            LastingFault::NoQuorum => {
                self.nodes.iter().for_each(|node| self.sim.isolate(node.sim));
                (stores.into_iter().collect(), "regions-unavailable")
            }
            LastingFault::CutLinks => {
                for (index, node) in self.nodes.iter().enumerate() {
                    self.nodes[..index].iter().for_each(|other| self.sim.partition(node.sim, other.sim));
                }
                (BTreeSet::new(), "store-cut-off")
            }
        };
        self.wait_for_verdict(&format!("{fault:?}"), DETECTION_LIMIT, |problems| {
            let named = problems.iter().filter(|found| found.kind == "store-down").flat_map(|found| &found.ids);
            named.copied().collect::<BTreeSet<u64>>() == down && problems.iter().any(|found| found.kind == kind)
        });
        self.sim.heal_all();
        self.restart_stopped_nodes();
        self.assert_healthy_verdict();
    }

    fn wait_for_verdict(&self, truth: &str, limit: Duration, is_right: impl Fn(&[Finding]) -> bool) {
        let deadline = self.sim.now() + limit;
        loop {
            let problems = self.health_problems();
            if problems.as_deref().is_some_and(&is_right) {
                return;
            }
            assert!(self.sim.now() < deadline, "seed {}: the verdict does not show {truth}: {problems:?}", self.seed);
            self.run_for(Duration::from_secs(1));
        }
    }

    /// Returns `None` while PD has no verdict.
    pub(super) fn health_problems(&self) -> Option<Vec<Finding>> {
        let state = self.call_pd("GET", "/console/data/state".into(), String::new());
        let state: serde_json::Value = serde_json::from_str(&state).ok()?;
        let findings: Vec<Finding> = serde_json::from_value(state["findings"].clone()).ok()?;
        let is_complete = findings.iter().all(|found| found.kind != "unchecked");
        is_complete.then(|| findings.into_iter().filter(|found| found.is_problem).collect())
    }
}

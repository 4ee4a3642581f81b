//! A node returns with a peer of a region that has moved to other nodes and was merged away there.

use std::time::Duration;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::operators;

const SPLIT_KEY: &[u8] = b"b";

impl Cluster {
    /// No peer that the returning one knows has seen the merge. With `is_needed`, the node must take a replica of the
    /// merged region, whose snapshot the stale peer blocks. Needs four nodes.
    ///
    /// # Panics
    /// If the stale peer stays, or is destroyed while the merged region is down.
    pub fn return_after_move_and_merge(mut self, is_needed: bool) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.config.labels = vec![("node".into(), index.to_string())];
            (node.config.shard.merges, node.config.shard.leader_missing_timeout) = (true, Duration::from_secs(10));
        }
        let client = self.start_scenario();
        self.place_replicas(&["voter"; 4]);
        self.split_at(SPLIT_KEY, RECOVERY_LIMIT);
        self.place_replicas(&["", "voter", "voter", "voter"]);
        self.run_for(SETTLE);
        let (source, target) = (self.region_of(SPLIT_KEY).id, self.region_of(b"").id);
        assert!(self.views()[3].regions().iter().any(|region| region.id == source));
        self.sim.kill(self.nodes[3].sim);
        self.set_roles(&["voter"]);
        self.run_for(RECOVERY_LIMIT);
        assert!(self.views()[1..].iter().all(|view| view.regions().is_empty()), "seed {}: not moved", self.seed);
        let is_merged = self.submit_until(RECOVERY_LIMIT, &operators::merge(source, target), |pause| {
            self.run_for(pause);
            self.region_of(SPLIT_KEY).id == target
        });
        assert!(is_merged, "seed {}: not merged", self.seed);

        self.sim.kill(self.nodes[0].sim);
        self.restart_node(3);
        self.run_for(RECOVERY_LIMIT);
        assert_eq!(self.views()[2].regions().len(), 2, "seed {}: a last copy was destroyed", self.seed);
        self.sim.kill(self.nodes[3].sim);
        [0, 3].into_iter().for_each(|node| self.restart_node(node));
        self.run_for(SETTLE);
        if is_needed {
            self.place_replicas(&["voter", "", "", "voter"]);
        }
        self.run_until_ok(RECOVERY_LIMIT, |views| {
            let is_gone = views[3].regions().iter().all(|region| region.id != source);
            is_gone.then_some(()).ok_or_else(|| "the stale peer stays".to_owned())
        });
        self.must_put(&client, "last", RECOVERY_LIMIT);
    }
}

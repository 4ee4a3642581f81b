//! Raft logs outside the data directory: each start may name another place for them, and may move them there.

use std::path::PathBuf;

use base::Prng;
use server::LogDirConfig;

use super::{Cluster, Feature};

/// The simulated nodes take the last for a directory on the data's own device.
const PLACES: [Option<&str>; 4] = [None, Some("/logs"), Some("/other/logs"), Some("/node/raft-engine")];

impl Cluster {
    /// Returns a PRNG for this moment, so that the feature does not change the run's other random choices.
    fn log_disk_prng(&self, index: usize) -> Option<Prng> {
        let seed = [0x106D, index as u64, self.sim.steps()].into_iter().fold(self.seed, base::hash::fold);
        self.plan.has(Feature::LogDisk).then(|| Prng::new(seed))
    }

    /// Draws settings with which the next start must succeed.
    pub(super) fn draw_log_dir(&self, index: usize) -> LogDirConfig {
        let Some(mut prng) = self.log_disk_prng(index) else { return LogDirConfig::default() };
        let (drawn, may_move) = (PLACES[prng.below(PLACES.len() as u64) as usize].map(PathBuf::from), prng.one_in(2));
        // Without a move, the key may only be removed, or set on a node whose logs are in its data directory.
        let recorded = self.log_dir(index).filter(|_| !may_move);
        LogDirConfig { path: drawn.map(|drawn| recorded.unwrap_or(drawn)), may_move }
    }

    /// Returns how many more writes an interrupted start gets, so that crashes reach all steps of a move.
    pub(super) fn draw_move_writes(&self, index: usize) -> u64 {
        self.log_disk_prng(index).map_or(0, |mut prng| prng.below(4) * prng.below(12))
    }

    /// Returns the log directory of a node, unless its logs are in the data directory.
    pub(super) fn log_dir(&self, index: usize) -> Option<PathBuf> {
        Some(self.ident(index)?.log_dir()?.to_owned())
    }

    /// Kills a new node after a few writes, while it sets up its log directory.
    pub(super) fn interrupt_set_up(&mut self, index: usize) {
        let Some(mut prng) = self.log_disk_prng(index) else { return };
        let node = self.nodes[index].sim;
        for _ in 0..prng.below(3) {
            self.start_node(index);
            let disk = self.sim.disk(node);
            let writes = disk.counters().writes_total + prng.range(1, 10);
            self.sim.run_until(std::time::Duration::from_secs(5), || disk.counters().writes_total >= writes);
            assert!(self.sim.running(node), "seed {}: a node does not start after an interrupted set-up", self.seed);
            self.kill(index);
        }
    }
}

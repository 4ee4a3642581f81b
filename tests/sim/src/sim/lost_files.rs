//! Starts nodes on data directories that are incomplete: because a part is lost, or because a start was interrupted.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base::ShardId;
use server::{NodeIdent, shard_dir};

use super::cluster::{Cluster, RECOVERY_LIMIT};

impl Cluster {
    /// Returns the contents of a node's `node.json`.
    pub(super) fn ident(&self, index: usize) -> Option<NodeIdent> {
        let node = &self.nodes[index];
        let text = self.sim.disk(node.sim).bytes(node.config.data_dir.join("node.json"))?;
        Some(NodeIdent::parse(&text).expect("the file is replaced atomically"))
    }

    /// If the node refuses to start, the administrator puts the part back. Otherwise nobody notices the loss, and the
    /// checks of the run judge the consequences.
    pub(super) fn lose_files(&mut self, index: usize) {
        let (node, engines) = (self.nodes[index].sim, self.nodes[index].engines.clone());
        self.sim.kill(node);
        engines.kill();
        let Some(ident) = self.ident(index).filter(|ident| ident.shards > 0) else { return self.restart_node(index) };
        let shard = ShardId(self.prng.below(ident.shards.into()) as u32);
        let (disk, data_dir) = (self.sim.disk(node), &self.nodes[index].config.data_dir);
        let dir = shard_dir(data_dir, shard);
        let detached = match (self.prng.below(6), ident.log_dir()) {
            (3 | 4, Some(log_dir)) => {
                base::rare::reached("start without the log disk");
                vec![disk.detach(log_dir)]
            }
            (0, _) => vec![disk.detach(&data_dir.join("node.json"))],
            (1, _) => vec![disk.detach(&ident.shard_log_dir(data_dir, shard))],
            (2, _) => vec![engines.detach(shard)],
            _ => vec![disk.detach(&dir), engines.detach(shard)],
        };
        engines.set_detached_files(true);
        self.restart_node(index);
        let serves = || self.nodes[index].serving_store.load(Ordering::Relaxed) != 0;
        self.sim.run_until(RECOVERY_LIMIT, || serves() || !self.sim.running(node));
        engines.set_detached_files(false);
        if !self.sim.running(node) {
            base::rare::reached("start refused for lost files");
            self.sim.kill(node);
            detached.into_iter().for_each(|put_back| put_back());
            self.restart_node(index);
        }
    }

    /// Each start draws its number of cores again. None may be refused.
    pub(super) fn interrupt_starts(&mut self, index: usize) {
        let node = self.nodes[index].sim;
        for _ in 0..self.prng.range(2, 6) {
            self.kill(index);
            self.restart_node(index);
            let disk = self.sim.disk(node);
            let writes = disk.counters().writes_total + self.prng.range(1, 8) + self.draw_move_writes(index);
            self.sim.run_until(Duration::from_secs(1), || disk.counters().writes_total >= writes);
            assert!(self.sim.running(node), "seed {}: a node does not start after an interrupted start", self.seed);
        }
    }
}

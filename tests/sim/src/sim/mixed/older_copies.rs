//! A node or a PD member returns with older copies of its files, as from a volume snapshot: first an engine, then its whole disk.
//!
//! No start can tell a whole disk that is older. So the other replicas first get all that the node had acknowledged, and
//! the checks of the run then require that the node gets it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{ShardId, StoreId};
use shard::stored_peers;

use crate::sim::Cluster;
use crate::sim::cluster::RECOVERY_LIMIT;

/// How long the cluster gets to become fit for a loss, before the run goes without it.
const PATIENCE: Duration = Duration::from_secs(20);

impl Cluster {
    pub(super) fn run_older_copies(&mut self) {
        if self.is_fit_for_loss() {
            self.return_with_older_engine();
        }
        if self.is_fit_for_loss() {
            let index = self.draw_node();
            self.return_with_older_disk(index);
        }
        self.return_pd_member_with_older_disk();
    }

    /// A group of three can do without one member, so the others have all that it had acknowledged a moment later.
    fn return_pd_member_with_older_disk(&mut self) {
        let machines = Vec::from_iter(self.pd_members().into_iter().map(|index| self.pd[index].sim));
        if machines.len() < 3 || !machines.iter().all(|machine| self.sim.running(*machine)) {
            return;
        }
        let machine = machines[self.prng.below(machines.len() as u64) as usize];
        let put_back = self.sim.disk(machine).copy();
        self.wait_ms(200, 5000);
        self.sim.kill(machine);
        self.wait_ms(2000, 3000);
        put_back();
        self.start_pd();
        self.wait_ms(3000, 5000);
    }

    fn is_fit_for_loss(&self) -> bool {
        let is_fit = || self.corrupt_nodes().is_empty() && self.has_three_voters_everywhere();
        !self.is_log_corrupted.get() && self.holds_soon(is_fit)
    }

    fn holds_soon(&self, condition: impl Fn() -> bool) -> bool {
        let deadline = self.sim.now() + PATIENCE;
        while !condition() {
            if self.sim.now() >= deadline {
                return false;
            }
            self.run_for(Duration::from_millis(200));
        }
        true
    }

    /// Waits a while, and draws a node and one of its shards. It prefers one that a region has just migrated to, since no
    /// log can redo that.
    fn draw_changed_shard(&mut self) -> (usize, ShardId) {
        let before = self.migrated_peers();
        for _ in 0..self.prng.range(5, 80) {
            self.run_for(Duration::from_millis(100));
            if let Some((index, shard, ..)) = self.migrated_peers().difference(&before).next() {
                self.wait_ms(100, 1000);
                return (*index, *shard);
            }
        }
        let index = self.draw_node();
        (index, ShardId(self.prng.below(self.nodes[index].engines.current().len().max(1) as u64) as u32))
    }

    /// Returns the node, shard, region and migration number of each peer that has migrated.
    fn migrated_peers(&self) -> BTreeSet<(usize, ShardId, u64, u64)> {
        let mut migrated = BTreeSet::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let store = StoreId(node.serving_store.load(Ordering::Relaxed));
            for (shard, engine) in (0..).map(ShardId).zip(node.engines.current()) {
                let peers = stored_peers(&engine, store).unwrap_or_default();
                let peers = peers.iter().filter(|peer| peer.migration_number > 0);
                migrated.extend(peers.map(|peer| (index, shard, peer.region.id, peer.migration_number)));
            }
        }
        migrated
    }

    /// If the node refuses the copy, or finds its log corrupt beside it, the administrator puts the engine back.
    fn return_with_older_engine(&mut self) {
        let mut copies = Vec::from_iter(self.nodes.iter().map(|node| node.engines.copy(false)));
        let (index, shard) = self.draw_changed_shard();
        let (node, engines) = (self.nodes[index].sim, self.nodes[index].engines.clone());
        if self.prng.one_in(2) {
            self.sim.stop(node);
            self.sim.run_until(RECOVERY_LIMIT, || !self.sim.running(node));
        }
        self.cut_power(index);
        let mut mixed = engines.copy(false);
        mixed.extend(copies[index].remove_entry(&shard).filter(|_| mixed.contains_key(&shard)));
        let current = engines.replace(mixed).remove_entry(&shard);
        engines.set_detached_files(true);
        self.restart_node(index);
        let serves = || self.nodes[index].serving_store.load(Ordering::Relaxed) != 0;
        self.sim.run_until(RECOVERY_LIMIT, || serves() || !self.sim.running(node));
        let is_stuck = serves() && {
            self.sim.run_for(Duration::from_secs(2));
            self.health_problems().unwrap_or_default().iter().any(|found| found.kind == "store-log-corrupt")
        };
        if is_stuck || !self.sim.running(node) {
            base::rare::reached("older engine refused");
            self.cut_power(index);
            // The other shards have gone on meanwhile.
            let mut all = engines.copy(false);
            all.extend(current);
            engines.replace(all);
            self.restart_node(index);
        } else if self.ident(index).is_some_and(|ident| ident.lost_entries) {
            self.is_log_corrupted.set(true);
            self.excuse_peers_of(index);
        }
        engines.set_detached_files(false);
    }

    fn return_with_older_disk(&mut self, index: usize) {
        let node = &self.nodes[index];
        let (put_back, engines) = (self.sim.disk(node.sim).copy(), node.engines.copy(true));
        self.wait_ms(200, 5000);
        let is_replicated = self.has_three_voters_everywhere();
        self.cut_power(index);
        self.wait_ms(500, 1000);
        if is_replicated && self.others_catch_up() && self.others_have_quorums(index) {
            base::rare::reached("older copy of a whole node");
            self.is_log_corrupted.set(true);
            self.nodes[index].config.shard.raft.panic_on_log_loss = false;
            put_back();
            self.nodes[index].engines.replace(engines);
        }
        self.restart_node(index);
        if self.prng.one_in(2) {
            self.wait_ms(0, 2000);
            self.kill(index);
            self.restart_node(index);
        }
        self.wait_ms(0, 3000);
    }

    fn cut_power(&self, index: usize) {
        self.sim.kill(self.nodes[index].sim);
        self.nodes[index].engines.kill();
    }

    /// Returns whether all replicas on running nodes reach what any of them has applied by now.
    fn others_catch_up(&self) -> bool {
        let mut due = BTreeMap::new();
        for ((region, _), applied) in self.applied_indexes() {
            due.entry(region).and_modify(|due| *due = applied.max(*due)).or_insert(applied);
        }
        self.holds_soon(|| {
            let (views, applied) = (self.views(), self.applied_indexes());
            views.iter().flat_map(|view| view.regions()).all(|region| {
                let stores = region.peers.iter().map(|peer| peer.store_id);
                let mut running = stores.filter(|store| views.iter().any(|view| view.store.0 == *store));
                running.all(|store| applied.get(&(region.id, store)) >= due.get(&region.id))
            })
        })
    }

    /// Returns whether each region on the running nodes can elect a leader without node `index`. One that needs it, and is
    /// changing its voters, would wait for an administrator.
    fn others_have_quorums(&self, index: usize) -> bool {
        let store = self.nodes[index].serving_store.load(Ordering::Relaxed);
        self.views().iter().flat_map(|view| view.regions()).all(|region| server::has_quorum_without(&region, store))
    }

    /// Returns the applied index of each replica on the running nodes, by region and store.
    fn applied_indexes(&self) -> BTreeMap<(u64, u64), u64> {
        let mut applied = BTreeMap::new();
        for view in self.views() {
            let peers = view.engines.iter().flat_map(|engine| stored_peers(engine, view.store).unwrap_or_default());
            applied.extend(peers.map(|peer| ((peer.region.id, view.store.0), peer.applied_index)));
        }
        applied
    }
}

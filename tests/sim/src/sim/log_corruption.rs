//! A block of a node's log is damaged while the node is down, after a stop or a crash, and what an operator does about it.
//!
//! The node must notice: its shard neither votes nor serves. The operator accepts the damage, which makes the shard take
//! records again, and has the placement driver remove the damaged replicas, in whose place it makes new ones.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::StoreId;
use proto::metapb::{Peer, PeerRole, Region};
use server::check_node_logs;

use super::cluster::{RECOVERY_LIMIT, World};
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use super::workload::Hush;
use crate::client::Client;

/// The unit of the log's blocks, in bytes, and how each block begins.
const UNIT: usize = 4096;
const MAGIC: &[u8] = b"BRLG";
/// A region's peers on the damaged node: its id and theirs.
type Damaged = Vec<(u64, u64)>;

/// A block of a log on disk, as docs/formats.md describes it.
struct Block {
    path: PathBuf,
    /// Where it begins in its file, and its length without the zeros behind it, up to the end of its first unit.
    start: u64,
    len: u64,
    shard: u32,
    sequence: u64,
    /// Up to this sequence everything was durable when this block was written.
    durable: u64,
}

impl Block {
    fn new(path: &Path, number: usize, unit: &[u8]) -> Block {
        let number_at = |at: usize| u64::from_le_bytes(*unit[at..].first_chunk().expect("a whole unit"));
        Block {
            path: path.to_owned(),
            start: (number * UNIT) as u64,
            len: (96 + (number_at(12) & u64::from(u32::MAX))).min(UNIT as u64),
            shard: number_at(16) as u32,
            sequence: number_at(48),
            durable: number_at(56),
        }
    }
}

impl World {
    /// Once in a run, and only while three voters of every region are there: with fewer, another fault may leave it without a quorum
    /// for good, or what was acknowledged is nowhere else.
    pub(super) fn damage_block(&mut self, at: usize) {
        // Or a member might be removed just then, and of two that are left one be damaged: perhaps as it was ordered minutes ago.
        self.hush.set(Hush::Orders);
        let taken_back = operators::take_back();
        self.sim.spawn_on(self.client, async { drop(executor::timeout(Duration::from_secs(1), taken_back).await) });
        self.pass(1000, 3000);
        if self.disks_are_damaged.get() || !self.has_three_voters_everywhere() {
            self.hush.set(Hush::Nothing);
            self.kill(at);
            self.pass(0, 2000);
            self.restart_node(at);
            return;
        }
        let (node, store) = (self.nodes[at].sim, self.nodes[at].serves.load(Ordering::Relaxed));
        let is_crash = self.seed % 2 == 1;
        if is_crash {
            self.kill(at);
        } else {
            // Stopped in peace, the log is sealed: what is damaged then never looks like a torn tail.
            self.sim.stop(node);
            let stopped = self.sim.run_until(Duration::from_secs(60), || !self.sim.running(node));
            assert!(stopped, "seed {}: the node does not stop when it is asked to", self.seed);
            self.nodes[at].twins.kill();
        }
        self.disks_are_damaged.set(true);
        let blocks = self.blocks_of_logs(at, is_crash);
        for _ in 0..self.prng.range(2, 10) {
            self.damage_one(at, &blocks);
        }
        self.unreplayed = Some(StoreId(store));
        self.restart_node(at);
        self.pass(100, 4000);
        self.kill(at);
        let damaged = self.accept_damage(at);
        self.unreplayed = None;
        self.damaged += damaged.len() as u64;
        self.closed.clone_from(&damaged);
        self.restart_node(at);
        if !damaged.is_empty() {
            let replacing = replace(store, damaged);
            self.sim.spawn_on(self.client, replacing);
        }
        self.pass(100, 4000);
        self.hush.set(Hush::Nothing);
    }

    fn has_three_voters_everywhere(&self) -> bool {
        let views = self.views();
        let is_voter = |peer: &&Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::DemotingVoter);
        // One that a split has named is not there before its store has split, too, or has a snapshot of it.
        let is_there = |region: u64, peer: &Peer| {
            views.iter().any(|view| view.store.0 == peer.store_id && view.regions().iter().any(|own| own.id == region))
        };
        let has_three = |region: &Region| {
            let voters = region.peers.iter().filter(is_voter);
            voters.filter(|peer| is_there(region.id, peer)).count() >= 3
        };
        let mut regions = views.iter().flat_map(|view| view.regions()).peekable();
        views.len() == self.nodes.len() && regions.peek().is_some() && regions.all(|region| has_three(&region))
    }

    /// The blocks that may be damaged: those that somebody can miss. After a crash no restart must take them for a write that was cut
    /// off; after a stop the seal at the end stays, since without that and the block before it a log is whole, only shorter.
    fn blocks_of_logs(&self, at: usize, is_crash: bool) -> Vec<Block> {
        let disk = self.sim.disk(self.nodes[at].sim);
        let mut blocks: Vec<Block> = Vec::new();
        for (path, _) in disk.files() {
            let bytes = disk.durable_bytes(&path).unwrap_or_default();
            let units = bytes.chunks(UNIT).enumerate().filter(|(_, unit)| unit.starts_with(MAGIC));
            blocks.extend(units.map(|(number, unit)| Block::new(&path, number, unit)));
        }
        let shards: BTreeSet<u32> = blocks.iter().map(|block| block.shard).collect();
        let sealed = |shard| {
            let own = blocks.iter().filter(|block| block.shard == shard);
            own.map(|block| block.sequence).max().map_or(0, |seal| seal - 1)
        };
        let missed = |shard| if is_crash { known_durable(&blocks, shard) } else { sealed(shard) };
        let missed: BTreeMap<u32, u64> = shards.into_iter().map(|shard| (shard, missed(shard))).collect();
        blocks.retain(|block| block.sequence <= missed[&block.shard]);
        blocks
    }

    /// Turns some bits of one of `blocks`.
    fn damage_one(&mut self, at: usize, blocks: &[Block]) {
        // What was written last is needed most often.
        let newest = blocks.iter().max_by_key(|block| block.sequence).map(|block| &block.path);
        let newest = newest.filter(|_| self.prng.one_in(2));
        let some: Vec<&Block> =
            blocks.iter().filter(|block| newest.is_none_or(|newest| block.path == *newest)).collect();
        if some.is_empty() {
            return;
        }
        let Block { path, start, len, .. } = some[self.prng.below(some.len() as u64) as usize];
        let offset = start + self.prng.below(len - 8);
        let noise = self.prng.next_u64().to_le_bytes();
        self.sim.disk(self.nodes[at].sim).corrupt(path, offset, &noise);
    }

    /// What `basalt ctl damage --accept` does; answers with the peers that must be replaced.
    fn accept_damage(&self, at: usize) -> Damaged {
        let node = &self.nodes[at];
        node.twins.kill();
        let known = self.ask(RECOVERY_LIMIT, async {
            let client = Client::new(PD_ENDPOINTS);
            loop {
                if let Ok(regions) = client.pd.regions().await {
                    return regions;
                }
                executor::sleep(Duration::from_millis(100)).await;
            }
        });
        let (folder, source, log) =
            (node.config.data_dir.clone(), Arc::new(node.twins.clone()), node.config.log.clone());
        let found: Rc<RefCell<Option<Damaged>>> = Rc::default();
        let reported = found.clone();
        self.sim.start(node.sim, 1, move |_| {
            let (folder, source, log, reported) = (folder.clone(), source.clone(), log.clone(), reported.clone());
            let known = known.clone();
            Box::pin(async move {
                let reports = match check_node_logs(&folder, source, &log, Some(&known)).await {
                    Ok(reports) => reports,
                    Err(error) => panic!("damage cannot be accepted: {error}"),
                };
                let regions = reports.iter().flat_map(|(_, report)| &report.regions);
                let closed = regions.filter(|region| !region.is_accepted);
                *reported.borrow_mut() = Some(closed.map(|region| (region.region.0, region.peer.0)).collect());
            })
        });
        let done = self.sim.run_until(Duration::from_secs(60), || found.borrow().is_some());
        assert!(done, "seed {}: the damage is not accepted within a minute", self.seed);
        self.sim.run_until(Duration::from_secs(5), || !self.sim.running(self.nodes[at].sim));
        self.sim.kill(self.nodes[at].sim);
        found.take().unwrap_or_default()
    }
}

/// Up to which sequence of a shard's log a crash leaves no doubt that it was durable: what the last block says that was surely
/// written as a whole, since a later one knows of it.
fn known_durable(blocks: &[Block], shard: u32) -> u64 {
    let own = || blocks.iter().filter(|block| block.shard == shard);
    let told = own().map(|block| block.durable).max().unwrap_or(0);
    let whole = own().filter(|block| block.sequence <= told).map(|block| (block.sequence, Reverse(block.durable)));
    whole.max().map_or(0, |(_, Reverse(durable))| durable)
}

/// Has each damaged peer removed, until none is a member.
async fn replace(store: u64, damaged: Damaged) {
    let client = Client::new(PD_ENDPOINTS);
    loop {
        executor::sleep(Duration::from_millis(500)).await;
        let Ok(regions) = client.pd.regions().await else { continue };
        let members = regions.iter().flat_map(|region| region.peers.iter().map(|peer| (region.id, peer.id)));
        let left: Vec<u64> = members.filter(|member| damaged.contains(member)).map(|(region, _)| region).collect();
        for region in &left {
            let order = format!(r#"{{"name":"remove-peer","region_id":{region},"store_id":{store}}}"#);
            // A refused or lost one is sent again.
            drop(executor::timeout(Duration::from_secs(2), operators::post(&order)).await);
        }
        if left.is_empty() && !regions.is_empty() {
            return;
        }
    }
}

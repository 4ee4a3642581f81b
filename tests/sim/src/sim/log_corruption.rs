//! Corrupts blocks of a stopped or crashed node's Raft log.
//!
//! The node must detect the corruption: the affected shard neither votes nor serves until other replicas have rebuilt
//! it. In half of the runs, and if the node does not start that, an administrator interferes: they accept the data loss,
//! and have PD remove the corrupt replicas. PD then creates new ones.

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

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use super::workload::Blocked;
use crate::client::Client;

/// The alignment of log blocks in bytes, and the magic number that starts each block.
const UNIT: usize = 4096;
const MAGIC: &[u8] = b"BRLG";
/// Region and peer ids of the replicas on the corrupt node.
type PeerList = Vec<(u64, u64)>;

/// A log block on disk. See docs/reference/formats.md.
struct Block {
    path: PathBuf,
    /// The block's offset in its file.
    start: u64,
    /// The block's length without padding, capped at one unit.
    len: u64,
    shard: u32,
    sequence: u64,
    /// The highest sequence number that was durable when this block was written.
    durable: u64,
}

impl Block {
    fn new(path: &Path, number: usize, unit: &[u8]) -> Block {
        let u64_at = |offset: usize| u64::from_le_bytes(*unit[offset..].first_chunk().expect("a whole unit"));
        Block {
            path: path.to_owned(),
            start: (number * UNIT) as u64,
            // The header has 96 bytes, and the payload's length is the `u32` at offset 12.
            len: (96 + (u64_at(12) & u64::from(u32::MAX))).min(UNIT as u64),
            shard: u64_at(16) as u32,
            sequence: u64_at(48),
            durable: u64_at(56),
        }
    }
}

impl Cluster {
    /// Corrupts a log at most once per run, and only while every region has three voters. With fewer, another fault
    /// could destroy the quorum permanently, or the log could hold the only copy of an acknowledged write.
    pub(super) fn corrupt_log(&mut self, index: usize) {
        // A pending operator, even one from minutes ago, could remove a peer and leave only two voters.
        self.blocked.set(Blocked::Operators);
        let cancellation = operators::cancel_all();
        self.sim.spawn_on(self.client, async { drop(executor::timeout(Duration::from_secs(1), cancellation).await) });
        self.wait_ms(1000, 3000);
        if self.is_log_corrupted.get() || !self.has_three_voters_everywhere() {
            self.blocked.set(Blocked::Nothing);
            self.kill(index);
            self.wait_ms(0, 2000);
            self.restart_node(index);
            return;
        }
        let (node, store) = (self.nodes[index].sim, self.nodes[index].serving_store.load(Ordering::Relaxed));
        let is_crash = self.seed % 2 == 1;
        if is_crash {
            self.kill(index);
        } else {
            // A graceful stop appends a seal (an empty block), which proves the earlier blocks durable. Recovery then
            // cannot mistake their corruption for a torn write.
            self.sim.stop(node);
            let stopped = self.sim.run_until(Duration::from_secs(60), || !self.sim.running(node));
            assert!(stopped, "seed {}: the node did not stop on request", self.seed);
            self.nodes[index].engines.kill();
        }
        self.is_log_corrupted.set(true);
        let blocks = self.corruptible_blocks(index, is_crash);
        for _ in 0..self.prng.range(2, 10) {
            self.corrupt_one_block(index, &blocks);
        }
        self.corrupt_store = Some(StoreId(store));
        self.restart_node(index);
        self.sim.run_until(RECOVERY_LIMIT, || self.nodes[index].serving_store.load(Ordering::Relaxed) != 0);
        if self.seed % 4 < 2 && self.ident(index).is_some_and(|ident| ident.lost_entries) {
            self.excuse_peers_of(index);
            self.corrupt_store = None;
            self.corrupt_replicas += self.closed_peers.len() as u64;
            self.wait_ms(100, 4000);
            return self.blocked.set(Blocked::Nothing);
        }
        self.wait_ms(100, 4000);
        self.kill(index);
        let corrupt_peers = self.accept_data_loss(index);
        self.corrupt_store = None;
        self.corrupt_replicas += corrupt_peers.len() as u64;
        self.closed_peers.clone_from(&corrupt_peers);
        self.restart_node(index);
        if !corrupt_peers.is_empty() {
            let replacing = remove_peers(store, corrupt_peers);
            self.sim.spawn_on(self.client, replacing);
        }
        self.wait_ms(100, 4000);
        self.blocked.set(Blocked::Nothing);
    }

    /// Lets the present peers of a node overlap others, as closed ones may.
    pub(super) fn excuse_peers_of(&mut self, index: usize) {
        let views = self.views().into_iter().filter(|view| view.belongs_to(&self.nodes[index]));
        self.closed_peers = views.flat_map(|view| view.peers().unwrap_or_default()).collect();
    }

    pub(super) fn has_three_voters_everywhere(&self) -> bool {
        let views = self.views();
        let is_voter = |peer: &&Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::DemotingVoter);
        // A peer that a split creates exists only once its store has applied the split or received a snapshot.
        let exists = |region: u64, peer: &Peer| {
            views
                .iter()
                .any(|view| view.store.0 == peer.store_id && view.regions().iter().any(|local| local.id == region))
        };
        let has_three = |region: &Region| {
            let voters = region.peers.iter().filter(is_voter);
            voters.filter(|peer| exists(region.id, peer)).count() >= 3
        };
        let mut regions = views.iter().flat_map(|view| view.regions()).peekable();
        views.len() == self.nodes.len() && regions.peek().is_some() && regions.all(|region| has_three(&region))
    }

    /// Returns the blocks whose corruption is detectable. After a crash, that excludes blocks that recovery could take
    /// for a torn write. After a stop, it excludes the seal: if both the seal and the block before it were corrupt, the
    /// log would look like an intact, shorter one.
    fn corruptible_blocks(&self, index: usize, is_crash: bool) -> Vec<Block> {
        let disk = self.sim.disk(self.nodes[index].sim);
        let mut blocks: Vec<Block> = Vec::new();
        // An interrupted move may have left another copy.
        let root = self.log_dir(index).unwrap_or_else(|| self.nodes[index].config.data_dir.clone());
        for (path, _) in disk.files().into_iter().filter(|(path, _)| path.ancestors().nth(3) == Some(root.as_path())) {
            let bytes = disk.durable_bytes(&path).unwrap_or_default();
            let units = bytes.chunks(UNIT).enumerate().filter(|(_, unit)| unit.starts_with(MAGIC));
            blocks.extend(units.map(|(number, unit)| Block::new(&path, number, unit)));
        }
        let shards: BTreeSet<u32> = blocks.iter().map(|block| block.shard).collect();
        let sealed = |shard| {
            let shard_blocks = blocks.iter().filter(|block| block.shard == shard);
            shard_blocks.map(|block| block.sequence).max().map_or(0, |seal| seal - 1)
        };
        let last_required = |shard| if is_crash { known_durable(&blocks, shard) } else { sealed(shard) };
        let last_required: BTreeMap<u32, u64> = shards.into_iter().map(|shard| (shard, last_required(shard))).collect();
        blocks.retain(|block| block.sequence <= last_required[&block.shard]);
        blocks
    }

    /// Overwrites eight bytes of one of `blocks` with noise.
    fn corrupt_one_block(&mut self, index: usize, blocks: &[Block]) {
        // Prefer the newest file, which recovery needs most often.
        let newest = blocks.iter().max_by_key(|block| block.sequence).map(|block| &block.path);
        let newest = newest.filter(|_| self.prng.one_in(2));
        let candidates: Vec<&Block> =
            blocks.iter().filter(|block| newest.is_none_or(|newest| block.path == *newest)).collect();
        if candidates.is_empty() {
            return;
        }
        let Block { path, start, len, .. } = candidates[self.prng.below(candidates.len() as u64) as usize];
        let offset = start + self.prng.below(len - 8);
        let noise = self.prng.next_u64().to_le_bytes();
        self.sim.disk(self.nodes[index].sim).corrupt(path, offset, &noise);
    }

    /// Does the work of `basalt ctl check-log --accept-data-loss`. Returns the peers that must be replaced.
    fn accept_data_loss(&self, index: usize) -> PeerList {
        let node = &self.nodes[index];
        node.engines.kill();
        let pd_regions = self.block_on(RECOVERY_LIMIT, async {
            let client = Client::new(PD_ENDPOINTS);
            loop {
                if let Ok(regions) = client.pd.regions().await {
                    return regions;
                }
                executor::sleep(Duration::from_millis(100)).await;
            }
        });
        let (dir, source, log) = (
            node.config.data_dir.clone(),
            Arc::new(node.engines.clone()),
            raftlog::LogConfig { encryption: node.keys.next(), ..node.config.log.clone() },
        );
        let found: Rc<RefCell<Option<PeerList>>> = Rc::default();
        let reported = found.clone();
        self.sim.start(node.sim, 1, move |_| {
            let (dir, source, log, reported) = (dir.clone(), source.clone(), log.clone(), reported.clone());
            let pd_regions = pd_regions.clone();
            Box::pin(async move {
                let reports = match check_node_logs(&dir, source, &log, Some(&pd_regions)).await {
                    Ok(reports) => reports,
                    Err(error) => panic!("failed to accept the data loss: {error}"),
                };
                let regions = reports.iter().flat_map(|(_, report)| &report.regions);
                let closed = regions.filter(|region| !region.is_accepted);
                *reported.borrow_mut() = Some(closed.map(|region| (region.region.0, region.peer.0)).collect());
            })
        });
        let done = self.sim.run_until(Duration::from_secs(60), || found.borrow().is_some());
        assert!(done, "seed {}: the log check did not finish within a minute", self.seed);
        self.sim.run_until(Duration::from_secs(5), || !self.sim.running(self.nodes[index].sim));
        self.sim.kill(self.nodes[index].sim);
        found.take().unwrap_or_default()
    }
}

/// Returns the highest sequence number in a shard's log that recovery can prove durable after a crash. It is the
/// `durable` field of the newest block that is itself known to be durable, and therefore completely written.
fn known_durable(blocks: &[Block], shard: u32) -> u64 {
    let shard_blocks = || blocks.iter().filter(|block| block.shard == shard);
    let max_durable = shard_blocks().map(|block| block.durable).max().unwrap_or(0);
    let complete = shard_blocks()
        .filter(|block| block.sequence <= max_durable)
        .map(|block| (block.sequence, Reverse(block.durable)));
    complete.max().map_or(0, |(_, Reverse(durable))| durable)
}

/// Submits remove-peer operators until no corrupt peer is left in its region.
async fn remove_peers(store: u64, corrupt_peers: PeerList) {
    let client = Client::new(PD_ENDPOINTS);
    loop {
        executor::sleep(Duration::from_millis(500)).await;
        let Ok(regions) = client.pd.regions().await else { continue };
        let peers = regions.iter().flat_map(|region| region.peers.iter().map(|peer| (region.id, peer.id)));
        let remaining: Vec<u64> = peers.filter(|peer| corrupt_peers.contains(peer)).map(|(region, _)| region).collect();
        for region in &remaining {
            let operator = format!(r#"{{"name":"remove-peer","region_id":{region},"store_id":{store}}}"#);
            // The next iteration retries a rejected or lost operator.
            drop(executor::timeout(Duration::from_secs(2), operators::post(&operator)).await);
        }
        if remaining.is_empty() && !regions.is_empty() {
            return;
        }
    }
}

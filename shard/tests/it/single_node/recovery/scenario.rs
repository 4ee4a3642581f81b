//! The random workload of one run. Each operation is applied to both the node and the model.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{PeerId, Prng, RegionId, ShardId};
use bytes::Bytes;
use executor::Class;
use futures_util::future::join_all;
use mvcc::{Cf, Modify};
use proto::raft_serverpb::KeyValue;
use proto::{metapb, raft_cmdpb};
use shard::MigrationTicket;
use shard::migration;
use shard::{ApplyingRecord, PeerRecord};
use shard::{RegionError, WriteResponse};

use super::crash_points::Steps;
use super::harness::{Backend, Plan, RunningNode, SHARDS, STORE, Shared, context};
use super::model::{Data, Region};

/// Starts the node, follows `plan`, and checks the node against the model before and after.
pub(crate) async fn run<S: Backend>(
    shared: Rc<Shared<S>>,
    steps: Arc<Steps>,
    plan: Plan,
    mut prng: Prng,
) -> Result<(), String> {
    let node = RunningNode::start_and_check(shared.clone(), steps, prng.next_u64()).await?;
    let mut workload = Workload { node, prng, writing: BTreeMap::new() };
    for _ in 0..plan.ops {
        workload.random_op().await?;
        workload.node.wait_until_serving().await?;
        workload.node.record_hard_states()?;
    }
    workload.node.check()?;
    if plan.close {
        for shard in workload.node.host.shards() {
            shard::close(&shard).await;
        }
        shared.record_event("close");
    }
    Ok(())
}

struct Workload<S: Backend> {
    node: RunningNode<S>,
    prng: Prng,
    /// The write tasks in progress, by region.
    writing: BTreeMap<u64, executor::Task<Result<(), String>>>,
}

impl<S: Backend> Workload<S> {
    /// Performs one random operation, often concurrently with writes to other regions.
    async fn random_op(&mut self) -> Result<(), String> {
        let roll = self.prng.below(100);
        if roll < 40 || self.prng.one_in(2) {
            self.start_writes();
        }
        match roll {
            _ if self.node.shared.model.borrow().regions.is_empty() => {
                let (start, end) = self.gap().ok_or("no region and no free range")?;
                self.create(start, end).await?;
            }
            0..40 => {}
            40..54 => self.split().await?,
            54..64 => self.destroy().await?,
            64..76 => self.fill_gap().await?,
            76..82 => self.replace().await?,
            82..91 => self.migrate().await?,
            91..94 => self.recreate_destroyed_peer().await?,
            94..98 => self.flush().await?,
            // Long enough for the log to be sealed.
            _ => executor::sleep(Duration::from_millis(30)).await,
        }
        for writing in std::mem::take(&mut self.writing).into_values() {
            writing.await?;
        }
        Ok(())
    }

    /// Picks a random region without writes in progress.
    fn idle_region(&mut self) -> Option<Region> {
        let model = self.node.shared.model.borrow();
        let idle: Vec<&Region> = model.regions.values().filter(|r| !self.writing.contains_key(&r.id())).collect();
        self.prng.pick(&idle).map(|region| (*region).clone())
    }

    /// Starts writing a few entries to each of one to three regions, either concurrently or with pauses.
    fn start_writes(&mut self) {
        for _ in 0..self.prng.range(1, 4) {
            let Some(region) = self.idle_region() else { return };
            let mut states = vec![region.clone()];
            let mut batches = Vec::new();
            for _ in 0..self.prng.range(1, 6) {
                let changes: Vec<Modify> = (0..self.prng.range(1, 5)).map(|_| self.change(&region)).collect();
                states.push(states.last().expect("the initial state is present").with_changes(&changes));
                batches.push(changes);
            }
            let longest_pause = [0, 300, 3000][self.prng.below(3) as usize];
            let (shard, context, mut prng) = (self.node.shard(region.shard), context(&region.meta), self.prng.fork());
            let shared = self.node.shared.clone();
            let op_id = shared.model.borrow_mut().start_op(states.into_iter().map(|state| vec![state]).collect());
            let writing = async move {
                let acknowledge = |result: Result<WriteResponse, RegionError>| -> Result<(), String> {
                    result.map_err(|error| format!("write: {error}"))?;
                    shared.model.borrow_mut().advance(op_id);
                    shared.record_event("write");
                    Ok(())
                };
                if longest_pause == 0 {
                    let (shard, context, acknowledge) = (&shard, &context, &acknowledge);
                    let results = batches.into_iter().map(|changes| async move {
                        let result = shard.write(context, changes, true, None).await;
                        acknowledge(result)
                    });
                    return join_all(results).await.into_iter().collect();
                }
                for changes in batches {
                    executor::sleep(Duration::from_micros(prng.below(longest_pause))).await;
                    acknowledge(shard.write(&context, changes, true, None).await)?;
                }
                Ok(())
            };
            self.writing.insert(region.id(), executor::spawn_local(Class::Foreground, writing));
        }
    }

    fn start_op(&self, before: Vec<Region>, after: Vec<Region>) -> u64 {
        self.node.shared.model.borrow_mut().start_op(vec![before, after])
    }

    fn finish_op(&self, op_id: u64, event: &'static str) -> Result<(), String> {
        self.node.shared.model.borrow_mut().advance(op_id);
        self.node.shared.record_event(event);
        Ok(())
    }

    fn change(&mut self, region: &Region) -> Modify {
        let cf = Cf::DATA[self.prng.below(3) as usize];
        let key = Bytes::from(self.key_in(region));
        match self.prng.below(10) {
            0 => {
                let other = Bytes::from(self.key_in(region));
                let (start, end) = if key < other { (key, other) } else { (other, key) };
                Modify::DeleteRange { cf, start, end: [end.as_ref(), b"\0"].concat().into() }
            }
            1..3 => Modify::Delete { cf, key },
            _ => Modify::Put { cf, key, value: self.value() },
        }
    }

    fn value(&mut self) -> Bytes {
        let longest = if self.prng.one_in(8) { 3000 } else { 40 };
        let mut value = vec![0; self.prng.below(longest) as usize];
        self.prng.fill(&mut value);
        value.into()
    }

    fn key(&mut self) -> Vec<u8> {
        (0..2).map(|_| b'a' + self.prng.below(16) as u8).collect()
    }

    /// Returns a random key of the region, from the 256 two-letter keys if possible.
    fn key_in(&mut self, region: &Region) -> Vec<u8> {
        for _ in 0..200 {
            let key = self.key();
            if region.contains(&key) {
                return key;
            }
        }
        let mut key = region.meta.start_key.to_vec();
        key.push(0);
        if region.contains(&key) { key } else { region.meta.start_key.to_vec() }
    }

    fn new_peer(&self) -> metapb::Peer {
        let id = 1000 + self.node.shared.model.borrow_mut().next_id();
        metapb::Peer { id, store_id: STORE.0, ..Default::default() }
    }

    /// Splits a region into two or three.
    async fn split(&mut self) -> Result<(), String> {
        let Some(parent) = self.idle_region() else { return Ok(()) };
        let mut keys: Vec<Vec<u8>> = (0..self.prng.range(1, 3)).map(|_| self.key_in(&parent)).collect();
        keys.sort();
        keys.dedup();
        keys.retain(|key| *key > parent.meta.start_key);
        if keys.is_empty() {
            return Ok(());
        }
        let mut epoch = parent.meta.region_epoch.expect("the region has an epoch");
        epoch.version += keys.len() as u64;
        let mut rest = parent.clone();
        rest.meta.region_epoch = Some(epoch);
        let mut after = Vec::new();
        let mut requests = Vec::new();
        for key in keys {
            let id = self.node.shared.model.borrow_mut().next_id();
            let peer = self.new_peer();
            let key = Bytes::from(key);
            let mut child = Region { move_number: 0, ..rest.clone() };
            (child.meta.id, child.meta.peers) = (id, vec![peer]);
            child.meta.end_key = key.clone();
            child.data = rest.data_in(&child.meta.start_key, &key);
            rest.meta.start_key = key.clone();
            rest.data = rest.data_in(&key, &rest.meta.end_key);
            after.push(child);
            requests.push(raft_cmdpb::SplitRequest {
                split_key: key,
                new_region_id: id,
                new_peer_ids: vec![peer.id],
                ..Default::default()
            });
        }
        after.push(rest);
        let (shard, meta) = (self.node.shard(parent.shard), parent.meta.clone());
        let op_id = self.start_op(vec![parent], after);
        shard::admin::propose_split(&shard, &meta, requests).await.map_err(|error| format!("split: {error}"))?;
        self.finish_op(op_id, "split")
    }

    async fn destroy(&mut self) -> Result<(), String> {
        let Some(region) = self.idle_region() else { return Ok(()) };
        let shard = self.node.shard(region.shard);
        let (id, peer) = (RegionId(region.id()), PeerId(region.peer()));
        if self.prng.one_in(4) {
            let error = shard::lifecycle::destroy_peer(&shard, id, PeerId(peer.0 + 1)).await;
            let expected = RegionError::MismatchPeerId { region: id, request: PeerId(peer.0 + 1), actual: peer };
            if error != Err(expected) {
                return Err(format!("destroying the wrong peer of {id} returned: {error:?}"));
            }
        }
        let op_id = self.start_op(vec![region], vec![]);
        shard::lifecycle::destroy_peer(&shard, id, peer).await.map_err(|error| format!("destroy: {error}"))?;
        self.finish_op(op_id, "destroy")
    }

    /// Returns a random range that belongs to no region: a whole gap or part of one.
    fn gap(&mut self) -> Option<(Bytes, Bytes)> {
        let mut taken: Vec<(Bytes, Bytes)> = {
            let model = self.node.shared.model.borrow();
            model.regions.values().map(|r| (r.meta.start_key.clone(), r.meta.end_key.clone())).collect()
        };
        taken.sort();
        let mut gaps = Vec::new();
        let mut at = Some(Bytes::new());
        for (start, end) in taken {
            if let Some(from) = at.filter(|from| *from < start) {
                gaps.push((from, start));
            }
            at = (!end.is_empty()).then_some(end);
        }
        gaps.extend(at.map(|from| (from, Bytes::new())));
        if gaps.is_empty() {
            return None;
        }
        let (mut start, mut end) = gaps.swap_remove(self.prng.below(gaps.len() as u64) as usize);
        let (a, b) = (Bytes::from(self.key()), Bytes::from(self.key()));
        if self.prng.one_in(3) && base::keys::contains(&start, &end, &a) {
            start = a;
        }
        if self.prng.one_in(3) && base::keys::contains(&start, &end, &b) && b > start {
            end = b;
        }
        Some((start, end))
    }

    /// Creates a region in a gap, either with a new id or as a newer peer of a destroyed region.
    async fn fill_gap(&mut self) -> Result<(), String> {
        let Some((start, end)) = self.gap() else { return Ok(()) };
        if self.prng.one_in(4) {
            return self.create(start, end).await;
        }
        let tombstones: Vec<u64> = self.node.shared.model.borrow().tombstones().collect();
        let id = if tombstones.is_empty() || self.prng.one_in(2) {
            self.node.shared.model.borrow_mut().next_id()
        } else {
            tombstones[self.prng.below(tombstones.len() as u64) as usize]
        };
        let region = self.region(id, start, end);
        let index = self.prng.range(6, 40);
        let term = self.prng.range(6, 9);
        self.ingest(None, region, index, term, "ingest").await
    }

    fn region(&mut self, id: u64, start: Bytes, end: Bytes) -> Region {
        let meta = metapb::Region {
            id,
            start_key: start,
            end_key: end,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: self.prng.range(1, 9) }),
            peers: vec![self.new_peer()],
            ..Default::default()
        };
        let shard = self.prng.below(u64::from(SHARDS)) as u32;
        Region { meta, shard, move_number: 0, data: Data::default() }
    }

    async fn create(&mut self, start: Bytes, end: Bytes) -> Result<(), String> {
        let id = self.node.shared.model.borrow_mut().next_id();
        let region = self.region(id, start, end);
        let (shard, meta) = (self.node.shard(region.shard), region.meta.clone());
        let op_id = self.start_op(vec![], vec![region]);
        shard::lifecycle::create_peer(&shard, meta).await.map_err(|error| format!("create: {error}"))?;
        self.finish_op(op_id, "create")
    }

    /// Replaces a peer's data with a newer snapshot, possibly with a smaller range.
    async fn replace(&mut self) -> Result<(), String> {
        let Some(before) = self.idle_region() else { return Ok(()) };
        let shard = self.node.shard(before.shard);
        let descriptions = shard::status::describe(&shard, base::CoreId(0)).regions;
        let current = descriptions.iter().find(|r| r.id == before.id()).ok_or("the region is described")?;
        let (index, term) = (current.applied_index + self.prng.range(1, 10), current.term + self.prng.below(2));
        let mut after = before.clone();
        if self.prng.one_in(2) {
            let key = Bytes::from(self.key_in(&before));
            let epoch = after.meta.region_epoch.as_mut().expect("the region has an epoch");
            epoch.version += 1;
            if key > after.meta.start_key {
                after.meta.start_key = key;
            }
        }
        self.ingest(Some(before), after, index, term, "replace").await
    }

    /// Gives `after` random data and ingests it as a snapshot: as SSTs or, in half of the cases, inline.
    async fn ingest(
        &mut self,
        before: Option<Region>,
        mut after: Region,
        index: u64,
        term: u64,
        event: &'static str,
    ) -> Result<(), String> {
        after.move_number = before.as_ref().map_or(0, |before| before.move_number);
        after.data = Data::default();
        for _ in 0..self.prng.below(12) {
            let cf_index = self.prng.below(3) as usize;
            let (key, value) = (self.key_in(&after), self.value().to_vec());
            after.data[cf_index].insert(key, value);
        }
        let shard = self.node.shard(after.shard);
        // Derived by hashing, so that it does not shift the PRNG sequence of regression seeds.
        let is_small = base::hash::fold(after.id(), index).is_multiple_of(2);
        let mut files = Vec::new();
        let mut pairs = Vec::new();
        for (cf, data) in Cf::DATA.into_iter().zip(&after.data) {
            if is_small {
                pairs.extend(data.iter().map(|(key, value)| KeyValue {
                    key: [&[cf.index() as u8][..], &base::keys::data_key(key)].concat().into(),
                    value: Bytes::copy_from_slice(value),
                }));
                continue;
            }
            if data.is_empty() {
                files.push(String::new());
                continue;
            }
            let name = format!("{}.{}", self.node.shared.model.borrow_mut().next_id(), cf.name());
            let path = shard.ctx.snap_dir.join(&name);
            let entries: Vec<(Bytes, Bytes)> = data
                .iter()
                .map(|(key, value)| (base::keys::data_key(key).into(), Bytes::copy_from_slice(value)))
                .collect();
            let engine = shard.ctx.engine.clone();
            let built = executor::blocking(Class::Background, move || engine.build_sst(cf, &path, entries)).await;
            built.map_err(|error| format!("build SST: {error}"))?;
            files.push(name);
        }
        let peer_record = PeerRecord {
            region: Some(after.meta.clone()),
            peer_id: after.peer(),
            term,
            vote: if self.prng.one_in(2) { after.peer() } else { 0 },
            applied_index: index,
            applied_term: term,
            ..Default::default()
        };
        let record = ApplyingRecord { peer: Some(peer_record), files, pairs };
        let op_id = self.start_op(before.into_iter().collect(), vec![after]);
        shard::snapshot::install_snapshot(&shard, record).await.map_err(|error| format!("{event}: {error}"))?;
        let left = shard.ctx.engine.external_ssts(&shard.ctx.snap_dir).map_err(|error| error.to_string())?;
        if !left.is_empty() {
            return Err(format!("leftover snapshot SSTs: {left:?}"));
        }
        if is_small {
            self.node.shared.record_event("inline snapshot");
        }
        self.finish_op(op_id, event)
    }

    /// Migrates a region to the other shard.
    async fn migrate(&mut self) -> Result<(), String> {
        let Some(before) = self.idle_region() else { return Ok(()) };
        let mut after = before.clone();
        after.shard = (before.shard + 1) % SHARDS;
        after.move_number += 1;
        let ticket = MigrationTicket {
            region: RegionId(before.id()),
            source: ShardId(before.shard),
            target: ShardId(after.shard),
            migration_number: after.move_number,
        };
        let op_id = self.start_op(vec![before], vec![after]);
        migration::migrate(&self.node.host, &ticket, true).await.map_err(|error| format!("migrate: {error}"))?;
        self.finish_op(op_id, "migrate")
    }

    /// Checks that a destroyed peer cannot be created again.
    async fn recreate_destroyed_peer(&mut self) -> Result<(), String> {
        let Some((start, end)) = self.gap() else { return Ok(()) };
        let tombstones: Vec<u64> = self.node.shared.model.borrow().tombstones().collect();
        if tombstones.is_empty() {
            return self.create(start, end).await;
        }
        let id = tombstones[self.prng.below(tombstones.len() as u64) as usize];
        let mut region = self.region(id, start, end);
        // Only the shard that destroyed the peer has its tombstone. In a real node, the coordinator covers the others.
        let find_tombstone = |shard: u32| {
            Some((self.node.shard(shard), shard::lifecycle::tombstone_peer(&self.node.shard(shard), RegionId(id))?))
        };
        let (shard, peer) =
            (0..SHARDS).find_map(find_tombstone).ok_or_else(|| format!("no shard has a tombstone for region {id}"))?;
        region.meta.peers[0].id = peer.0;
        let rejection = shard::lifecycle::create_peer(&shard, region.meta).await;
        if rejection != Err(RegionError::StaleCommand) {
            return Err(format!("peer {peer} of region {id} was created again: {rejection:?}"));
        }
        self.node.shared.record_event("recreate");
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), String> {
        let shard = self.prng.below(u64::from(SHARDS)) as u32;
        self.node.shard(shard).flush().await.map_err(|error| format!("flush: {error}"))?;
        self.node.shared.record_event("flush");
        Ok(())
    }
}

//! Scenarios in which a repair meets placement rules, learners, other repairs or a merge. Limits are in virtual time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::{Engine, WriteMode};
use mvcc::Cf;
use proto::import_sstpb::{DuplicateDetectRequest, DuplicateDetectResponse};
use proto::kvrpcpb::Context;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::{invariants, operators};
use crate::client::{CallResult, Client, call_context};

const KEYS: usize = 40;
static VALUE: Bytes = Bytes::from_static(&[7; 1000]);
/// At this rate a snapshot takes several seconds, as one of a real region does.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 15_000;
/// All keys lie above this one.
const SPLIT_KEY: &[u8] = b"b";

/// The replicas of a scenario, one per node.
#[derive(Clone, Copy, Debug)]
pub struct RepairLayout {
    /// The role of each node in the placement rules.
    pub roles: &'static [&'static str],
    /// The number of replicas to corrupt: voters before learners, and in the order of their peer ids. A pinned leader
    /// comes first.
    pub corrupt: usize,
}

fn key(number: usize) -> Bytes {
    format!("key-{number:05}").into()
}

impl Cluster {
    /// Corrupts replicas of a hibernating region, starting with its leader's. With `is_loaded`, a client then writes.
    ///
    /// # Panics
    /// If the replicas are not repaired, lose data, or do not hibernate again.
    pub fn repair_replicas(mut self, layout: RepairLayout, is_loaded: bool) {
        let (client, order) = self.start_with_layout(layout);
        self.lead_from(SPLIT_KEY, order[0]);
        self.assert_hibernates();
        order[..layout.corrupt].iter().for_each(|node| self.corrupt_default_cf(*node));
        self.scrub_everywhere();
        let writes = Rc::new(Cell::new(is_loaded));
        let (writer, keeps_writing) = (client.clone(), writes.clone());
        self.sim.spawn_on(self.client, async move {
            while keeps_writing.get() {
                writer.put(&key(0), &VALUE).await;
                executor::sleep(Duration::from_millis(50)).await;
            }
        });
        self.wait_until_ssts_are_intact();
        writes.set(false);
        self.check_repaired_keys(client);
    }

    /// Merges a source with corrupt blocks that nothing has read into a hibernating target on another shard.
    ///
    /// # Panics
    /// If the source's keys stay unavailable, or replicated regions are not repaired and merged in the end.
    pub fn merge_corrupt_source(mut self, layout: RepairLayout) {
        let (client, order) = self.start_with_layout(layout);
        self.split_at(SPLIT_KEY, RECOVERY_LIMIT);
        self.run_until_ok(RECOVERY_LIMIT, |views| {
            let is_spread = views.iter().all(|view| {
                let stored = view.engines.iter().map(|engine| shard::stored_peers(engine, view.store));
                stored.flatten().all(|peers| peers.len() <= 1)
            });
            is_spread.then_some(()).ok_or_else(|| "the regions share a shard".to_owned())
        });
        self.run_for(4 * SETTLE);
        let voters = layout.roles.iter().filter(|role| **role != "learner").count();
        self.lead_from(b"", order[0]);
        self.lead_from(SPLIT_KEY, order[voters - 1]);
        self.run_for(2 * SETTLE);
        order[..layout.corrupt].iter().for_each(|node| self.corrupt_default_cf(*node));

        let (source, target) = (self.region_of(SPLIT_KEY), self.region_of(b"").id);
        let merge =
            format!(r#"{{"name":"merge-region","source_region_id":{},"target_region_id":{target}}}"#, source.id);
        let merge_until = |is_done: &dyn Fn() -> bool| {
            self.submit_until(RECOVERY_LIMIT, &merge, |pause| {
                self.run_for(pause);
                is_done()
            })
        };
        assert!(merge_until(&|| self.region_of(SPLIT_KEY) != source), "seed {}: no merge started", self.seed);
        self.run_for(4 * SETTLE);
        self.must_put(&client, "last", RECOVERY_LIMIT);
        if layout.corrupt < layout.roles.len() {
            self.scrub_everywhere();
            self.wait_until_ssts_are_intact();
            assert!(merge_until(&|| self.region_of(SPLIT_KEY).id == target), "seed {}: not merged", self.seed);
            self.check_repaired_keys(client);
        }
    }

    /// Tries to split a region whose only voter is corrupt, while its intact learners are down.
    ///
    /// # Panics
    /// If it splits before its repair, or does not split afterwards.
    pub fn split_under_corrupt_leader(mut self, layout: RepairLayout) {
        let (client, order) = self.start_with_layout(layout);
        self.lead_from(b"", order[0]);
        order[1..].iter().for_each(|node| self.kill(*node));
        self.corrupt_default_cf(order[0]);
        self.scrub_everywhere();
        self.run_for(2 * SETTLE);
        let region = self.region_of(b"");
        let has_split = self.submit_until(2 * SETTLE, &operators::split(region.id, SPLIT_KEY), |pause| {
            self.run_for(pause);
            self.region_of(b"").end_key != region.end_key
        });
        assert!(!has_split, "seed {}: a corrupt leader has split", self.seed);
        order[1..].iter().for_each(|node| self.restart_node(*node));
        self.wait_until_ssts_are_intact();
        self.split_at(SPLIT_KEY, RECOVERY_LIMIT);
        self.check_repaired_keys(client);
    }

    /// Asks a leader with a corrupt block in its write CF for duplicates, and returns the first response.
    pub fn detect_duplicates_on_corrupt_leader(mut self) -> DuplicateDetectResponse {
        let (client, order) = self.start_with_layout(RepairLayout { roles: &["voter"; 3], corrupt: 1 });
        self.lead_from(b"", order[0]);
        for engine in self.nodes[order[0]].engines.current() {
            let mut batch = engine.batch();
            batch.put_data(Cf::Write, b"key", b"unreadable");
            assert!(engine.write(batch, WriteMode::Blocking).is_ok() && engine.flush().is_ok());
            assert!(matches!(engine, Engine::Sim(engine) if engine.corrupt(Cf::Write, &mut self.prng)));
        }
        let region = self.region_of(b"");
        let peer = region.peers[self.find_peer(b"", order[0]).expect("each node has a peer")];
        let context =
            Context { region_id: region.id, region_epoch: region.region_epoch, peer: Some(peer), ..Default::default() };
        let request = DuplicateDetectRequest { context: Some(context), ..Default::default() };
        let call = async move {
            let importer = client.importer(peer.store_id).await?;
            importer.duplicate_detect(call_context(SETTLE), &request).await?.one().await
        };
        self.block_on(RECOVERY_LIMIT, call).expect("a response")
    }

    /// Starts one region with data. Returns the nodes in the order of [`RepairLayout::corrupt`].
    fn start_with_layout(&mut self, layout: RepairLayout) -> (Rc<Client>, Vec<usize>) {
        self.replicas = 3;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.config.labels = vec![("node".into(), index.to_string())];
            node.config.cores = 2;
            node.config.snapshots.bytes_per_second = SNAPSHOT_BYTES_PER_SECOND;
            let shard = &mut node.config.shard;
            (shard.region_max_keys, shard.region_split_keys) = (1 << 30, 1 << 29);
            (shard.region_max_bytes, shard.region_split_bytes) = (1 << 30, 1 << 29);
            shard.flush_age = Duration::from_millis(500);
            shard.leader_missing_timeout = 10 * RECOVERY_LIMIT;
            (shard.merges, shard.testing.halts_on_missed_wakeup) = (true, true);
        }
        let client = self.start_scenario();
        self.place_replicas(layout.roles);
        let writer = client.clone();
        self.block_on(RECOVERY_LIMIT, async move {
            for number in 0..KEYS {
                while writer.put(&key(number), &VALUE).await.result != CallResult::Done(()) {}
            }
        });
        let (mut order, peers) = (Vec::from_iter(0..self.nodes.len()), self.region_of(b"").peers);
        order.sort_by_key(|node| {
            let peer = peers[self.find_peer(b"", *node).expect("each node has a peer")];
            (layout.roles[*node] != "leader", peer.role, peer.id)
        });
        (client, order)
    }

    /// Sets rules that give each node a replica in its role, or none if the role is empty.
    pub(super) fn set_roles(&self, roles: &[&str]) {
        let rule = |(node, role): (usize, &&str)| {
            let constraint = format!(r#"{{"key":"node","op":"in","values":["{node}"]}}"#);
            format!(r#"{{"id":"{node}","role":"{role}","count":1,"label_constraints":[{constraint}]}}"#)
        };
        let rules: Vec<_> = roles.iter().enumerate().filter(|(_, role)| !role.is_empty()).map(rule).collect();
        let bundle = format!(r#"{{"group_index":1,"group_override":true,"rules":[{}]}}"#, rules.join(","));
        let post = async move { operators::http_request("POST /pd/api/v1/config/placement-rule/sim", &bundle).await };
        assert!(matches!(self.block_on(RECOVERY_LIMIT, post), Ok(true)), "seed {}: rules refused", self.seed);
    }

    /// Like [`Cluster::set_roles`], and waits until the first region obeys the rules.
    pub(super) fn place_replicas(&self, roles: &[&str]) {
        self.set_roles(roles);
        self.run_until_ok(2 * RECOVERY_LIMIT, |views| {
            invariants::compare(views)?;
            let peers = self.region_of(b"").peers;
            let is_placed = roles.iter().enumerate().all(|(node, role)| {
                self.find_peer(b"", node)
                    .map_or(role.is_empty(), |at| !role.is_empty() && peers[at].role == i32::from(*role == "learner"))
            });
            is_placed.then_some(()).ok_or_else(|| format!("the peers are {peers:?}"))
        });
    }

    fn lead_from(&mut self, key: &[u8], node: usize) {
        self.run_for(SETTLE);
        self.ensure_leader_on(key, node);
    }

    pub(super) fn corrupt_default_cf(&mut self, node: usize) {
        let corrupt = |engine: &Engine| matches!(engine, Engine::Sim(sim) if sim.corrupt(Cf::Default, &mut self.prng));
        let corrupted = self.nodes[node].engines.current().into_iter().filter(corrupt).count();
        assert!(corrupted > 0, "seed {}: node {node} has no SST", self.seed);
    }

    pub(super) fn scrub_everywhere(&self) {
        let engines = self.nodes.iter().flat_map(|node| node.engines.current());
        engines.for_each(|engine| engine.corruption().request_scrub());
    }

    pub(super) fn wait_until_ssts_are_intact(&self) {
        self.run_until_ok(RECOVERY_LIMIT, |views| {
            // The simulated engine lists only its corrupt SSTs.
            let is_intact = |engine: &Engine| engine.sst_files().is_ok_and(|files| files.is_empty());
            let corrupt = views.iter().find(|view| !view.engines.iter().all(is_intact));
            corrupt.map_or(Ok(()), |view| Err(format!("store {} is not repaired", view.store)))
        });
    }

    fn check_repaired_keys(&self, client: Rc<Client>) {
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.block_on(RECOVERY_LIMIT, async move {
            for number in 0..KEYS {
                assert_eq!(client.get(&key(number), None).await, CallResult::Done(Some(VALUE.clone())));
            }
        });
        self.run_for(3 * SETTLE);
        self.assert_hibernates();
    }
}

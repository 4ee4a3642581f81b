//! The background comparison of replicas: its findings, and scenarios in which a key returns on some replicas.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::WriteMode;
use mvcc::Cf;
use pd_client::{Difference, PdClient};
use server::{Comparer, RebuildError, Rebuilt};
use shard::{CompareConfig, stored_peers};

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::pd_group::PD_ENDPOINTS;
use super::{invariants, operators};

/// The key that returns.
const KEY: &[u8] = b"deleted";
const WEEK: Duration = Duration::from_secs(7 * 86_400);

pub(super) async fn connect() -> Option<PdClient> {
    let endpoints: Vec<String> = PD_ENDPOINTS.split(',').map(str::to_owned).collect();
    PdClient::connect(&endpoints, Default::default()).await.ok()
}

impl Cluster {
    /// Returns the differences between replicas that PD has on record. PD must be able to serve.
    pub(super) fn differences(&self) -> Vec<Difference> {
        self.retry_until_some("list the differences", async |_| connect().await?.differences().await.ok())
    }

    /// Sets the comparison settings of all nodes, from their next start on.
    pub fn set_comparisons(&mut self, compare: CompareConfig) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.compare = compare);
    }

    /// Revives a key on a leader or a follower. The finding must outlast a crash of all nodes and a split, until the
    /// replica is rebuilt.
    pub fn rebuild_odd_replica(mut self, is_leader: bool, has_writes: bool) {
        self.set_comparisons(CompareConfig { interval: Duration::from_secs(2), bytes_per_second: 50, slice_bytes: 1 });
        let (seed, client, is_writing) = (self.seed, self.start_scenario(), Rc::new(Cell::new(has_writes)));
        let keeps_writing = is_writing.clone();
        self.sim.spawn_on(self.client, async move {
            while keeps_writing.get() {
                client.put(&"busy".into(), &executor::now().0.to_string().into()).await;
                executor::sleep(Duration::from_millis(50)).await;
            }
        });
        self.run_for(Duration::from_secs(6));
        assert_eq!(self.differences(), [], "seed {seed}");
        self.lead_key_from(usize::from(is_leader));
        self.revive_key(1);
        self.wait_for_finding(1);

        // No further pass starts.
        self.set_comparisons(CompareConfig { interval: WEEK, ..CompareConfig::default() });
        self.crash_all_nodes();
        self.wait_for_finding(1);
        let split = operators::split(self.region_of(KEY).id, b"e");
        let is_split = |pause| self.sim.run_until(pause, || !self.region_of(KEY).end_key.is_empty());
        assert!(self.submit_until(RECOVERY_LIMIT, &split, is_split), "seed {seed}: no split");
        self.wait_for_finding(1);

        assert!(matches!(self.rebuild(0, None), Err(RebuildError::InMajority(_))), "seed {seed}");
        assert_eq!(self.rebuild(1, None).expect("a rebuild"), Rebuilt { was_replaced: true, remaining: None });
        is_writing.set(false);
        self.expect_key_gone();
    }

    /// Revives a key on two of three replicas, one of which leads. The third must survive, and rebuild both.
    pub fn rebuild_from_last_good_replica(mut self, is_leader_first: bool) {
        self.start_scenario();
        self.lead_key_from(0);
        (0..2).for_each(|index| self.revive_key(index));
        assert!(matches!(self.rebuild(2, None), Err(RebuildError::MayBeGood(_))), "seed {}", self.seed);
        for index in if is_leader_first { [0, 1] } else { [1, 0] } {
            assert!(self.rebuild(index, Some(2)).expect("a rebuild").was_replaced, "seed {}", self.seed);
        }
        self.expect_key_gone();
    }

    /// Splits the revived key off while its replica, which leads, is being rebuilt.
    pub fn split_during_rebuild(mut self) {
        self.start_scenario();
        self.revive_key(1);
        self.lead_key_from(1);
        let (region, store) = (self.region_of(KEY).id, self.serving_store_of(1));
        let (rebuilt, split) = self.block_on(3 * RECOVERY_LIMIT, async move {
            let comparer = Comparer::new(connect().await.expect("PD serves"), Default::default());
            let split = async {
                executor::sleep(Duration::from_millis(100)).await;
                operators::submit(&operators::split(region, b"e")).await
            };
            futures_util::future::join(comparer.rebuild(region, store, None), split).await
        });
        assert_ne!(self.region_of(KEY).id, region, "seed {}: {split:?}", self.seed);
        assert_eq!(rebuilt.expect("a rebuild"), Rebuilt { was_replaced: true, remaining: None });
        self.expect_key_gone();
    }

    /// Merges a neighbour with a revived key into a region whose rebuild has started. The rebuild must leave that key.
    pub fn merge_during_rebuild(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.merges = true);
        self.start_scenario();
        self.split_at(b"e", RECOVERY_LIMIT);
        self.run_for(Duration::from_secs(2));
        self.revive_key(1);
        let (source, target, store) = (self.region_of(KEY).id, self.region_of(b"e").id, self.serving_store_of(1));
        let rebuilt = self.block_on(3 * RECOVERY_LIMIT, async move {
            let comparer = Comparer::new(connect().await.expect("PD serves"), Default::default());
            // Within a few polls the rebuild has fetched its region, but not compared it. It then rests during the merge.
            let mut rebuild = Box::pin(comparer.rebuild(target, store, None));
            for _ in 0..3 {
                assert!(futures_util::poll!(&mut rebuild).is_pending());
                executor::sleep(Duration::from_millis(100)).await;
            }
            let pd = connect().await.expect("PD serves");
            while pd.region_by_id(source).await.expect("PD responds").is_some() {
                operators::submit(&operators::merge(source, target)).await;
                executor::sleep(Duration::from_millis(100)).await;
            }
            rebuild.await
        });
        assert!(matches!(rebuilt, Err(RebuildError::Merged)), "seed {}: {rebuilt:?}", self.seed);
        self.wait_for_finding(1);
    }

    /// Revives a key in the region that a pass visits last, and crashes the nodes more often than a pass takes.
    pub fn compare_between_crashes(mut self) {
        let client = self.start_scenario();
        let keys: Vec<Vec<u8>> =
            (0..30).map(|number| format!("a{number:02}").into_bytes()).chain([b"e".to_vec()]).collect();
        let split = operators::split_at_all(self.region_of(KEY).id, &keys);
        let is_split = |pause| self.sim.run_until(pause, || !self.region_of(KEY).end_key.is_empty());
        assert!(self.submit_until(RECOVERY_LIMIT, &split, is_split), "seed {}: no split", self.seed);
        keys.into_iter().for_each(|key| self.must_put(&client, [&key[..], b"-row"].concat(), RECOVERY_LIMIT));
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.revive_key(1);
        // A pass reads 400 bytes on each node.
        self.set_comparisons(CompareConfig {
            interval: Duration::from_secs(1),
            bytes_per_second: 10,
            slice_bytes: 100,
        });
        let is_found = (0..20).any(|_| {
            self.crash_all_nodes();
            self.run_for(Duration::from_secs(18));
            !self.differences().is_empty()
        });
        assert!(is_found, "seed {}: the passes make no progress", self.seed);
    }

    pub(super) fn serving_store_of(&self, index: usize) -> u64 {
        self.nodes[index].serving_store.load(Ordering::Relaxed)
    }

    pub(super) fn crash_all_nodes(&mut self) {
        for index in 0..self.nodes.len() {
            self.kill(index);
            self.restart_node(index);
        }
        self.run_until_ok(RECOVERY_LIMIT, |_| Ok(()));
    }

    fn lead_key_from(&mut self, index: usize) {
        if let Some(leader) = self.leader_of(KEY).filter(|leader| leader.node != index) {
            assert!(self.transfer_leader(&leader, index), "seed {}: no transfer", self.seed);
        }
    }

    /// Writes the key to a node's engine, bypassing Raft.
    fn revive_key(&self, index: usize) {
        let region = self.region_of(KEY).id;
        for engine in self.nodes[index].engines.current() {
            let peers = stored_peers(&engine, self.serving_store_of(index).into()).expect("the peers");
            if peers.iter().any(|peer| peer.region.id == region) {
                let mut batch = engine.batch();
                batch.put_data(Cf::Default, KEY, b"old");
                assert!(engine.write(batch, WriteMode::Blocking).is_ok() && engine.flush().is_ok());
            }
        }
    }

    /// Waits until the only finding names the key's current region and this node. A finding must not vanish meanwhile.
    fn wait_for_finding(&self, index: usize) {
        let was_found = Cell::new(false);
        self.run_until_ok(3 * RECOVERY_LIMIT, |_| {
            let found: Vec<_> = self.differences().iter().map(|found| (found.region, found.odd_stores())).collect();
            assert!(
                !(was_found.replace(!found.is_empty()) && found.is_empty()),
                "seed {}: a finding was lost",
                self.seed
            );
            let is_expected = found == [(self.region_of(KEY).id, vec![self.serving_store_of(index)])];
            is_expected.then_some(()).ok_or_else(|| format!("the findings are {found:?}"))
        });
    }

    fn rebuild(&self, index: usize, from: Option<usize>) -> Result<Rebuilt, RebuildError> {
        let (region, store) = (self.region_of(KEY).id, self.serving_store_of(index));
        let from = from.map(|index| self.serving_store_of(index));
        self.block_on(3 * RECOVERY_LIMIT, async move {
            Comparer::new(connect().await.expect("PD serves"), Default::default()).rebuild(region, store, from).await
        })
    }

    fn expect_key_gone(&self) {
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        assert_eq!(self.differences(), [], "seed {}", self.seed);
        let (start, end) = engine::data_range(KEY, b"e");
        for engine in self.nodes.iter().flat_map(|node| node.engines.current()) {
            assert_eq!(shard::stored_data(&engine, &start, &end), Ok(Vec::new()), "seed {}", self.seed);
        }
    }
}

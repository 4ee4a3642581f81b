//! Scenario: all hot regions are on one core of a two-core node.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use server::BalanceConfig;
use shard::stored_peers;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::workload::count;
use crate::client::CallResult;

/// Enough keys for a dozen regions of ten to twenty keys.
const KEYS: usize = 150;
const REGIONS_MIN: usize = 9;
const HOT_REGIONS: usize = 4;
/// How long balancing may take. The placement must then be stable for `WINDOW`.
const LIMIT: Duration = Duration::from_secs(60);
const WINDOW: Duration = Duration::from_secs(20);

/// The shard that holds a region's peer.
#[derive(Clone, Debug, Default)]
struct Placement {
    /// The index of the shard's engine. The node has one shard per core.
    engine: usize,
    migration_number: u64,
    start: Bytes,
}

impl Cluster {
    /// Creates a dozen regions on a two-core node, which spreads them evenly over its cores. Then makes four regions of
    /// one core hot by reading them continuously. Returns the final number of hot regions on each core. `interval` is
    /// [`BalanceConfig::interval`].
    ///
    /// # Panics
    /// If the regions are not balanced by count first, a read fails, or the final placement is not stable.
    pub fn balance_hot_regions(mut self, interval: Duration) -> [usize; 2] {
        let config = &mut self.nodes[0].config;
        config.cores = 2;
        config.balance = BalanceConfig { interval, load_min: 20, reports_to_pd: false, ..BalanceConfig::default() };
        // At 14 bytes per pair, a region splits above 20 keys, into parts of 10 keys.
        config.shard.region_max_bytes = 280;
        config.shard.region_split_bytes = 140;
        config.shard.split_check_diff_bytes = 100;
        let seed = self.seed;
        let client = self.start_scenario();
        let writer = client.clone();
        self.block_on(RECOVERY_LIMIT, async move {
            for number in 0..KEYS {
                let key = Bytes::from(format!("key-{number:05}"));
                while writer.put(&key, &"value".into()).await.result != CallResult::Done(()) {}
            }
        });
        let is_even = self.sim.run_until(RECOVERY_LIMIT, || {
            let placements = self.placements();
            let on_first = placements.values().filter(|placement| placement.engine == 0).count();
            placements.len() >= REGIONS_MIN && on_first.abs_diff(placements.len() - on_first) < 2
        });
        assert!(is_even, "seed {seed}: {:?}", self.placements());
        // Let migrations and splits finish.
        self.sim.run_for(Duration::from_secs(2));
        let on_second = self.placements().into_iter().filter(|(_, home)| home.engine == 1 && !home.start.is_empty());
        let hot: Vec<(RegionId, Bytes)> =
            on_second.map(|(region, home)| (region, home.start)).take(HOT_REGIONS).collect();
        assert_eq!(hot.len(), HOT_REGIONS, "seed {seed}: {:?}", self.placements());
        let (stop, reads) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0)));
        for (_, key) in hot.clone() {
            let (client, stop, reads) = (client.clone(), stop.clone(), reads.clone());
            self.sim.spawn_on(self.client, async move {
                while !stop.get() {
                    let result = client.get(&key, None).await;
                    assert_eq!(result, CallResult::Done(Some("value".into())), "seed {seed}: {key:?}");
                    count(&reads);
                    executor::sleep(Duration::from_millis(1)).await;
                }
            });
        }
        let hot_per_core = || {
            let placements = self.placements();
            let engine_of = |region: &RegionId| placements.get(region).map(|placement| placement.engine);
            [0, 1].map(|engine| hot.iter().filter(|(region, _)| engine_of(region) == Some(engine)).count())
        };
        let mut waited = Duration::ZERO;
        while hot_per_core() != [HOT_REGIONS / 2; 2] && waited < LIMIT {
            self.run_for(Duration::from_millis(500));
            waited += Duration::from_millis(500);
        }
        let before = hot_per_core();
        self.run_for(WINDOW);
        assert_eq!(hot_per_core(), before, "seed {seed}: the placement is not stable");
        stop.set(true);
        assert!(reads.get() > 1000, "seed {seed}: {} reads", reads.get());
        before
    }

    /// Returns the placement of the first node's regions. A migrating region is on two shards, and the copy with the
    /// higher migration number is the current one.
    fn placements(&self) -> BTreeMap<RegionId, Placement> {
        let mut placements: BTreeMap<RegionId, Placement> = BTreeMap::new();
        for view in self.views() {
            for (engine, sim_engine) in view.engines.iter().enumerate() {
                for peer in stored_peers(sim_engine, view.store).unwrap_or_default() {
                    let known = placements.entry(RegionId(peer.region.id)).or_default();
                    if known.start.is_empty() || known.migration_number < peer.migration_number {
                        *known =
                            Placement { engine, migration_number: peer.migration_number, start: peer.region.start_key };
                    }
                }
            }
        }
        placements
    }
}

//! Wide-area links between the nodes, and scenarios that depend on them. Limits are in virtual time.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use executor::sim::Link;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::invariants;
use crate::client::{CallResult, Client};

/// The range of round trips between two sites, in milliseconds.
const ROUND_TRIP_MS: (u64, u64) = (60, 150);
/// A log that is flushed and recycled after a few dozen writes of [`VALUE_BYTES`].
const REPLAY_CAP_BYTES: u64 = 512 << 10;
const VALUE_BYTES: usize = 8 << 10;

impl Cluster {
    /// Puts each node at its own site. The round trips depend only on the seed, so a later call restores them.
    pub(super) fn set_wide_area_links(&self) {
        let mut prng = Prng::new(base::hash::fold(self.seed, 0x51E5));
        for (index, node) in self.nodes.iter().enumerate() {
            for other in &self.nodes[..index] {
                let latency = Duration::from_millis(prng.range(ROUND_TRIP_MS.0, ROUND_TRIP_MS.1 + 1)) / 2;
                self.sim.set_link(node.sim, other.sim, Link { latency, jitter: latency / 20, reset_rate: 0.0 });
            }
        }
    }

    fn start_wide_area(&mut self) -> Rc<Client> {
        let client = self.start_scenario();
        self.set_wide_area_links();
        self.run_for(SETTLE);
        client
    }

    /// A client near the leader reads without pause.
    ///
    /// # Panics
    /// If a read after the first waits for a round trip between sites, or there is an election.
    pub fn read_across_sites(mut self) {
        let (client, terms) = (self.start_wide_area(), self.terms());
        let slowest = self.block_on(RECOVERY_LIMIT, async move {
            let mut latencies = Vec::new();
            for _ in 0..1000 {
                let started = executor::now();
                assert_eq!(client.get(&"first".into(), None).await, CallResult::Done(Some("value".into())));
                latencies.push(executor::now().since(started));
                executor::sleep(Duration::from_millis(10)).await;
            }
            latencies.into_iter().skip(1).max().unwrap_or_default()
        });
        assert!(slowest < Duration::from_millis(ROUND_TRIP_MS.0 / 4), "seed {}: a read took {slowest:?}", self.seed);
        assert_eq!(self.terms(), terms, "seed {}", self.seed);
    }

    /// A distant follower is down while three times the replay cap is written, and then catches up. Returns the number
    /// of snapshots that it needed, if the log retains `retention_caps` times the cap.
    ///
    /// # Panics
    /// If the follower does not catch up.
    pub fn catch_up_across_sites(mut self, retention_caps: u64) -> u64 {
        for node in &mut self.nodes {
            let shard = &mut node.config.shard;
            (node.config.log.replay_cap_bytes, shard.replay_cap_bytes) = (REPLAY_CAP_BYTES, REPLAY_CAP_BYTES);
            (shard.flush_at_bytes, shard.log_retention_bytes) =
                (REPLAY_CAP_BYTES / 2, retention_caps * REPLAY_CAP_BYTES);
            (shard.region_max_keys, shard.region_max_bytes, shard.raft.cache_bytes) = (u64::MAX, u64::MAX, 0);
        }
        let client = self.start_wide_area();
        let follower = (self.must_get_leader().node + 1) % self.nodes.len();
        self.kill(follower);
        let snapshots = self.shard_metric("snapshots_sent_total");
        self.block_on(2 * RECOVERY_LIMIT, async move {
            let value = Bytes::from(vec![7; VALUE_BYTES]);
            for _ in 0..3 * REPLAY_CAP_BYTES as usize / VALUE_BYTES {
                assert_eq!(client.put(&"first".into(), &value).await.result, CallResult::Done(()));
            }
        });
        self.restart_node(follower);
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.shard_metric("snapshots_sent_total") - snapshots
    }
}

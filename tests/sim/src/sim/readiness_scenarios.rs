//! Scenarios for the readiness of a restarted node. Limits are in virtual time.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::invariants;
use super::liveness_scenarios::OUTAGE_MAX;
use super::pd_group::pd_address;
use crate::client::CallResult;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The stopped node misses this many values. Its links then carry 16 of them per second.
const MISSED_VALUES: usize = 100;
const VALUE_BYTES: usize = 8 << 10;

impl Cluster {
    /// Returns the status and the body of a page, or `None` if nothing responds.
    fn get_page(&self, address: String, path: &'static str) -> Option<(u16, String)> {
        let get = async move { net::fetch(&address, None, ("GET", path), &[], OUTAGE_MAX).await };
        let response = self.block_on(RECOVERY_LIMIT, get).ok()?;
        Some((response.status, String::from_utf8_lossy(&response.body).into_owned()))
    }

    fn readiness(&self, node: usize) -> Option<(u16, String)> {
        self.get_page(self.nodes[node].config.status_listen.to_string(), "/ready")
    }

    fn has_busy_store(&self) -> bool {
        let (_, stores) = self.get_page(pd_address(0).to_string(), "/pd/api/v1/stores").expect("PD responds");
        stores.replace(' ', "").contains(r#""is_busy":true"#)
    }

    pub(super) fn wait_until_ready(&self, node: usize, limit: Duration) {
        let deadline = self.sim.now() + limit;
        loop {
            match self.readiness(node) {
                Some((200, _)) => return,
                other => assert!(self.sim.now() < deadline, "seed {}: node {node} is not ready: {other:?}", self.seed),
            }
            self.run_for(POLL_INTERVAL);
        }
    }

    /// A follower misses writes, and restarts behind narrow links. With `misses_split`, they go to a region that it lacks.
    ///
    /// # Panics
    /// If the node is ready before it has the writes, or PD does not see it as busy until then.
    pub fn restart_far_behind(mut self, misses_split: bool) {
        for node in &mut self.nodes {
            (node.config.shard.region_max_keys, node.config.shard.region_max_bytes) = (u64::MAX, u64::MAX);
        }
        let client = self.start_scenario();
        let follower = (self.must_get_leader().node + 1) % self.nodes.len();
        self.kill(follower);
        if misses_split {
            self.split_at(b"n", RECOVERY_LIMIT);
        }
        for number in 0..MISSED_VALUES {
            let value = Bytes::from_iter((0..VALUE_BYTES).map(|_| self.prng.below(256) as u8));
            let client = client.clone();
            let put = async move { client.put(&format!("missed-{number}").into(), &value).await.result };
            assert_eq!(self.block_on(RECOVERY_LIMIT, put), CallResult::Done(()));
        }
        self.set_bandwidth(follower, &self.other_nodes(follower), NonZeroU64::new(16 * VALUE_BYTES as u64));
        self.restart_node(follower);
        self.run_for(SETTLE / 2);
        assert!(self.has_busy_store(), "seed {}: PD does not know that the node lags", self.seed);
        self.wait_until_ready(follower, RECOVERY_LIMIT);
        assert_eq!(invariants::compare(&self.views()).err(), None, "seed {}: the node is ready too early", self.seed);
        self.run_for(SETTLE);
        assert!(!self.has_busy_store(), "seed {}", self.seed);
    }

    /// A node restarts while all others are down.
    ///
    /// # Panics
    /// If it is ready at once or never, or stays busy, which would keep PD from giving it replicas.
    pub fn restart_without_quorum(mut self) {
        self.start_scenario();
        self.run_for(SETTLE);
        (0..self.nodes.len()).for_each(|node| self.kill(node));
        self.restart_node(0);
        self.run_for(RECOVERY_LIMIT);
        assert_eq!(self.readiness(0), Some((500, "peers that have no leader or must be replaced: 1\n".to_owned())));
        assert!(!self.has_busy_store(), "seed {}", self.seed);
        self.wait_until_ready(0, 5 * RECOVERY_LIMIT);
    }
}

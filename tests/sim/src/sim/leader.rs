//! Finds a region's leader, transfers the leadership, and waits for leader changes.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{PeerId, RegionId};
use bytes::Bytes;
use proto::metapb;

use super::cluster::Cluster;
use super::pd_group::PD_ENDPOINTS;
use super::workload::Blocked;
use super::{Feature, hot_keys, operators};
use crate::client::{CallResult, Client, KeyCodec};

/// How long PD may take to run an operator, and the interval at which the operator is resubmitted.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(3);
const OPERATOR_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a read that starts a lease. Its ReadIndex request may be lost, and is retried after a second.
const READ_TIMEOUT: Duration = Duration::from_millis(2500);
/// Interval and number of the polls that wait for a region to be fully replicated.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPLICATION_POLLS: u32 = 150;

/// A region's leader at some point in time.
#[derive(Clone, Copy)]
pub(super) struct Leader {
    region: RegionId,
    peer: PeerId,
    /// The index of the leader's node.
    pub(super) node: usize,
}

impl Cluster {
    pub(super) fn hot_key_leader(&self) -> Option<Leader> {
        self.leader_of(&self.hot_key())
    }

    /// Returns the node of the latest leader of `key`'s region.
    pub(super) fn leader_node(&self, key: &[u8]) -> Option<usize> {
        self.leader_of(key).map(|leader| leader.node)
    }

    /// Returns the latest leader of an encoded key's region.
    pub(super) fn leader_of(&self, key: &[u8]) -> Option<Leader> {
        let region = self.views().iter().find_map(|view| view.region_of(key))?;
        let id = RegionId(region.id);
        let peer = self.leaders.lock().unwrap_or_else(PoisonError::into_inner).last(id)?;
        // A replica that may get no snapshot can lack the latest peers for good.
        let regions: Vec<_> = self.views().iter().filter_map(|view| view.region_of(key)).collect();
        let store = regions.iter().flat_map(|region| &region.peers).find(|candidate| candidate.id == peer.0)?.store_id;
        let index = self.nodes.iter().position(|node| node.serving_store.load(Ordering::Relaxed) == store)?;
        Some(Leader { region: id, peer, node: index })
    }

    /// Blocks new writes until [`blocked`](Cluster::blocked) is reset, then waits up to 15 s for the first hot key's
    /// region to be fully replicated, because a lagging peer cannot be elected. Returns whether it is fully replicated.
    pub(super) fn quiesce(&mut self) -> bool {
        self.blocked.set(Blocked::Writes);
        let mut is_ready = false;
        for _ in 0..REPLICATION_POLLS {
            // Check every node's copy, because the leader learns of a conf change before the other peers.
            let regions: Vec<_> = self.views().iter().filter_map(|view| view.region_of(&self.hot_key())).collect();
            is_ready = regions.len() as u64 >= self.replicas && regions.iter().all(|region| self.is_replicated(region));
            if is_ready {
                break;
            }
            self.run_for(REPLICATION_POLL_INTERVAL);
        }
        self.wait_election_percent(30, 80);
        is_ready
    }

    /// Returns whether a region has the configured number of voters, and no learner unless rules add one.
    pub(super) fn is_replicated(&self, region: &metapb::Region) -> bool {
        let voters = region.peers.iter().filter(|peer| peer.role() == metapb::PeerRole::Voter).count();
        let may_have_learners = self.plan.has(Feature::Learners) || self.plan.has(Feature::Rules);
        voters as u64 == self.replicas.min(self.nodes.len() as u64)
            && (may_have_learners || voters == region.peers.len())
    }

    /// Returns the position of node `index`'s peer among the peers of `key`'s region.
    pub(super) fn find_peer(&self, key: &[u8], index: usize) -> Option<usize> {
        let region = self.views().iter().find_map(|view| view.region_of(key))?;
        let store = self.nodes[index].serving_store.load(Ordering::Relaxed);
        region.peers.iter().position(|peer| peer.store_id == store)
    }

    /// Returns whether the peer on node `index` serves a leader read in time. The read starts a lease if there is none.
    pub(super) fn try_leader_read(&self, index: usize) -> bool {
        let key = Bytes::from(self.hot_key());
        let Some(peer) = self.find_peer(&key, index) else { return false };
        let codec = self.plan.codec();
        let key = if codec == KeyCodec::V2 { hot_keys::KEYS[0].into() } else { key };
        let client = Client::new(PD_ENDPOINTS).with_codec(codec);
        let client = if self.plan.has(Feature::Mirror) { client.expecting_refusals() } else { client };
        let read = async move {
            client.timeout.set(READ_TIMEOUT);
            client.read_once(&key, Some(peer), false).await
        };
        matches!(self.sim.block_on(self.client, read, READ_TIMEOUT), Some(CallResult::Done(_)))
    }

    /// Waits up to `limit` for another peer to become the region's leader. Returns whether one did.
    pub(super) fn wait_for_new_leader(&self, leader: &Leader, limit: Duration) -> bool {
        let leaders = &self.leaders;
        let last = || leaders.lock().unwrap_or_else(PoisonError::into_inner).last(leader.region);
        let changed = self.sim.run_until(limit, || last() != Some(leader.peer));
        self.check_invariants();
        changed
    }

    /// Has PD transfer the leadership to node `to`. Returns whether the leader changed in time.
    pub(super) fn transfer_leader(&mut self, leader: &Leader, to: usize) -> bool {
        let (region, store) = (leader.region, self.nodes[to].serving_store.load(Ordering::Relaxed));
        let operator = format!(r#"{{"name":"transfer-leader","region_id":{region},"to_store_id":{store}}}"#);
        self.submit_until(OPERATOR_TIMEOUT, &operator, |pause| self.wait_for_new_leader(leader, pause))
    }

    /// Submits an operator to PD repeatedly, for at most `limit`, until `is_done` returns true. `is_done` runs the
    /// cluster for the given interval. Returns whether the operator took effect.
    pub(super) fn submit_until(
        &self,
        limit: Duration,
        operator: &str,
        mut is_done: impl FnMut(Duration) -> bool,
    ) -> bool {
        let mut waited = Duration::ZERO;
        while waited < limit {
            let operator = operator.to_owned();
            self.sim.spawn_on(self.client, async move {
                // The next iteration retries a lost operator.
                drop(executor::timeout(OPERATOR_TIMEOUT, operators::post(&operator)).await);
            });
            if is_done(OPERATOR_RETRY_INTERVAL) {
                return true;
            }
            waited += OPERATOR_RETRY_INTERVAL;
        }
        false
    }

    /// Returns the minimum election timeout. A lease lasts three quarters of it.
    pub(super) fn election_timeout(&self) -> Duration {
        let shard = &self.nodes[0].config.shard;
        shard.tick * shard.raft.election_ticks
    }
}

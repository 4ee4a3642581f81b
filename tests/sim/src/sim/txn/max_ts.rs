//! Scenarios for events that must not raise or invalidate `max_ts`.

use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{RpcError, TxnClient, encode};
use super::scenarios::{commit, one_pc_prewrite};
use crate::sim::cluster::{Cluster, RECOVERY_LIMIT};
use crate::sim::liveness_scenarios::OUTAGE_MAX;

/// How far a client's clock is ahead, as a difference of timestamps: 30 s.
const AHEAD: u64 = 30_000 << 18;
const COMMITS: usize = 5;

/// Commits a key with 1PC as client-go does: above every timestamp that PD has allocated.
async fn commit_key(client: &TxnClient, key: &Bytes) -> Result<u64, RpcError> {
    let request = one_pc_prewrite(slice::from_ref(key), client.timestamp().await?);
    commit(client, &kv::PrewriteRequest { min_commit_ts: client.timestamp().await? + 1, ..request }).await
}

impl Cluster {
    /// Each peer gets a stale read at a timestamp that PD has not allocated yet. The peer must reject the read without
    /// raising `max_ts`, so that the next commit is visible at once.
    pub(super) fn read_ahead_of_pd(&self, client: &Rc<TxnClient>) {
        for peer in 0..self.replicas {
            let (client, key) = (client.clone(), Bytes::from(format!("ahead-{peer}")));
            let (is_served, response) = self.must_succeed(async move {
                let is_served = client.read_ahead(&key, client.timestamp().await? + AHEAD, peer).await;
                commit_key(&client, &key).await?;
                let get = kv::GetRequest { key, version: client.timestamp().await?, ..Default::default() };
                Ok((is_served, client.call(&get.key, &get).await?))
            });
            assert!(!response.not_found, "seed {}: a stale read at peer {peer} hid the next commit", self.seed);
            assert!(!is_served, "seed {}: peer {peer} served a stale read ahead of PD", self.seed);
        }
    }

    /// A node is partitioned from PD and then becomes the leader of a second region, for which it cannot sync `max_ts`.
    /// Its first region must still commit with 1PC, and the second must get another leader.
    pub(super) fn elect_without_pd(&mut self, client: &Rc<TxnClient>) {
        let (kept, gained) = (encode(b"kept"), encode(b"other"));
        self.split_at(&gained, RECOVERY_LIMIT);
        let index = self.prng.below(self.nodes.len() as u64) as usize;
        self.ensure_leader_on(&kept, index);
        self.ensure_leader_on(&gained, (index + 1) % self.nodes.len());
        let writer = client.clone();
        self.must_succeed(async move { commit_key(&writer, &"kept".into()).await });
        self.partition_from_pd(self.nodes[index].sim);
        self.wait_ms(0, 3000);
        self.ensure_leader_on(&gained, index);
        self.wait_ms(100, 1000);
        for number in 0..COMMITS {
            let (writer, key) = (client.clone(), Bytes::from(format!("kept-{number}")));
            let result = self.sim.block_on(self.client, async move { commit_key(&writer, &key).await }, OUTAGE_MAX);
            let is_committed = matches!(result, Some(Ok(_)));
            assert!(is_committed, "seed {}: an election in another region blocked a commit: {result:?}", self.seed);
        }
        let writer = client.clone();
        let result =
            self.sim.block_on(self.client, async move { commit_key(&writer, &"other".into()).await }, OUTAGE_MAX);
        assert!(matches!(result, Some(Ok(_))), "seed {}: a leader without PD blocked a commit: {result:?}", self.seed);
        self.wait_ms(1000, 2000);
        assert_eq!(self.leader_node(&kept), Some(index), "seed {}: a leader that needs no PD has moved", self.seed);
        self.scan_locks_without_pd(client, index);
    }

    /// Node `index` leads the key `kept` and cannot reach PD. It serves lock scans by its estimate of PD's clock. One
    /// beyond the estimate is not served, and makes the leader move to a node that can check it.
    fn scan_locks_without_pd(&mut self, client: &Rc<TxnClient>, index: usize) {
        for ahead in [0, AHEAD] {
            let client = client.clone();
            let is_served = self.must_succeed(async move {
                let scan = kv::ScanLockRequest { max_version: client.timestamp().await? + ahead, ..Default::default() };
                Ok(client.probe(&"kept".into(), &scan, None).await.is_ok())
            });
            self.wait_ms(3000, 4000);
            let has_stayed = self.leader_node(&encode(b"kept")) == Some(index);
            assert_eq!([is_served, has_stayed], [ahead == 0; 2], "seed {}: a lock scan without PD", self.seed);
        }
    }
}

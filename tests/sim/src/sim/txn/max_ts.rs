//! Scripted scenarios about `max_ts`: what must not raise it, and what must not invalidate it.

use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{Lost, Requests, encode};
use super::scenarios::{at_once, commit};
use crate::sim::cluster::{RECOVERY_LIMIT, World};
use crate::sim::liveness_scenarios::OUTAGE_MAX;

/// How far a client's clock is ahead, as a difference of timestamps: 30 s.
const AHEAD: u64 = 30_000 << 18;
const COMMITS: usize = 5;

/// Commits a key in one phase, as client-go does: above every timestamp that PD has given out.
async fn commit_key(requests: &Requests, key: &Bytes) -> Result<u64, Lost> {
    let request = at_once(slice::from_ref(key), requests.timestamp().await?);
    commit(requests, &kv::PrewriteRequest { min_commit_ts: requests.timestamp().await? + 1, ..request }).await
}

impl World {
    /// Each peer gets a stale read ahead of PD. It is not served, and a transaction that begins after the next commit sees that.
    pub(super) fn read_ahead_of_pd(&self, requests: &Rc<Requests>) {
        for peer in 0..self.replicas {
            let (requests, key) = (requests.clone(), Bytes::from(format!("ahead-{peer}")));
            let (is_served, response) = self.told(async move {
                let is_served = requests.read_ahead(&key, requests.timestamp().await? + AHEAD, peer).await;
                commit_key(&requests, &key).await?;
                let get = kv::GetRequest { key, version: requests.timestamp().await?, ..Default::default() };
                Ok((is_served, requests.call(&get.key, &get).await?))
            });
            assert!(!response.not_found, "seed {}: a stale read at peer {peer} hides the next commit", self.seed);
            assert!(!is_served, "seed {}: peer {peer} serves a stale read ahead of PD", self.seed);
        }
    }

    /// A node loses PD and is then elected in a second region. The region that it has led all along still commits in one phase.
    pub(super) fn elect_a_node_without_pd(&mut self, requests: &Rc<Requests>) {
        let (kept, gained) = (encode(b"kept"), encode(b"other"));
        self.split_at(&gained, RECOVERY_LIMIT);
        let at = self.prng.below(self.nodes.len() as u64) as usize;
        self.lead_at(&kept, at);
        self.lead_at(&gained, (at + 1) % self.nodes.len());
        let writer = requests.clone();
        self.told(async move { commit_key(&writer, &"kept".into()).await });
        self.cut_from_pd(self.nodes[at].sim);
        self.pass(0, 3000);
        self.lead_at(&gained, at);
        self.pass(100, 1000);
        for number in 0..COMMITS {
            let (writer, key) = (requests.clone(), Bytes::from(format!("kept-{number}")));
            let result = self.sim.block_on(self.client, async move { commit_key(&writer, &key).await }, OUTAGE_MAX);
            let is_committed = matches!(result, Some(Ok(_)));
            assert!(is_committed, "seed {}: an election in another region holds a commit up: {result:?}", self.seed);
        }
    }
}

//! A client that breaks the rules of transactions on keys of its own. Whatever was acknowledged must stay readable.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::codec::memcomparable;
use base::{Prng, TimeStamp};
use bytes::Bytes;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;

use super::{FOREIGN_KEYSPACES, Tenant};
use crate::sim::Feature;
use crate::sim::change_feeds::connect;
use crate::sim::workload::{Blocked, History, count};

const PAUSE: Duration = Duration::from_millis(400);
/// Within and beyond what a node's estimate of PD's clock can show.
const LEADS_MS: [u64; 2] = [200, 900];

/// One mistake, on new keys.
struct Round<'a> {
    tenant: &'a Tenant,
    start_ts: u64,
    /// Too long for a write record.
    value: Bytes,
}

pub(in crate::sim) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let mut prng = Prng::new(base::hash::fold(seed, 0xB20C));
    // Backups and mirrors refuse a cluster of API V1 with both kinds of keys.
    let excluded = [Feature::ApiV2, Feature::Backups, Feature::LogBackup, Feature::Mirror];
    let mixes_kinds = !excluded.into_iter().any(|feature| history.plan.has(feature));
    let tenant = Tenant { client: Box::pin(connect(&history)).await, history, stop };
    while !tenant.stop.get() {
        if tenant.history.blocked.get() == Blocked::Nothing {
            let _hold = tenant.history.gc_holds.hold();
            let round = Round { tenant: &tenant, start_ts: tenant.timestamp().await, value: vec![b'v'; 300].into() };
            match prng.below(6) {
                0 => Box::pin(round.share_start_ts()).await,
                1 => Box::pin(round.read_ahead(LEADS_MS[prng.below(2) as usize])).await,
                2 if mixes_kinds => Box::pin(round.delete_beside_other_kind(prng.one_in(2))).await,
                _ => Box::pin(round.undo_commit(prng.one_in(2), prng.below(4), prng.below(2) as usize)).await,
            }
        }
        executor::sleep(PAUSE).await;
    }
    count(&tenant.history.workers_done);
}

impl Round<'_> {
    /// Abandons a committed transaction, and tries to roll one of its keys back.
    async fn undo_commit(&self, use_async_commit: bool, mistake: u64, victim: usize) {
        let (keys, start_version) = ([self.key(0, "a"), self.key(1, "b")], self.start_ts);
        let mut responses = Vec::new();
        for key in &keys {
            let (primary_lock, secondaries) = (keys[0].clone(), vec![keys[1].clone()]);
            let request = kv::PrewriteRequest { primary_lock, secondaries, use_async_commit, ..self.prewrite(key) };
            responses.push(self.tenant.call(key, request).await);
        }
        let is_committed = responses.iter().all(|response| response.errors.is_empty())
            && (responses.iter().all(|response| response.min_commit_ts > 0) || self.commit(&keys[0]).await);
        let (key, named) = (keys[victim].clone(), vec![keys[victim].clone()]);
        match mistake {
            0 => {
                self.try_once(&key, kv::BatchRollbackRequest { start_version, keys: named, ..Default::default() }).await
            }
            1 => {
                self.try_once(&key, kv::CleanupRequest { start_version, key: key.clone(), ..Default::default() }).await
            }
            2 => self.try_once(&key, kv::ResolveLockRequest { start_version, ..Default::default() }).await,
            _ => {
                let request = kv::CheckTxnStatusRequest {
                    primary_key: key.clone(),
                    lock_ts: start_version,
                    current_ts: u64::MAX,
                    force_sync_commit: true,
                    ..Default::default()
                };
                self.try_once(&key, request).await;
            }
        }
        for key in &keys {
            self.check(key, is_committed, "a rollback").await;
        }
    }

    /// Writes a key twice with one start timestamp.
    async fn share_start_ts(&self) {
        let (key, first) = (self.key(0, "a"), Round { value: "first".into(), ..*self });
        first.write(&key).await;
        self.check(&key, self.write(&key).await, "a shared start timestamp").await;
    }

    async fn read_ahead(&self, lead_ms: u64) {
        let (key, version) = (self.key(0, "a"), self.start_ts + TimeStamp::from_millis(lead_ms).0);
        self.try_once(&key, kv::GetRequest { key: key.clone(), version, ..Default::default() }).await;
        self.check(&key, self.write(&key).await, "a read ahead of PD").await;
    }

    /// Puts both kinds of keys into a range, and deletes one kind.
    async fn delete_beside_other_kind(&self, deletes_raw: bool) {
        let [start, key, raw_key, end] = ["", "a", "b", "c"].map(|name| self.key(0, name));
        // A region can split at an encoded key without harm to the other clients.
        let stored = |key: &Bytes| Bytes::from(memcomparable(key));
        let is_committed =
            self.tenant.call(&key, self.prewrite(&key)).await.errors.is_empty() && self.commit(&key).await;
        let put = kv::RawPutRequest { key: stored(&raw_key), value: self.value.clone(), ..Default::default() };
        let is_put = self.tenant.call(&raw_key, put).await.error.is_empty();
        if deletes_raw {
            let (start_key, end_key) = (stored(&start), stored(&end));
            self.try_once(&start, kv::RawDeleteRangeRequest { start_key, end_key, ..Default::default() }).await;
            return self.check(&key, is_committed, "a raw range delete").await;
        }
        // The transaction is finished first, whatever became of it.
        self.check(&key, is_committed, "a raw put").await;
        self.try_once(&start, kv::DeleteRangeRequest { start_key: start.clone(), end_key: end, ..Default::default() })
            .await;
        let found = self.tenant.call(&raw_key, kv::RawGetRequest { key: stored(&raw_key), ..Default::default() }).await;
        assert!(!is_put || !found.not_found, "a transactional range delete has removed the raw key {raw_key:?}");
    }

    /// Commits a key in one phase, or in two if the node asks for that. Returns whether that was acknowledged.
    async fn write(&self, key: &Bytes) -> bool {
        let response = self.tenant.call(key, kv::PrewriteRequest { try_one_pc: true, ..self.prewrite(key) }).await;
        response.errors.is_empty() && (response.one_pc_commit_ts > 0 || self.commit(key).await)
    }

    async fn commit(&self, key: &Bytes) -> bool {
        let (start_version, commit_version, keys) = (self.start_ts, self.tenant.timestamp().await, vec![key.clone()]);
        let request = kv::CommitRequest { start_version, commit_version, keys, ..Default::default() };
        self.tenant.call(key, request).await.error.is_none()
    }

    /// Reads a key, which also resolves its lock.
    async fn check(&self, key: &Bytes, is_committed: bool, mistake: &str) {
        let found = self.tenant.read(key, false).await;
        assert!(!is_committed || found == self.value, "after {mistake}, {key:?} lacks the commit of {}", self.start_ts);
    }

    /// Sends a request that the node may refuse.
    async fn try_once<C: RegionCommand>(&self, key: &Bytes, command: C) {
        if let Ok(region) = self.tenant.client.locate(&memcomparable(key)).await {
            drop(Box::pin(self.tenant.client.send(&region, key, command)).await);
        }
    }

    fn prewrite(&self, key: &Bytes) -> kv::PrewriteRequest {
        let mutations = vec![kv::Mutation { key: key.clone(), value: self.value.clone(), ..Default::default() }];
        let (primary_lock, start_version) = (key.clone(), self.start_ts);
        kv::PrewriteRequest { mutations, primary_lock, start_version, lock_ttl: 3000, ..Default::default() }
    }

    fn key(&self, keyspace: usize, name: &str) -> Bytes {
        [FOREIGN_KEYSPACES[keyspace], format!("rules-{}-{name}", self.start_ts).as_bytes()].concat().into()
    }
}

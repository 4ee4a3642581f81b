//! A table's transactions and imports.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::Table;
use crate::client::{CallResult, ImportKind};
use crate::sim::imports;
use crate::sim::txn::requests::RpcError;
use crate::sim::workload::count;

/// Long enough that no reader rolls a transaction back, whatever PD's clock does.
const LOCK_TTL_MS: u64 = 1 << 30;

impl Table {
    pub(super) async fn write(&self) {
        let is_delete = self.client.one_in(3);
        self.commit(self.draw_keys().into_iter().map(|key| (key, (!is_delete).then(|| self.draw_value()))).collect())
            .await;
    }

    /// Writes new keys behind the rows, and deletes them for good. No later write hides one that GC brings back.
    pub(super) async fn leave_garbage(&self) {
        let (prefix, batch) = (self.key(super::GARBAGE_ROW), self.values_generated.get());
        let keys = || (0..6).map(|key| Bytes::from([&prefix, format!("-{batch}-{key}").as_bytes()].concat()));
        for is_put in [true, true, false] {
            self.commit(keys().map(|key| (key, is_put.then(|| self.draw_value()))).collect()).await;
        }
    }

    /// Commits or rolls back `changes`, and leaves no lock.
    pub(super) async fn commit(&self, changes: BTreeMap<Bytes, Option<Bytes>>) {
        let _hold = self.holds().hold();
        let (start_ts, keys) = (self.timestamp().await, changes.keys().cloned().collect::<Vec<_>>());
        let mutation = |key: &Bytes| {
            let op = if changes[key].is_some() { kv::Op::Put } else { kv::Op::Del };
            let value = changes[key].clone().unwrap_or_default();
            kv::Mutation { op: op.into(), key: key.clone(), value, ..Default::default() }
        };
        let is_one_phase =
            self.client.one_in(2) && self.client.group_by_region(&keys).await.is_ok_and(|groups| groups.len() == 1);
        let commit_ts = if is_one_phase {
            self.commit_in_one_phase(start_ts, keys.iter().map(mutation).collect()).await
        } else {
            let is_prewritten = self.prewrite(start_ts, &keys, mutation).await.is_ok();
            let commit_ts = if is_prewritten { Some(self.timestamp().await) } else { None };
            self.finish(start_ts, commit_ts, &keys).await;
            commit_ts
        };
        let Some(commit_ts) = commit_ts else { return };
        count(&self.history.acknowledged);
        changes.iter().for_each(|(key, value)| self.history.feeds.expect(key, commit_ts, value.clone()));
        changes
            .into_iter()
            .for_each(|(key, value)| self.rows.borrow_mut().record(key, commit_ts, [value].into(), true));
    }

    /// Flashes back while the last row still has the lock of a committed transaction, which must survive.
    pub(super) async fn flash_back_over_lock(&self) {
        let _hold = self.holds().hold();
        let (start_ts, value) = (self.timestamp().await, self.draw_value());
        let keys = [0, super::ROWS - 1].map(|row| self.key(row));
        let put = |key: &Bytes| kv::Mutation { key: key.clone(), value: value.clone(), ..Default::default() };
        if self.prewrite(start_ts, &keys, put).await.is_err() {
            return self.finish(start_ts, None, &keys).await;
        }
        let commit_ts = self.timestamp().await;
        self.finish(start_ts, Some(commit_ts), &keys[..1]).await;
        for key in &keys {
            self.rows.borrow_mut().record(key.clone(), commit_ts, [Some(value.clone())].into(), true);
        }
        Box::pin(self.flash_back()).await;
        self.finish(start_ts, Some(commit_ts), &keys).await;
        keys.iter().for_each(|key| self.history.feeds.expect(key, commit_ts, Some(value.clone())));
    }

    /// Returns the commit timestamp, or `None` after a rollback.
    async fn commit_in_one_phase(&self, start_version: u64, mutations: Vec<kv::Mutation>) -> Option<u64> {
        let key = mutations[0].key.clone();
        let request = kv::PrewriteRequest {
            mutations,
            primary_lock: key.clone(),
            start_version,
            try_one_pc: true,
            ..Default::default()
        };
        // The cleanup finds the outcome, with or without a response.
        drop(self.client.send_once(&key, &request, None, false).await);
        let cleanup = kv::CleanupRequest { key: key.clone(), start_version, ..Default::default() };
        let response =
            self.retry("finish a 1PC", async || self.client.send_once(&key, &cleanup, None, false).await).await;
        assert_eq!(response.error, None, "transaction {start_version} has no outcome");
        // The table's next change must have a later timestamp.
        while self.timestamp().await < response.commit_version {}
        Some(response.commit_version).filter(|ts| *ts > 0)
    }

    async fn prewrite(
        &self,
        start_ts: u64,
        keys: &[Bytes],
        mutation: impl Fn(&Bytes) -> kv::Mutation,
    ) -> Result<(), RpcError> {
        for group in self.client.group_by_region(keys).await? {
            let request = kv::PrewriteRequest {
                mutations: group.iter().map(&mutation).collect(),
                primary_lock: keys[0].clone(),
                start_version: start_ts,
                lock_ttl: LOCK_TTL_MS,
                ..Default::default()
            };
            if let Some(error) = self.client.send_once(&group[0], &request, None, false).await?.errors.pop() {
                assert!(error.abort.is_empty(), "a prewrite at {start_ts} was aborted: {error:?}");
                return Err(self.remove_late_lock(error.locked).await);
            }
        }
        Ok(())
    }

    /// Commits or, without `commit_ts`, rolls back a transaction. The first key is its primary.
    async fn finish(&self, start_version: u64, commit_ts: Option<u64>, keys: &[Bytes]) {
        let attempt = async || {
            let mut groups = self.client.group_by_region(keys).await?;
            groups.sort();
            for keys in groups {
                let first = keys[0].clone();
                let error = if let Some(commit_version) = commit_ts {
                    let request = kv::CommitRequest { start_version, commit_version, keys, ..Default::default() };
                    self.client.send_once(&first, &request, None, false).await?.error
                } else {
                    let request = kv::BatchRollbackRequest { start_version, keys, ..Default::default() };
                    self.client.send_once(&first, &request, None, false).await?.error
                };
                assert_eq!(error, None, "transaction {start_version} cannot finish at {commit_ts:?}");
            }
            Ok::<_, RpcError>(())
        };
        self.retry("finish a transaction", attempt).await;
    }

    /// Rolls back a lock that a delayed request of a finished transaction has left. Returns the blocked request's error.
    pub(super) async fn remove_late_lock(&self, lock: Option<kv::LockInfo>) -> RpcError {
        for holder in lock
            .iter()
            .flat_map(|lock| lock.shared_lock_infos.iter().chain([lock]))
            .filter(|holder| holder.lock_version > 0)
        {
            // The next request that meets the lock tries again.
            drop(Box::pin(self.client.resolve_lock(holder, 0, true, true)).await);
        }
        RpcError::Rejected(format!("blocked by {lock:?}"))
    }

    /// Two transactions share a lock on a row while a third tries to write it.
    pub(super) async fn share_lock(&self) {
        let _hold = self.holds().hold();
        let (key, mut holders, mut is_locked) = (self.draw_keys().swap_remove(0), Vec::new(), false);
        for primary in [super::ROWS, super::ROWS + 1].map(|row| self.key(row)) {
            let start_ts = self.timestamp().await;
            is_locked |= self.prewrite_shared(start_ts, &primary, &key).await.is_ok_and(|is_locked| is_locked);
            holders.push((start_ts, vec![primary, key.clone()]));
        }
        self.client.pause(500).await;
        let start_version = self.timestamp().await;
        let mutations = vec![kv::Mutation { op: kv::Op::Del.into(), key: key.clone(), ..Default::default() }];
        let request = kv::PrewriteRequest { mutations, primary_lock: key.clone(), start_version, ..Default::default() };
        if let Ok(response) = self.client.call(&key, &request).await
            && is_locked
        {
            assert!(!response.errors.is_empty(), "{key:?} was prewritten despite the shared locks of {holders:?}");
            base::rare::reached("write blocked by a shared lock");
        }
        holders.push((start_version, vec![key]));
        for (start_ts, keys) in holders {
            self.finish(start_ts, None, &keys).await;
        }
    }

    /// Takes a shared lock, and makes it durable. Returns whether both steps succeeded.
    async fn prewrite_shared(&self, start_version: u64, primary: &Bytes, key: &Bytes) -> Result<bool, RpcError> {
        let mutations = |op: kv::Op| vec![kv::Mutation { op: op.into(), key: key.clone(), ..Default::default() }];
        let lock = kv::PessimisticLockRequest {
            mutations: mutations(kv::Op::SharedPessimisticLock),
            primary_lock: primary.clone(),
            start_version,
            for_update_ts: start_version,
            lock_ttl: LOCK_TTL_MS,
            wait_timeout: -1,
            ..Default::default()
        };
        let prewrite = kv::PrewriteRequest {
            mutations: mutations(kv::Op::SharedLock),
            pessimistic_actions: vec![kv::prewrite_request::PessimisticAction::DoPessimisticCheck.into()],
            primary_lock: primary.clone(),
            start_version,
            for_update_ts: start_version,
            lock_ttl: LOCK_TTL_MS,
            ..Default::default()
        };
        Ok(self.client.call(key, &lock).await?.errors.is_empty()
            && self.client.call(key, &prewrite).await?.errors.is_empty())
    }

    pub(super) async fn import(&self) {
        let (hold, mut prng) = (self.holds().hold(), self.client.prng.borrow_mut().fork());
        let commit_ts = self.timestamp().await;
        hold.raise(commit_ts - 1);
        self.has_gap.set(true);
        let mut pairs = self.draw_keys().into_iter().map(|key| (key, self.draw_value())).collect();
        let import =
            imports::import(&self.client.inner, &self.history, &mut prng, ImportKind::Txn { commit_ts }, &mut pairs);
        let Some(outcome) = Box::pin(import).await else { return };
        let is_done = outcome.result == CallResult::Done(());
        if is_done || outcome.unknown_attempts > 0 {
            pairs
                .into_iter()
                .for_each(|(key, value)| self.rows.borrow_mut().record(key, commit_ts, [Some(value)].into(), is_done));
        }
        if outcome.unknown_attempts > 0 {
            hold.keep();
        }
    }
}

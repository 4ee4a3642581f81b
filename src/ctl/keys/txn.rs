//! Snapshot reads, and optimistic transactions that write one key.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use proto::kvrpcpb::{CommitRequest, GetRequest, KeyError, Mutation, Op, PrewriteRequest, ScanRequest};

use super::locks::{Snapshot, Wait, failure, lock_of};
use super::session::{Cursor, Page, Session};

/// How long others wait for the lock of a command that dies before its commit. TiKV's clients use the same.
const LOCK_TTL_MS: u64 = 3000;

impl Session {
    pub(super) async fn txn_get(&self, key: &Bytes, snapshot: &mut Snapshot) -> Result<Option<Bytes>> {
        let mut wait = Wait::new(self.lock_wait);
        loop {
            let request = GetRequest {
                key: key.clone(),
                version: snapshot.ts,
                context: snapshot.context(),
                ..Default::default()
            };
            let response = self.send(key, request).await?;
            let Some(error) = response.error else { return Ok((!response.not_found).then_some(response.value)) };
            self.pass_lock(&lock_of(error)?, Some(&mut *snapshot), &mut wait).await?;
        }
    }

    pub(super) async fn txn_page(&self, cursor: &Cursor, limit: u32, snapshot: &Snapshot) -> Result<Page> {
        let (context, version) = (snapshot.context(), snapshot.ts);
        let (start_key, end_key) = (cursor.start.clone(), cursor.end.clone());
        let request = ScanRequest { context, start_key, end_key, limit, version, ..Default::default() };
        let (response, region_end) = self.send_at(&cursor.region_key, request).await?;
        Ok(Page { pairs: response.pairs, error: response.error, region_end })
    }

    /// Sets a key, or deletes it if `value` is `None`. Returns false if there was nothing to delete.
    pub(super) async fn txn_write(&self, key: &Bytes, value: Option<Bytes>) -> Result<bool> {
        let op = if value.is_some() { Op::Put } else { Op::Del };
        let mutation = Mutation { op: op.into(), key: key.clone(), value: value.unwrap_or_default(), assertion: 0 };
        let mut wait = Wait::new(self.lock_wait);
        loop {
            let start_ts = self.stores.timestamp().await?;
            if op == Op::Del && self.txn_get(key, &mut Snapshot::at(start_ts)).await?.is_none() {
                return Ok(false);
            }
            match self.prewrite(&mutation, start_ts).await? {
                None if self.commit(key, start_ts).await? => return Ok(true),
                Some(error) if error.conflict.is_none() => self.pass_lock(&lock_of(error)?, None, &mut wait).await?,
                _ => wait.pause("the write conflicts with other transactions").await?,
            }
        }
    }

    async fn prewrite(&self, mutation: &Mutation, start_ts: u64) -> Result<Option<KeyError>> {
        let request = PrewriteRequest {
            mutations: vec![mutation.clone()],
            primary_lock: mutation.key.clone(),
            start_version: start_ts,
            lock_ttl: LOCK_TTL_MS,
            txn_size: 1,
            ..Default::default()
        };
        Ok(self.send(&mutation.key, request).await?.errors.into_iter().next())
    }

    /// Returns false if the lock has expired and another client has rolled the transaction back.
    async fn commit(&self, key: &Bytes, start_ts: u64) -> Result<bool> {
        let commit_version = self.stores.timestamp().await?;
        let request =
            CommitRequest { start_version: start_ts, keys: vec![key.clone()], commit_version, ..Default::default() };
        let response = self.send(key, request).await;
        match response.context("the outcome of the commit is unknown (read the key to learn it)")?.error {
            None => Ok(true),
            Some(error) if !error.retryable.is_empty() => Ok(false),
            Some(error) => Err(failure(&error)),
        }
    }
}

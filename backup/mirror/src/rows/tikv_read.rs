//! Reads a TiKV with the requests of an ordinary client.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use client::{Attempt, Change, ChangeFeed, Extent, Failure, FeedOptions, KeyRange, LockPolicy, Region};
use proto::cdcpb::event::Row;
use proto::kvrpcpb::{self as kv, ApiVersion, Context, KvPair};

use super::{Query, row_of};
use crate::{Result, Side};

/// A scan has a limit of keys and none of bytes, so the limit follows the sizes of the last page.
const SCAN_KEYS_MAX: u32 = 4096;
/// TiKV's default `storage.max-key-size`.
const KEY_BYTES_MAX: usize = 8 << 10;

impl Side {
    /// Returns the first keys of a range, and their rows at the query's timestamp. Raw ones are the present ones.
    pub(crate) async fn scan(&self, range: &KeyRange, query: Query) -> Result<(KeyRange, Vec<Row>)> {
        let (limit, pushed) = (self.scan_keys.get(), RefCell::default());
        let (mut covered, pairs) = self
            .on_first_region("read the data", range, async |region, part| {
                let pairs = match self.is_raw(&range.start) {
                    true => self.scan_raw(region, &part, limit).await?,
                    false => self.scan_txn(region, &part, (limit, query.ts), &pushed).await?,
                };
                Ok((part, pairs))
            })
            .await?;
        if let Some(last) = pairs.last().filter(|_| pairs.len() >= limit as usize) {
            covered.end = [&last.key[..], &[0]].concat().into();
            let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            let fitting = (query.bytes * pairs.len() / bytes.max(1)).min(2 * pairs.len());
            self.scan_keys.set((fitting as u32).clamp(1, SCAN_KEYS_MAX));
        }
        let row = |KvPair { key, value, .. }| {
            row_of(Change { commit_ts: query.ts, key, value: Some(value), ..Change::default() })
        };
        Ok((covered, pairs.into_iter().map(row).collect()))
    }

    async fn scan_raw(&self, region: &Region, part: &KeyRange, limit: u32) -> Attempt<Vec<KvPair>> {
        let (start_key, end_key) = (part.start.clone(), part.end.clone());
        let found = self
            .send(region, &part.start, kv::RawScanRequest { start_key, end_key, limit, ..Default::default() })
            .await?;
        match found.kvs.iter().find_map(|pair| pair.error.as_ref()) {
            Some(error) => Err(Failure::Unknown(client::describe_key_error(error))),
            None => Ok(found.kvs),
        }
    }

    /// `pushed` collects the transactions that will commit above `version`.
    async fn scan_txn(
        &self,
        region: &Region,
        part: &KeyRange,
        (limit, version): (u32, u64),
        pushed: &RefCell<Vec<u64>>,
    ) -> Attempt<Vec<KvPair>> {
        let context = Some(Context { resolved_locks: pushed.borrow().clone(), ..Default::default() });
        let (start_key, end_key) = (part.start.clone(), scan_end(self.api, part));
        let request = kv::ScanRequest { context, start_key, end_key, limit, version, ..Default::default() };
        let found = self.send(region, &part.start, request).await?;
        let errors = found.pairs.iter().filter_map(|pair| pair.error.as_deref()).chain(found.error.as_ref());
        let mut more = self.clear_obstacles(errors, LockPolicy::Push(version)).await?;
        let Some(more) = &mut more else { return Ok(found.pairs) };
        pushed.borrow_mut().append(more);
        Err(Failure::Transient(format!("a transaction has locks in {part}")))
    }

    /// Resolves the locks among the errors of a response. Returns `None` if it has no errors, and otherwise the pushed
    /// transactions.
    pub(super) async fn clear_obstacles(
        &self,
        errors: impl Iterator<Item = &kv::KeyError>,
        policy: LockPolicy,
    ) -> Attempt<Option<Vec<u64>>> {
        let lock_of = |error: &kv::KeyError| match &error.locked {
            Some(lock) => Ok(kv::LockInfo::clone(lock)),
            None if error.conflict.is_some() => Err(Failure::Transient("another writer has changed a key".into())),
            None => Err(Failure::Unknown(client::describe_key_error(error))),
        };
        let locks = errors.map(lock_of).collect::<Attempt<Vec<_>>>()?;
        if locks.is_empty() {
            return Ok(None);
        }
        let resolution = Box::pin(self.resolve_locks(&locks, policy, Extent::Keys)).await;
        Ok(Some(resolution.map_err(|error| Failure::Unknown(error.to_string()))?.pushed))
    }

    /// Returns the first raw keys of a range, and their newest versions. Only the scan of a feed has their timestamps and
    /// expiry times. Deletes up to the query's timestamp are left out.
    pub(super) async fn read_raw_versions(&self, range: &KeyRange, query: Query) -> Result<(KeyRange, Vec<Row>)> {
        let (range, _) = self.scan(range, query).await?;
        let options = FeedOptions {
            range: range.clone(),
            is_raw: true,
            checkpoint: 0,
            sort_bytes: query.bytes,
            extras: Default::default(),
        };
        let (mut feed, mut newest) = (ChangeFeed::unsorted(self, options), BTreeMap::<Bytes, Change>::new());
        let deadline = executor::now() + self.timeouts.call + self.timeouts.retry;
        while !feed.has_scanned() {
            if executor::now() > deadline {
                return Err(self
                    .error(format!("failed to read {range}: {}", feed.last_failure().unwrap_or("it takes too long"))));
            }
            for change in feed.next().await.map_err(|error| self.error(error))? {
                if newest.get(&change.key).is_none_or(|known| known.commit_ts < change.commit_ts) {
                    newest.insert(change.key.clone(), change);
                }
            }
        }
        let kept = newest.into_values().filter(|change| change.value.is_some() || change.commit_ts > query.ts);
        Ok((range, kept.map(row_of).collect()))
    }
}

/// Under API V2, TiKV refuses a transactional scan whose bounds differ in their first byte, even from `x` to `y`. Such a
/// scan ends above the longest key instead.
fn scan_end(api: ApiVersion, part: &KeyRange) -> Bytes {
    match part.start.first() {
        Some(mode) if api == ApiVersion::V2 && part.end.first() != Some(mode) => {
            std::iter::once(*mode).chain(std::iter::repeat_n(u8::MAX, KEY_BYTES_MAX)).collect()
        }
        _ => part.end.clone(),
    }
}

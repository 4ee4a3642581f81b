//! Deletes the keys that a restore replaces, and those of the backup that a range delete of the log has removed.
//!
//! Each key gets a delete as its newest version. A range deletion would be faster, but would destroy the history, and a
//! delayed copy of its request would delete the restored keys.

use base::TokenBucket;
use base::codec::memcomparable;
use bytes::Bytes;
use client::{Attempt, Extent, Failure, LockPolicy, Region};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::cdcpb::event::row::OpType;
use proto::kvrpcpb as kv;

use super::Run;
use super::batch::Batch;
use crate::cluster::call_context;
use crate::{Mode, Result, Unit};
use base::KeyRange;

const PAGE_KEYS: u32 = 1024;

impl Run<'_> {
    /// Deletes all keys of `ranges`, at `ts` or else at fresh timestamps.
    pub(super) async fn clear(&self, ranges: impl Iterator<Item = &KeyRange>, ts: Option<u64>) -> Result<()> {
        let mut parts = Vec::new();
        for range in ranges.flat_map(|target| self.scope.readable_parts(target)) {
            let mut regions = Box::pin(self.cluster.region_parts(range.encode()));
            while let Some(stored) = regions.try_next().await? {
                parts.push((range.clone(), stored));
            }
        }
        self.progress.start("deleting", parts.len() as u64, Unit::Regions);
        let limiter = TokenBucket::new(self.options.bytes_per_second, 0);
        let jobs = stream::iter(parts).map(|(range, stored)| self.clear_part(range, stored, ts, &limiter));
        jobs.buffer_unordered(self.concurrency).try_collect().await
    }

    /// Deletes the keys of `range` in the regions of `stored`.
    async fn clear_part(
        &self,
        mut range: KeyRange,
        mut stored: KeyRange,
        ts: Option<u64>,
        limiter: &TokenBucket,
    ) -> Result<()> {
        while !stored.is_empty() {
            let attempt = async || {
                let region = self.cluster.locate(&stored.start).await?;
                Ok((Box::pin(self.delete_page(&region, &range, ts)).await?, region.range.end))
            };
            let (deleted, region_end) = self.cluster.retry("delete the keys to replace", attempt).await?;
            match deleted.last() {
                Some(last) => {
                    range.start = [&last[..], &[0]].concat().into();
                    stored.start = memcomparable(&range.start).into();
                }
                None if region_end.is_empty() => break,
                None => stored.start = region_end,
            }
            executor::sleep(limiter.take(executor::now(), deleted.iter().map(|key| key.len() as u64).sum())).await;
        }
        self.progress.advance(1);
        Ok(())
    }

    /// Deletes the region's first keys in `range`, and returns them.
    async fn delete_page(&self, region: &Region, range: &KeyRange, ts: Option<u64>) -> Attempt<Vec<Bytes>> {
        let mut keys = self.first_keys(region, range).await?;
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut batch = Batch::new(if let Some(ts) = ts { ts } else { self.cluster.pd.timestamps(1).await? }, 0);
        keys.iter().for_each(|key| batch.push(key, (OpType::Delete.into(), &[], 0)));
        keys.truncate(batch.write(self.cluster, 0).await?);
        Ok(keys)
    }

    /// Rolls back the undecided transactions that it meets, which could otherwise commit into the restored range.
    async fn first_keys(&self, region: &Region, range: &KeyRange) -> Attempt<Vec<Bytes>> {
        let (start_key, end_key, limit, key_only) = (range.start.clone(), range.end.clone(), PAGE_KEYS, true);
        let (pairs, error) = if self.scope.mode == Mode::Txn {
            let version = self.cluster.pd.timestamps(1).await?;
            // A read would pass pessimistic locks.
            let request = kv::ScanLockRequest {
                start_key: start_key.clone(),
                end_key: end_key.clone(),
                max_version: version,
                limit,
                context: None,
            };
            self.roll_back(&self.cluster.send(region, &range.start, request).await?.locks).await?;
            let request = kv::ScanRequest { start_key, end_key, version, limit, key_only, ..Default::default() };
            let response = self.cluster.send(region, &range.start, request).await?;
            (response.pairs, response.error)
        } else {
            let context = Some(self.cluster.context(region, &range.start));
            let request = kv::RawScanRequest { context, start_key, end_key, limit, key_only, ..Default::default() };
            let response = self.cluster.leader_of(region).await?.raw_scan(call_context(), &request).await?;
            client::check(response.region_error)?;
            (response.kvs, None)
        };
        let lock_of = |error: &kv::KeyError| error.locked.clone().ok_or_else(|| Failure::Unknown(error.abort.clone()));
        let errors = pairs.iter().filter_map(|pair| pair.error.as_ref()).map(|error| lock_of(error));
        let locks = errors.chain(error.iter().map(lock_of)).collect::<Attempt<Vec<_>>>()?;
        self.roll_back(&locks).await.map(|()| pairs.into_iter().map(|pair| pair.key).collect())
    }

    /// Fails if there are locks, so that the page is read again.
    async fn roll_back(&self, locks: &[kv::LockInfo]) -> Attempt<()> {
        if locks.is_empty() {
            return Ok(());
        }
        Err(match Box::pin(self.cluster.resolve_locks(locks, LockPolicy::Force, Extent::Keys)).await {
            Ok(_) => Failure::Transient("keys are locked; stop the clients that write to the range".into()),
            Err(error) => Failure::Unknown(error.to_string()),
        })
    }
}

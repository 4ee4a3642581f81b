//! Reads a TiKV with the requests of an ordinary client.

use std::cell::RefCell;

use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Change, Failure, LockPolicy, Region};
use proto::cdcpb::event::Row;
use proto::kvrpcpb::{self as kv, ApiVersion, Context, KvPair};

use super::{Query, row_of};
use crate::{Result, Side};

/// TiKV's default `storage.max-key-size`.
const KEY_BYTES_MAX: usize = 8 << 10;

impl Side {
    /// Returns the first keys of a range, and their rows at the query's timestamp. Raw ones are the present ones.
    pub(crate) async fn scan(&self, range: &KeyRange, query: Query) -> Result<(KeyRange, Vec<Row>)> {
        let pushed = RefCell::default();
        let attempt = async |region: &Region, part: KeyRange| {
            let scan = async |limit| match self.is_raw(&range.start) {
                true => self.scan_raw(region, &part, limit).await,
                false => self.scan_txn(region, &part, (limit, query.ts), &pushed).await,
            };
            let (pairs, next) = self.scan_limit.scan(query.bytes, scan).await?;
            Ok((KeyRange { end: next.unwrap_or(part.end), ..part }, pairs))
        };
        let (covered, pairs) = self.on_first_region("read the data", range, attempt).await?;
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

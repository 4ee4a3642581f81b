//! Finds out whether a range has keys of some kind.

use base::codec::decode_memcomparable;
use bytes::Bytes;
use client::{Attempt, Failure, Region};
use proto::command::DIRECT_SOURCE;
use proto::kvrpcpb::{self as kv, ApiVersion};

use super::{Cluster, call_context};
use crate::range::KeyRange;
use crate::scope::Scope;
use crate::{Mode, Result};

/// Keys per request while looking for raw keys among the long values of transactions.
const PAGE_KEYS: u32 = 1024;

/// How to tell raw keys from the long values of transactions, which share the default CF under API V1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Counts both.
    AnyKey,
    /// Looks for raw keys among the first keys of each region.
    Sample,
    /// Looks for raw keys among all keys.
    Exhaustive,
}

impl Cluster {
    /// Returns whether a cluster of API V1 has raw keys among the first keys of any region.
    pub async fn has_raw_v1_keys(&self) -> Result<bool> {
        let range = KeyRange::default();
        let mut walk = self.walk("look for raw keys", range.clone());
        let visit = async |region: &Region, part: &KeyRange| self.has_raw_keys(region, part, Depth::Sample).await;
        while let Some(is_found) = walk.next(&visit).await? {
            if is_found {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether `scope` has a visible or locked key.
    pub(crate) async fn has_keys(&self, scope: &Scope, depth: Depth) -> Result<bool> {
        if scope.mode == Mode::Txn && self.api == ApiVersion::V1ttl {
            return Ok(false);
        }
        let ts = self.timestamp().await?;
        for range in scope.readable_parts(&scope.range) {
            let visit = async |region: &Region, _: &KeyRange| match scope.mode {
                Mode::Txn => self.has_txn_keys(region, &range, ts).await,
                Mode::Raw => self.has_raw_keys(region, &range, depth).await,
            };
            let mut walk = self.walk("look for keys", scope.stored(&range));
            while let Some(is_found) = walk.next(&visit).await? {
                if is_found {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether a transaction has a lock in a range of user keys.
    pub(crate) async fn has_locks(&self, range: &KeyRange) -> Result<bool> {
        let max_version = self.timestamp().await?;
        let visit = async |region: &Region, _: &KeyRange| {
            let (start_key, end_key) = (range.start.clone(), range.end.clone());
            let request = kv::ScanLockRequest { start_key, end_key, max_version, limit: 1, ..Default::default() };
            Ok(!self.send(region, &range.start, request).await?.locks.is_empty())
        };
        let mut walk = self.walk("look for locks", range.encode());
        while let Some(is_found) = walk.next(&visit).await? {
            if is_found {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The store limits the scan to the region. A key error means a lock, or a record that a raw client has written.
    async fn has_txn_keys(&self, region: &Region, range: &KeyRange, version: u64) -> Attempt<bool> {
        let (start_key, end_key) = (range.start.clone(), range.end.clone());
        let context = client::direct_context();
        let request =
            kv::ScanRequest { context, start_key, end_key, version, limit: 1, key_only: true, ..Default::default() };
        let response = self.send(region, &range.start, request).await?;
        Ok(!response.pairs.is_empty() || response.error.is_some())
    }

    async fn has_raw_keys(&self, region: &Region, range: &KeyRange, depth: Depth) -> Attempt<bool> {
        let is_mixed = self.api == ApiVersion::V1 && depth != Depth::AnyKey;
        let store = self.leader_of(region).await?;
        let mut request = kv::RawScanRequest {
            // A store that left the long values out would read them all for one page.
            context: Some(kv::Context { request_source: DIRECT_SOURCE.into(), ..self.context(region, &range.start) }),
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            limit: if is_mixed { PAGE_KEYS } else { 1 },
            key_only: true,
            ..Default::default()
        };
        loop {
            let response = store.raw_scan(call_context(), &request).await?;
            client::check(response.region_error)?;
            if let Some(error) = response.kvs.iter().find_map(|pair| pair.error.as_ref()) {
                return Err(Failure::Unknown(error.abort.clone()));
            }
            if response.kvs.iter().any(|pair| !is_mixed || !is_versioned(&pair.key)) {
                return Ok(true);
            }
            let Some(last) = response.kvs.last().filter(|_| depth == Depth::Exhaustive) else { return Ok(false) };
            request.start_key = Bytes::from([&last.key[..], &[0]].concat());
        }
    }
}

/// Returns whether a key has the form of a transaction's: a memcomparable key and a timestamp.
fn is_versioned(key: &[u8]) -> bool {
    decode_memcomparable(key).is_ok_and(|(_, used)| key.len() == used + size_of::<u64>())
}

//! Finds out whether a range has keys of some kind.
//!
//! Under API V1 both kinds share all CFs. In the default CF, a key counts as raw unless it has the form of a version.
//! In the lock CF and the write CF, the value decides too.

use client::{Attempt, Region};
use futures_util::TryStreamExt as _;
use mvcc::Cf;
use mvcc::kinds::{has_txn_form, is_record};
use proto::kvrpcpb::{self as kv, ApiVersion, KvPair};

use super::raw::{Entries, RawCf};
use super::{Cluster, REGIONS_IN_FLIGHT};
use crate::scope::{FURTHER_CFS, Scope};
use crate::{Error, Mode, Result};
use base::KeyRange;

/// The keys of a region's sample.
const SAMPLE_KEYS: usize = 1024;

/// How to tell raw keys from the entries of transactions under API V1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Like `Exhaustive`, but also counts the long values of transactions, as `RawChecksum` does.
    AnyKey,
    /// Looks for raw keys among the first keys of each region.
    Sample,
    /// Looks for raw keys among all keys.
    Exhaustive,
}

impl Cluster {
    /// Returns whether a cluster of API V1 has raw keys. If it has none, the stores read all their entries.
    pub async fn has_raw_v1_keys(&self) -> Result<bool> {
        let scope = Scope { mode: Mode::Raw, api: self.api, range: KeyRange::default() };
        self.has_keys(&scope, Depth::Exhaustive).await
    }

    /// Returns whether `scope` has a visible or locked key.
    pub(crate) async fn has_keys(&self, scope: &Scope, depth: Depth) -> Result<bool> {
        if scope.mode == Mode::Txn && self.api == ApiVersion::V1ttl {
            return Ok(false);
        }
        for &cf in std::iter::once(&Cf::Default).chain(scope.further_cfs()) {
            if self.has_keys_in(scope, cf, depth).await? {
                return Ok(true);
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
        self.any_region("look for locks", range.encode(), visit).await
    }

    /// Returns whether the lock CF or the write CF has a record, or else a raw key, in a range of stored keys.
    pub(crate) async fn has_further_entries(&self, region: &Region, stored: &KeyRange, kind: Mode) -> Attempt<bool> {
        let entries = if kind == Mode::Raw { Entries::RawPairs } else { Entries::Pairs };
        for cf in FURTHER_CFS {
            let is_wanted = |pair: &KvPair| kind == Mode::Raw || is_record(cf, &pair.key, &pair.value);
            if RawCf::new(self, cf).any(region, stored, (entries, usize::MAX), is_wanted).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// `cf` and `depth` matter only for raw keys.
    async fn has_keys_in(&self, scope: &Scope, cf: Cf, depth: Depth) -> Result<bool> {
        let ts = self.timestamp().await?;
        for range in scope.readable_parts(&scope.range) {
            let visit = async |region: &Region, stored: &KeyRange| match scope.mode {
                Mode::Txn => self.has_txn_keys(region, (&range, stored), ts).await,
                // TiKV refuses a raw scan that starts before its region.
                Mode::Raw => match if scope.is_versioned() { stored.user_keys() } else { Some(stored.clone()) } {
                    Some(part) => self.has_raw_keys(region, &part, cf, depth).await,
                    None => Ok(false),
                },
            };
            if self.any_region("look for keys", scope.stored(&range), visit).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Visits the regions of a range of stored keys, several at a time, until `visit` returns true.
    async fn any_region(
        &self,
        action: &'static str,
        stored: KeyRange,
        visit: impl AsyncFn(&Region, &KeyRange) -> Attempt<bool>,
    ) -> Result<bool> {
        let visit = &visit;
        let search = move |part: KeyRange| async move {
            let mut walk = self.walk(action, part);
            while let Some(is_found) = walk.next(visit).await? {
                if is_found {
                    return Ok(true);
                }
            }
            Ok::<_, Error>(false)
        };
        let mut searches = Box::pin(self.region_parts(stored).map_ok(search).try_buffer_unordered(REGIONS_IN_FLIGHT));
        while let Some(is_found) = searches.try_next().await? {
            if is_found {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The store limits the scan to the region.
    async fn has_txn_keys(
        &self,
        region: &Region,
        (range, stored): (&KeyRange, &KeyRange),
        version: u64,
    ) -> Attempt<bool> {
        let (start_key, end_key) = (range.start.clone(), range.end.clone());
        let request = kv::ScanRequest { start_key, end_key, version, limit: 1, key_only: true, ..Default::default() };
        let response = self.send(region, &range.start, request).await?;
        let error = response.error.as_ref().or_else(|| response.pairs.first()?.error.as_deref());
        // The scan may have taken a raw key for a malformed record.
        if self.api == ApiVersion::V1 && error.is_some_and(|error| error.locked.is_none()) {
            return Box::pin(self.has_further_entries(region, stored, Mode::Txn)).await;
        }
        Ok(!response.pairs.is_empty() || error.is_some())
    }

    async fn has_raw_keys(&self, region: &Region, range: &KeyRange, cf: Cf, depth: Depth) -> Attempt<bool> {
        let is_mixed = self.api == ApiVersion::V1;
        // A store that left the transactions out would read all their entries for one page.
        let (scan, checks_form) = match (cf, depth) {
            (_, Depth::Sample) => ((Entries::Keys, SAMPLE_KEYS), is_mixed),
            (Cf::Default, _) => ((Entries::Keys, usize::MAX), is_mixed && depth == Depth::Exhaustive),
            _ => ((Entries::RawPairs, usize::MAX), false),
        };
        let is_raw = |pair: &KvPair| !checks_form || !has_txn_form(cf, &pair.key);
        RawCf::new(self, cf).any(region, range, scan, is_raw).await
    }
}

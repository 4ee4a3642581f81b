//! Reads and writes one CF with the requests of a raw client.

use base::TimeStamp;
use bytes::Bytes;
use client::{Attempt, Failure, PageLimit, Region};
use futures_util::future::try_join_all;
use mvcc::Cf;
use mvcc::kinds::is_record;
use pd_client::tikv_stores;
use proto::kvrpcpb::{self as kv, ApiVersion, KvPair};

use super::{Cluster, call_context};
use base::KeyRange;

const PAGE_BYTES: usize = 1 << 20;
/// No scan returns TTLs, so each key costs a request. This many are in flight.
const TTLS_IN_FLIGHT: usize = 64;
/// A key may be gone this long before its expiry time, because TTLs are whole seconds.
const EXPIRY_SLACK_SECONDS: u64 = 2;

/// A raw key and its value.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
    /// The last second of the key, in Unix time; 0 if it does not expire.
    #[prost(uint64, tag = "3")]
    expires: u64,
}

impl Pair {
    fn is_alive(&self, now_seconds: u64) -> bool {
        self.expires == 0 || self.expires >= now_seconds
    }
}

/// What a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entries {
    /// All stored keys, without their values.
    Keys,
    /// All stored pairs.
    Pairs,
    /// The pairs of the lock CF or the write CF that are not the records of transactions.
    RawPairs,
}

/// One CF of a cluster, for one task. Each method is an attempt on one region.
pub(crate) struct RawCf<'a> {
    cluster: &'a Cluster,
    cf: Cf,
    limit: PageLimit,
}

impl<'a> RawCf<'a> {
    pub(crate) fn new(cluster: &'a Cluster, cf: Cf) -> RawCf<'a> {
        RawCf { cluster, cf, limit: PageLimit::default() }
    }

    /// Returns the first part of `range`, and its entries in `region`.
    pub(crate) async fn page(
        &self,
        region: &Region,
        range: &KeyRange,
        entries: Entries,
    ) -> Attempt<(KeyRange, Vec<KvPair>)> {
        let scan = async |limit| {
            let request = kv::RawScanRequest {
                context: if entries == Entries::RawPairs { None } else { client::direct_context() },
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                limit,
                key_only: entries == Entries::Keys,
                cf: self.name(),
                ..Default::default()
            };
            let pairs = self.cluster.send(region, &range.start, request).await?.kvs;
            check_pairs(&pairs).map(|()| pairs)
        };
        let (mut pairs, next) = self.limit.scan(PAGE_BYTES, scan).await?;
        let covered = KeyRange { start: range.start.clone(), end: next.unwrap_or_else(|| range.end.clone()) };
        // TiKV and release 0.4.0 return the records too.
        if entries == Entries::RawPairs && self.cluster.api == ApiVersion::V1 {
            pairs.retain(|pair| !is_record(self.cf, &pair.key, &pair.value));
        }
        Ok((covered, pairs))
    }

    /// Returns whether `region` has a wanted entry in `range`. Gives up after about `entries_max` others.
    pub(crate) async fn any(
        &self,
        region: &Region,
        range: &KeyRange,
        (entries, entries_max): (Entries, usize),
        is_wanted: impl Fn(&KvPair) -> bool,
    ) -> Attempt<bool> {
        let (mut rest, mut seen) = (Some(range.clone()), 0);
        while let Some(range) = rest.take_if(|_| seen < entries_max) {
            let (covered, pairs) = self.page(region, &range, entries).await?;
            if pairs.iter().any(&is_wanted) {
                return Ok(true);
            }
            (rest, seen) = (range.after(&covered), seen + pairs.len());
        }
        Ok(false)
    }

    /// Adds their expiry times to the pairs of a page, and drops those that are gone.
    pub(crate) async fn with_expiries(&self, region: &Region, page: Vec<KvPair>) -> Attempt<Vec<Pair>> {
        if self.cluster.api != ApiVersion::V1ttl || page.is_empty() {
            return Ok(page.into_iter().map(|KvPair { key, value, .. }| Pair { key, value, expires: 0 }).collect());
        }
        self.check_has_ttls(region.leader.store_id).await?;
        let mut pairs = Vec::new();
        for chunk in page.chunks(TTLS_IN_FLIGHT) {
            let ttls = try_join_all(chunk.iter().map(|pair| self.ttl(region, &pair.key))).await?;
            let now = self.now().await?;
            for (KvPair { key, value, .. }, ttl) in chunk.iter().zip(ttls) {
                let expires = ttl.map(|ttl| if ttl == 0 { 0 } else { now.saturating_add(ttl) });
                pairs.extend(expires.map(|expires| Pair { key: key.clone(), value: value.clone(), expires }));
            }
        }
        Ok(pairs)
    }

    /// Writes those of `pairs` that have not expired.
    pub(crate) async fn put(&self, region: &Region, pairs: &[Pair]) -> Attempt<()> {
        let (now, mut request) = (self.now().await?, kv::RawBatchPutRequest { cf: self.name(), ..Default::default() });
        for Pair { key, value, expires } in pairs.iter().filter(|pair| pair.is_alive(now)) {
            request.pairs.push(KvPair { key: key.clone(), value: value.clone(), ..Default::default() });
            // A TTL of 0 means none, so a key in its last second gets 1.
            request.ttls.push(if *expires == 0 { 0 } else { (expires - now).max(1) });
        }
        check(self.cluster.send(region, b"", request).await?.error)
    }

    /// Returns the first key of `pairs` that is missing or has another value, although it has not expired.
    pub(crate) async fn first_differing(&self, region: &Region, pairs: &[Pair]) -> Attempt<Option<Bytes>> {
        let (context, keys) = (Some(self.cluster.context(region, b"")), pairs.iter().map(|pair| pair.key.clone()));
        let request = kv::RawBatchGetRequest { context, keys: keys.collect(), cf: self.name() };
        let response = self.cluster.leader_of(region).await?.raw_batch_get(call_context(), &request).await?;
        client::check(response.region_error)?;
        check_pairs(&response.pairs)?;
        let (now, mut found) = (self.now().await?, response.pairs.into_iter().peekable());
        let differing = pairs.iter().find(|expected| {
            let stored = found.next_if(|pair| pair.key == expected.key);
            expected.is_alive(now + EXPIRY_SLACK_SECONDS) && stored.is_none_or(|pair| pair.value != expected.value)
        });
        Ok(differing.map(|pair| pair.key.clone()))
    }

    /// Returns the seconds that a key has left, 0 if it does not expire, or `None` if it is gone.
    async fn ttl(&self, region: &Region, key: &Bytes) -> Attempt<Option<u64>> {
        let context = Some(self.cluster.context(region, key));
        let request = kv::RawGetKeyTtlRequest { context, key: key.clone(), cf: self.name() };
        let response = self.cluster.leader_of(region).await?.raw_get_key_ttl(call_context(), &request).await?;
        client::check(response.region_error)?;
        check(response.error)?;
        Ok((!response.not_found).then_some(response.ttl))
    }

    /// The cluster's API version is that of one store, and a request for a TTL ends a TiKV without TTLs.
    async fn check_has_ttls(&self, id: u64) -> Attempt<()> {
        let (store, tls) = (self.cluster.pd.store(id).await?, self.cluster.config.tls.as_ref());
        if tikv_stores::is_tikv(&store)
            && Box::pin(tikv_stores::api_version(&store, tls)).await.map_err(Failure::Transient)? != ApiVersion::V1ttl
        {
            return Err(Failure::Permanent(format!("store {id} differs in storage.enable-ttl; remove it")));
        }
        Ok(())
    }

    /// Returns the cluster's Unix time in seconds.
    async fn now(&self) -> Attempt<u64> {
        Ok(TimeStamp(self.cluster.pd.timestamps(1).await?).millis() / 1000)
    }

    /// API V2 refuses any name.
    fn name(&self) -> String {
        if self.cf == Cf::Default { String::new() } else { self.cf.name().into() }
    }
}

fn check(error: String) -> Attempt<()> {
    if error.is_empty() { Ok(()) } else { Err(Failure::Unknown(error)) }
}

fn check_pairs(pairs: &[KvPair]) -> Attempt<()> {
    let error = pairs.iter().find_map(|pair| pair.error.as_ref());
    error.map_or(Ok(()), |error| Err(Failure::Unknown(client::describe_key_error(error))))
}

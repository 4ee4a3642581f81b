//! The raw requests of API V1. Regions are found by the keys as they are, without the encoding of all other keys.

use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Failure, PageLimit, Region};
use futures_util::future::try_join_all;
use proto::kvrpcpb::{self as kv, ApiVersion, KvPair};

use crate::{Options, Result, Side};

/// The CFs that a raw client can name.
pub(super) const CFS: [&str; 3] = ["default", "write", "lock"];
/// No scan returns TTLs, so each key costs a request. This many are in flight for each region.
const TTLS_AT_ONCE: usize = 64;
/// What a pair costs in a request besides its key and value.
const PAIR_BYTES: usize = 16;

/// The Unix time in seconds at which a value expires, by this machine's clock; 0 for never.
pub(super) type Expiry = u64;

/// One CF of a cluster, for one task.
pub(super) struct RawCf<'a> {
    side: &'a Side,
    cf: &'static str,
    page_bytes: usize,
    limit: PageLimit,
}

impl<'a> RawCf<'a> {
    pub(super) fn new(side: &'a Side, cf: &'static str, options: &Options) -> RawCf<'a> {
        RawCf { side, cf, page_bytes: options.page_bytes, limit: PageLimit::default() }
    }

    /// Returns the first keys of a range, and their pairs.
    pub(super) async fn scan(&self, range: &KeyRange) -> Result<(KeyRange, Vec<KvPair>)> {
        let attempt = async || {
            let region = self.side.locate(&range.start).await?;
            let part = range.intersect(&region.range).filter(|part| part.start == range.start);
            let part = part.ok_or_else(|| Failure::Transient("PD returned the wrong region".into()))?;
            let scan = async |limit| self.scan_region(&region, &part, limit).await;
            let (pairs, next) = self.limit.scan(self.page_bytes, scan).await?;
            Ok((KeyRange { end: next.unwrap_or(part.end), ..part }, pairs))
        };
        self.side.retry("read the data", attempt).await
    }

    async fn scan_region(&self, region: &Region, part: &KeyRange, limit: u32) -> Attempt<Vec<KvPair>> {
        let (start_key, end_key) = (part.start.clone(), part.end.clone());
        // The checks must see the records of transactions too.
        let (context, cf) = (client::direct_context(), self.cf.into());
        let request = kv::RawScanRequest { context, start_key, end_key, limit, cf, ..Default::default() };
        let pairs = self.side.send(region, &part.start, request).await?.kvs;
        if let Some(error) = pairs.iter().find_map(|pair| pair.error.as_ref()) {
            return Err(Failure::Unknown(client::describe_key_error(error)));
        }
        Ok(pairs)
    }

    /// Returns the expiry of each of the ascending keys, or `None` if it is gone. The time is never too early.
    pub(super) async fn expiries(&self, keys: &[&Bytes]) -> Result<Vec<Option<Expiry>>> {
        // The request would end a TiKV without TTLs.
        if self.side.api != ApiVersion::V1ttl {
            return Ok(vec![Some(0); keys.len()]);
        }
        let mut expiries = Vec::with_capacity(keys.len());
        while let rest @ [first, ..] = &keys[expiries.len()..] {
            let attempt = async || {
                let (region, mut found) = (self.side.locate(first).await?, Vec::new());
                let inside = &rest[..rest.partition_point(|key| is_below(key, &region)).max(1)];
                for keys in inside.chunks(TTLS_AT_ONCE) {
                    found.extend(try_join_all(keys.iter().map(|key| self.expiry(&region, key))).await?);
                }
                Ok(found)
            };
            expiries.extend(self.side.retry("read the TTLs", attempt).await?);
        }
        Ok(expiries)
    }

    async fn expiry(&self, region: &Region, key: &Bytes) -> Attempt<Option<Expiry>> {
        let context = Some(self.side.context(region, key));
        let request = kv::RawGetKeyTtlRequest { context, key: key.clone(), cf: self.cf.into() };
        let response = self.side.leader_of(region).await?.raw_get_key_ttl(self.side.call_context(), &request).await?;
        client::check(response.region_error)?;
        check(response.error)?;
        let expiry = if response.ttl == 0 { 0 } else { now().saturating_add(response.ttl) };
        Ok((!response.not_found).then_some(expiry))
    }

    /// Writes pairs in ascending order.
    pub(super) async fn put(&self, pairs: &[(&KvPair, Expiry)]) -> Result<()> {
        let send = async |region: &Region, batch: &[(&KvPair, Expiry)]| {
            // A TTL of 0 means none, so a value that is about to expire gets a last second.
            let ttl = |expiry: Expiry| if expiry == 0 { 0 } else { expiry.saturating_sub(now()).max(1) };
            let (pairs, ttls) = batch.iter().map(|(pair, expiry)| (KvPair::clone(pair), ttl(*expiry))).unzip();
            let request = kv::RawBatchPutRequest { pairs, ttls, cf: self.cf.into(), ..Default::default() };
            check(self.side.send(region, &[], request).await?.error)
        };
        self.in_batches(pairs, |(pair, _)| (&pair.key, pair.value.len()), send).await
    }

    /// Deletes keys in ascending order.
    pub(super) async fn delete(&self, keys: &[Bytes]) -> Result<()> {
        let send = async |region: &Region, keys: &[Bytes]| {
            let request = kv::RawBatchDeleteRequest { keys: keys.into(), cf: self.cf.into(), ..Default::default() };
            check(self.side.send(region, &[], request).await?.error)
        };
        self.in_batches(keys, |key| (key, 0), send).await
    }

    /// Sends about a page of one region at a time. `describe` returns an item's key and the size of its value.
    async fn in_batches<T>(
        &self,
        mut items: &[T],
        describe: impl Fn(&T) -> (&Bytes, usize),
        send: impl AsyncFn(&Region, &[T]) -> Attempt<()>,
    ) -> Result<()> {
        while let [first, ..] = items {
            let attempt = async || {
                let (region, mut bytes) = (self.side.locate(describe(first).0).await?, 0);
                let fits = |(key, value_bytes): &(&Bytes, usize)| {
                    bytes += PAIR_BYTES + key.len() + value_bytes;
                    bytes <= self.page_bytes && is_below(key, &region)
                };
                let length = items.iter().map(&describe).take_while(fits).count().max(1);
                send(&region, &items[..length]).await.map(|()| length)
            };
            items = &items[self.side.retry("write the data", attempt).await?..];
        }
        Ok(())
    }
}

pub(super) fn size_of_pairs(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

pub(super) fn now() -> u64 {
    executor::unix_time().seconds()
}

fn is_below(key: &[u8], region: &Region) -> bool {
    region.range.end.is_empty() || *key < *region.range.end
}

fn check(error: String) -> Attempt<()> {
    if error.is_empty() { Ok(()) } else { Err(Failure::Unknown(error)) }
}

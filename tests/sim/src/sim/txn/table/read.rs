//! A table's scans and coprocessor requests.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::raw::Checksum;
use prost::Message as _;
use proto::rpc::{CallContext, Status};
use proto::{coprocessor as cop, errorpb, kvrpcpb as kv, tipb};

use super::{GARBAGE_ROW, ROWS, Table};
use crate::client::Stub;
use crate::sim::Feature;
use crate::sim::txn::requests::{RpcError, STALE_READ_BASE, clamp_to_region, route};

/// The type of a coprocessor request for a checksum.
const CHECKSUM: i64 = 105;

/// An entry of TiDB's result cache.
#[derive(Clone)]
pub(super) struct CachedChecksum {
    region: u64,
    range: cop::KeyRange,
    version: u64,
    data: Bytes,
}

impl Table {
    /// Draws the leader, or a peer for a replica read or a stale read.
    pub(super) fn draw_replica(&self) -> Option<u64> {
        self.client.one_in(2).then(|| self.client.below(2 * STALE_READ_BASE))
    }

    /// Sends a request for the part of `[start, end)` that is in `start`'s region. `rpc` gets the end of that part,
    /// which is also returned.
    pub(super) async fn send_for_range<T>(
        &self,
        (start, end): (&Bytes, &Bytes),
        replica: Option<u64>,
        rpc: impl AsyncFn(Stub, kv::Context, CallContext, Bytes) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Result<(Bytes, T), RpcError> {
        let (cached, client) = (self.client.locate(start).await?, &self.client.inner);
        let (upper, mut call) = (clamp_to_region(&cached, end)?, client.call(route(replica)));
        let response =
            client.send(&mut call, &cached, async |stub, context, cx| rpc(stub, context, cx, upper.clone()).await);
        let response = Box::pin(response).await.map_err(|failure| RpcError::Unknown(failure.reason))?;
        Ok((upper, response))
    }

    /// # Panics
    /// Unless `error` refuses a timestamp that is below the safe point.
    pub(super) fn check_refusal(&self, ts: u64, error: &str) {
        let safe_point = self.holds().safe_point();
        // A rewind gives up the history before it.
        let is_rewound = self.history.plan.has(Feature::Mirror) && error.contains("the mirror has not copied");
        assert!(
            is_rewound || (error.contains("GC") && ts < safe_point),
            "a request at {ts} failed at safe point {safe_point}: {error}"
        );
    }

    /// Scans the table at `ts`, forwards or backwards, and checks the rows.
    pub(super) async fn scan(&self, ts: u64, replica: Option<u64>) -> Result<(), RpcError> {
        let (mut cursor, end, reverse) = (self.key(0), self.key(GARBAGE_ROW + 1), self.client.one_in(2));
        while cursor < end {
            let response = self.send_for_range((&cursor, &end), replica, async |stub, context, cx, upper| {
                let (start_key, end_key) = if reverse { (upper, cursor.clone()) } else { (cursor.clone(), upper) };
                let (context, limit) = (Some(context), u32::from(u16::MAX));
                let request =
                    kv::ScanRequest { context, start_key, end_key, limit, reverse, version: ts, ..Default::default() };
                let mut response = stub.kv_scan(cx, &request).await?;
                Ok((response.region_error.take(), response))
            });
            let (upper, kv::ScanResponse { error, pairs, .. }) = response.await?;
            match error.or_else(|| pairs.iter().find_map(|pair| pair.error.as_deref().cloned())) {
                Some(error) if error.locked.is_some() => return Err(self.remove_late_lock(error.locked).await),
                Some(error) => {
                    self.check_refusal(ts, &format!("{error:?}"));
                    base::rare::reached("read refused below the safe point");
                }
                None => {
                    let reader = format!("a scan (reverse: {reverse}, replica: {replica:?})");
                    assert!(
                        pairs.is_sorted_by(|a, b| if reverse { a.key > b.key } else { a.key < b.key }),
                        "{reader}: {pairs:?}"
                    );
                    let mut found: BTreeMap<Bytes, Bytes> =
                        pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
                    for key in self.keys_in(&cursor, &upper) {
                        self.rows.borrow().check(&reader, &key, ts, found.remove(&key));
                    }
                    // The rest are keys for GC whose deletion has not committed.
                    found.into_iter().for_each(|(key, value)| self.rows.borrow().check(&reader, &key, ts, Some(value)));
                }
            }
            cursor = upper;
        }
        Ok(())
    }

    /// Scans the table at each replica, as often as it takes to be cached. Does not wait for one that is cut off.
    pub(super) async fn scan_all_replicas(&self) {
        let now = self.timestamp().await;
        let at_replica = async |replica| {
            for _ in 0..3 {
                drop(self.scan(now, Some(replica)).await);
            }
        };
        drop(executor::timeout(Duration::from_millis(100), join_all((0..3).map(&at_replica))).await);
    }

    /// Checks the checksum of the table's first region at `now`. Uses the last result if the store confirms it.
    pub(super) async fn checksum(&self, now: u64) -> Result<(), RpcError> {
        let (start, end, cached) = (self.key(0), self.key(ROWS), self.cached.borrow().clone());
        let response = self.send_for_range((&start, &end), self.draw_replica(), async |stub, context, cx, end| {
            let (region, range) = (context.region_id, cop::KeyRange { start: start.clone(), end });
            let cached = cached.as_ref().filter(|cached| cached.region == region && cached.range == range);
            let request = cop::Request {
                context: Some(context),
                tp: CHECKSUM,
                // An empty rule makes the sum cover the keyspace prefix.
                data: tipb::ChecksumRequest { rule: Some(Default::default()), ..Default::default() }
                    .encode_to_vec()
                    .into(),
                ranges: vec![range.clone()],
                start_ts: now,
                is_cache_enabled: true,
                cache_if_match_version: cached.map_or(0, |cached| cached.version),
                ..Default::default()
            };
            let mut response = stub.coprocessor(cx, &request).await?;
            let data = cached.filter(|_| response.is_cache_hit).map_or(&response.data, |cached| &cached.data).clone();
            let result = CachedChecksum { region, range, version: response.cache_last_version, data };
            Ok((response.region_error.take(), (response, result)))
        });
        let (upper, (response, result)) = response.await?;
        if response.locked.is_some() {
            return Err(self.remove_late_lock(response.locked).await);
        }
        if !response.other_error.is_empty() {
            self.check_refusal(now, &response.other_error);
            return Ok(());
        }
        if response.is_cache_hit {
            base::rare::reached("coprocessor cache hit");
        }
        if let Some(expected) = self.expected_checksum(&start, &upper, now) {
            let found = tipb::ChecksumResponse::decode(result.data.clone()).expect("a checksum");
            let is_hit = response.is_cache_hit;
            assert_eq!(
                (found.checksum, found.total_kvs),
                (expected.checksum, expected.pairs),
                "checksum of {start:?} at {now}, cached: {is_hit}"
            );
        }
        self.cached.replace(Some(result));
        Ok(())
    }

    /// Returns `None` if a row is in doubt.
    fn expected_checksum(&self, start: &Bytes, end: &Bytes, ts: u64) -> Option<Checksum> {
        let mut sum = Checksum::default();
        for key in self.keys_in(start, end) {
            let values = Some(self.rows.borrow().at(&key, ts)).filter(|values| values.len() == 1)?;
            values.iter().flatten().for_each(|value| sum.add(&key, value));
        }
        Some(sum)
    }
}

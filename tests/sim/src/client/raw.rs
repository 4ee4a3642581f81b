//! The raw API of client-go's `rawkv` package, plus single attempts at chosen peers.

use bytes::Bytes;
use proto::rpc::{CallContext, Status};
use proto::{errorpb, kvrpcpb as kv, metapb};

use super::{Call, CallResult, Client, NextStep, Outcome, Route, Stub, Wait};

const SCAN_LIMIT: usize = 1000;
/// Prefix of the error for a write whose outcome the store does not know.
const UNDETERMINED: &str = "result undetermined";

/// A response: its region error, its `error` text, and its result.
type Response<T> = Result<(Option<errorpb::Error>, (String, T)), Status>;

impl Client {
    /// Locates `key` and sends the request until it gets a response or exhausts the call's budget.
    ///
    /// # Panics
    /// If the response has an error that a valid request cannot get.
    async fn run<T>(
        &self,
        mut call: Call,
        key: &[u8],
        rpc: impl AsyncFn(Stub, kv::Context, CallContext, &metapb::Region) -> Response<T>,
    ) -> Outcome<T> {
        let result = loop {
            let result = match self.locate(&self.codec.region_key(key), &mut call.backoff).await {
                Ok(cached) => {
                    self.send(&mut call, &cached, async |stub, context, cx| {
                        rpc(stub, context, cx, &cached.region).await
                    })
                    .await
                }
                Err(failure) => Err(failure),
            };
            match result {
                Ok((error, value)) if error.is_empty() => break Ok(value),
                // A node may still have the role that a mirror has just ended.
                Ok((error, _)) if self.expects_refusals && error.starts_with("this cluster ") => break Err(error),
                Ok((error, _)) => {
                    assert!(error.starts_with(UNDETERMINED), "a valid request failed: {error}");
                    call.unknown_attempts += 1;
                    break Err(error);
                }
                Err(failure) if failure.next != NextStep::GiveUp && call.backoff.wait(Wait::RegionMiss).await => {}
                Err(failure) => break Err(failure.reason),
            }
        };
        let result = match result {
            Ok(value) => CallResult::Done(value),
            Err(reason) if call.unknown_attempts > 0 => CallResult::Unknown(reason),
            Err(reason) => CallResult::Rejected(reason),
        };
        Outcome { result, unknown_attempts: call.unknown_attempts }
    }

    /// Sets `key`.
    pub async fn put(&self, key: &Bytes, value: &Bytes) -> Outcome<()> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Sets `key` for `ttl` seconds, or for good if that is 0.
    pub async fn put_with_ttl(&self, key: &Bytes, value: &Bytes, ttl: u64) -> Outcome<()> {
        self.write(Route::Leader, true, key, Some((value, ttl)), false).await
    }

    /// Removes `key`.
    pub async fn delete(&self, key: &Bytes) -> Outcome<()> {
        self.write(Route::Leader, true, key, None, false).await
    }

    /// Sets `key`, or deletes it if `value` is `None`, atomically with respect to compare-and-swap.
    pub async fn write_atomically(&self, key: &Bytes, value: Option<&Bytes>) -> Outcome<()> {
        self.write(Route::Leader, true, key, value.map(|value| (value, 0)), true).await
    }

    /// Like [`Client::write_atomically`], but makes a single attempt at the region's peer number `peer`.
    pub async fn write_once(&self, key: &Bytes, value: Option<&Bytes>, peer: usize) -> Outcome<()> {
        self.write(Route::AsLeader(peer), false, key, value.map(|value| (value, 0)), true).await
    }

    async fn write(
        &self,
        route: Route,
        retries: bool,
        key: &Bytes,
        value_and_ttl: Option<(&Bytes, u64)>,
        for_cas: bool,
    ) -> Outcome<()> {
        let call = if value_and_ttl.is_some() { self.call(route) } else { self.write_call(route) };
        self.run(if retries { call } else { call.once() }, key, async |stub, context, cx, _| {
            let (context, key) = (Some(context), self.codec.request_key(key));
            let Some((value, ttl)) = value_and_ttl else {
                let request = kv::RawDeleteRequest { context, key, for_cas, ..Default::default() };
                let response = stub.raw_delete(cx, &request).await?;
                return Ok((response.region_error, (response.error, ())));
            };
            let request = kv::RawPutRequest { context, key, value: value.clone(), ttl, for_cas, ..Default::default() };
            let response = stub.raw_put(cx, &request).await?;
            Ok((response.region_error, (response.error, ())))
        })
        .await
    }

    /// Reads `key` from the leader or, if `replica` is set, first from the peer with that number.
    pub async fn get(&self, key: &Bytes, replica: Option<usize>) -> CallResult<Option<Bytes>> {
        self.read(self.call(replica.map_or(Route::Leader, Route::ReplicaRead)), key).await
    }

    /// Reads `key` in a single attempt, from peer number `peer` if set and otherwise from the leader. The peer serves
    /// the read if it believes it is the leader, or if `is_replica` is set.
    pub async fn read_once(&self, key: &Bytes, peer: Option<usize>, is_replica: bool) -> CallResult<Option<Bytes>> {
        let route = peer.map_or(Route::Leader, if is_replica { Route::ReplicaRead } else { Route::AsLeader });
        self.read(self.call(route).once(), key).await
    }

    async fn read(&self, call: Call, key: &Bytes) -> CallResult<Option<Bytes>> {
        let outcome = self.run(call, key, async |stub, context, cx, _| {
            let request =
                kv::RawGetRequest { context: Some(context), key: self.codec.request_key(key), ..Default::default() };
            let response = stub.raw_get(cx, &request).await?;
            Ok((response.region_error, (response.error, (!response.not_found).then_some(response.value))))
        });
        outcome.await.result
    }

    /// Sets `key` to `value`, or deletes it, if it holds `expected`. The result is whether it did, and the previous value.
    pub async fn swap(
        &self,
        key: &Bytes,
        expected: Option<Bytes>,
        value: Option<Bytes>,
    ) -> Outcome<(bool, Option<Bytes>)> {
        self.run(self.write_call(Route::Leader), key, async |stub, context, cx, _| {
            let request = kv::RawCasRequest {
                context: Some(context),
                key: self.codec.request_key(key),
                value: value.clone().unwrap_or_default(),
                delete: value.is_none(),
                previous_not_exist: expected.is_none(),
                previous_value: expected.clone().unwrap_or_default(),
                ..Default::default()
            };
            let response = stub.raw_compare_and_swap(cx, &request).await?;
            let found = (!response.previous_not_exist).then_some(response.previous_value);
            Ok((response.region_error, (response.error, (response.succeed, found))))
        })
        .await
    }

    /// Returns all pairs from `start` on, across regions.
    pub async fn scan_all(&self, start: &Bytes) -> CallResult<Vec<(Bytes, Bytes)>> {
        self.scan(start, &Bytes::new()).await
    }

    /// Returns all pairs in `[start, end)`. An empty `end` is unbounded.
    pub async fn scan(&self, start: &Bytes, end: &Bytes) -> CallResult<Vec<(Bytes, Bytes)>> {
        self.scan_regions(start, end, false).await
    }

    /// Like [`Client::scan`], and in the same order. With `reverse`, each region is read backwards in one request.
    pub async fn scan_regions(&self, start: &Bytes, end: &Bytes, reverse: bool) -> CallResult<Vec<(Bytes, Bytes)>> {
        let mut cursor = start.clone();
        let mut pairs = Vec::new();
        loop {
            let outcome = self.run(self.call(Route::Leader), &cursor, async |stub, context, cx, region| {
                let upper = min_end_key(&self.codec.application_end(&region.end_key), end);
                let mut request = kv::RawScanRequest {
                    context: Some(context),
                    start_key: self.codec.request_key(&cursor),
                    end_key: self.codec.request_end(&upper),
                    limit: SCAN_LIMIT as u32,
                    ..Default::default()
                };
                if reverse {
                    (request.reverse, request.limit) = (true, u32::MAX);
                    std::mem::swap(&mut request.start_key, &mut request.end_key);
                }
                let mut response = stub.raw_scan(cx, &request).await?;
                if reverse {
                    response.kvs.reverse();
                }
                Ok((response.region_error, (String::new(), (response.kvs, upper))))
            });
            let (found, upper) = match outcome.await.result {
                CallResult::Done(found) => found,
                CallResult::Rejected(reason) => return CallResult::Rejected(reason),
                CallResult::Unknown(reason) => return CallResult::Unknown(reason),
            };
            let is_full = found.len() == SCAN_LIMIT;
            pairs.extend(found.into_iter().map(|pair| (self.codec.application_key(pair.key), pair.value)));
            cursor = match pairs.last() {
                Some((last, _)) if is_full => [&last[..], &[0]].concat().into(),
                _ if upper == *end => return CallResult::Done(pairs),
                _ => upper,
            };
        }
    }

    /// Deletes `[start, end)` region by region. A failure after the first region has an unknown outcome.
    pub async fn delete_range(&self, start: &Bytes, end: &Bytes) -> Outcome<()> {
        let (mut cursor, mut unknown_attempts) = (start.clone(), 0);
        while cursor < *end {
            let outcome = self.run(self.write_call(Route::Leader), &cursor, async |stub, context, cx, region| {
                let upper = min_end_key(&self.codec.application_end(&region.end_key), end);
                let request = kv::RawDeleteRangeRequest {
                    context: Some(context),
                    start_key: self.codec.request_key(&cursor),
                    end_key: self.codec.request_end(&upper),
                    ..Default::default()
                };
                let response = stub.raw_delete_range(cx, &request).await?;
                Ok((response.region_error, (response.error, upper)))
            });
            let outcome = outcome.await;
            unknown_attempts += outcome.unknown_attempts;
            match outcome.result {
                CallResult::Done(upper) => cursor = upper,
                CallResult::Rejected(reason) if cursor == *start => {
                    return Outcome { result: CallResult::Rejected(reason), unknown_attempts };
                }
                CallResult::Rejected(reason) | CallResult::Unknown(reason) => {
                    return Outcome { result: CallResult::Unknown(reason), unknown_attempts: unknown_attempts.max(1) };
                }
            }
        }
        Outcome { result: CallResult::Done(()), unknown_attempts }
    }
}

/// Returns the smaller of two end keys. An empty key is unbounded.
fn min_end_key(a: &Bytes, b: &Bytes) -> Bytes {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (_, true) => a.clone(),
        _ => a.min(b).clone(),
    }
}

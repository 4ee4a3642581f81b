//! The raw API, as client-go's `rawkv` package has it, and single attempts at chosen peers.

use bytes::Bytes;
use proto::rpc::{CallContext, Status};
use proto::{errorpb, kvrpcpb as kv, metapb};

use super::{Call, Client, Fate, Next, Outcome, Route, Stub, Wait};

/// Pairs in one response to a scan.
const SCAN_LIMIT: usize = 1000;
/// How the error of a write begins whose outcome the store does not know.
const UNDETERMINED: &str = "result undetermined";

/// A response: its region error, its `error` text, and its result.
type Response<T> = Result<(Option<errorpb::Error>, (String, T)), Status>;

impl Client {
    /// Locates `key` and sends the request, until there is a response or the call's budget is spent.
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
            let result = match self.locate(key, &mut call.backoff).await {
                Ok(place) => {
                    self.send(&mut call, &place, async |stub, context, cx| rpc(stub, context, cx, &place.region).await)
                        .await
                }
                Err(failure) => Err(failure),
            };
            match result {
                Ok((error, result)) if error.is_empty() => break Ok(result),
                Ok((error, _)) => {
                    assert!(error.starts_with(UNDETERMINED), "a valid request fails: {error}");
                    call.unknown_attempts += 1;
                    break Err(error);
                }
                Err(failure) if failure.next != Next::GiveUp && call.backoff.wait(Wait::RegionMiss).await => {}
                Err(failure) => break Err(failure.why),
            }
        };
        let fate = match result {
            Ok(result) => Fate::Done(result),
            Err(why) if call.unknown_attempts > 0 => Fate::Unknown(why),
            Err(why) => Fate::Refused(why),
        };
        Outcome { fate, unknown_attempts: call.unknown_attempts }
    }

    /// Sets `key`.
    pub async fn put(&self, key: &Bytes, value: &Bytes) -> Outcome<()> {
        self.write(Route::Leader, true, key, Some(value), false).await
    }

    /// Removes `key`.
    pub async fn delete(&self, key: &Bytes) -> Outcome<()> {
        self.write(Route::Leader, true, key, None, false).await
    }

    /// Sets `key`, or removes it if there is no value, never in the middle of a compare-and-swap.
    pub async fn write_atomically(&self, key: &Bytes, value: Option<&Bytes>) -> Outcome<()> {
        self.write(Route::Leader, true, key, value, true).await
    }

    /// The same in one attempt at the region's peer with this number.
    pub async fn write_once(&self, key: &Bytes, value: Option<&Bytes>, peer: usize) -> Outcome<()> {
        self.write(Route::AsLeader(peer), false, key, value, true).await
    }

    async fn write(
        &self,
        route: Route,
        retries: bool,
        key: &Bytes,
        value: Option<&Bytes>,
        for_cas: bool,
    ) -> Outcome<()> {
        let call = if value.is_some() { self.call(route) } else { self.write_call(route) };
        self.run(if retries { call } else { call.once() }, key, async |stub, context, cx, _| {
            let (context, key) = (Some(context), key.clone());
            let Some(value) = value.cloned() else {
                let request = kv::RawDeleteRequest { context, key, for_cas, ..Default::default() };
                let response = stub.raw_delete(cx, &request).await?;
                return Ok((response.region_error, (response.error, ())));
            };
            let request = kv::RawPutRequest { context, key, value, for_cas, ..Default::default() };
            let response = stub.raw_put(cx, &request).await?;
            Ok((response.region_error, (response.error, ())))
        })
        .await
    }

    /// Reads `key` at the leader of its region or, with a `replica`, first at the peer with that number.
    pub async fn get(&self, key: &Bytes, replica: Option<usize>) -> Fate<Option<Bytes>> {
        self.read(self.call(replica.map_or(Route::Leader, Route::ReplicaRead)), key).await
    }

    /// Reads `key` in one attempt, from the region's peer with this number instead of its leader if there is one: a peer
    /// that takes itself for the leader answers, with `is_replica` any other one as well.
    pub async fn read_once(&self, key: &Bytes, peer: Option<usize>, is_replica: bool) -> Fate<Option<Bytes>> {
        let route = peer.map_or(Route::Leader, if is_replica { Route::ReplicaRead } else { Route::AsLeader });
        self.read(self.call(route).once(), key).await
    }

    async fn read(&self, call: Call, key: &Bytes) -> Fate<Option<Bytes>> {
        let outcome = self.run(call, key, async |stub, context, cx, _| {
            let request = kv::RawGetRequest { context: Some(context), key: key.clone(), ..Default::default() };
            let response = stub.raw_get(cx, &request).await?;
            Ok((response.region_error, (response.error, (!response.not_found).then_some(response.value))))
        });
        outcome.await.fate
    }

    /// Sets `key` to `value` if it is `expected`. The result says whether it was, and what was found.
    pub async fn swap(&self, key: &Bytes, expected: Option<Bytes>, value: &Bytes) -> Outcome<(bool, Option<Bytes>)> {
        self.run(self.write_call(Route::Leader), key, async |stub, context, cx, _| {
            let request = kv::RawCasRequest {
                context: Some(context),
                key: key.clone(),
                value: value.clone(),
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

    /// All pairs from `start` on, over all regions.
    pub async fn scan_all(&self, start: &Bytes) -> Fate<Vec<(Bytes, Bytes)>> {
        self.scan(start, &Bytes::new()).await
    }

    /// All pairs from `start` to below `end`; no end if that is empty.
    pub async fn scan(&self, start: &Bytes, end: &Bytes) -> Fate<Vec<(Bytes, Bytes)>> {
        let mut at = start.clone();
        let mut pairs = Vec::new();
        loop {
            let outcome = self.run(self.call(Route::Leader), &at, async |stub, context, cx, region| {
                let upper = lower_end(&region.end_key, end);
                let request = kv::RawScanRequest {
                    context: Some(context),
                    start_key: at.clone(),
                    end_key: upper.clone(),
                    limit: SCAN_LIMIT as u32,
                    ..Default::default()
                };
                let response = stub.raw_scan(cx, &request).await?;
                Ok((response.region_error, (String::new(), (response.kvs, upper))))
            });
            let (found, upper) = match outcome.await.fate {
                Fate::Done(found) => found,
                Fate::Refused(why) => return Fate::Refused(why),
                Fate::Unknown(why) => return Fate::Unknown(why),
            };
            let is_full = found.len() == SCAN_LIMIT;
            pairs.extend(found.into_iter().map(|pair| (pair.key, pair.value)));
            at = match pairs.last() {
                Some((last, _)) if is_full => [&last[..], &[0]].concat().into(),
                _ if upper == *end => return Fate::Done(pairs),
                _ => upper,
            };
        }
    }

    /// Removes what is from `start` to below `end`, region by region. If it fails after the first region, its fate is unknown.
    pub async fn delete_range(&self, start: &Bytes, end: &Bytes) -> Outcome<()> {
        let (mut at, mut unknown_attempts) = (start.clone(), 0);
        while at < *end {
            let outcome = self.run(self.write_call(Route::Leader), &at, async |stub, context, cx, region| {
                let upper = lower_end(&region.end_key, end);
                let request = kv::RawDeleteRangeRequest {
                    context: Some(context),
                    start_key: at.clone(),
                    end_key: upper.clone(),
                    ..Default::default()
                };
                let response = stub.raw_delete_range(cx, &request).await?;
                Ok((response.region_error, (response.error, upper)))
            });
            let outcome = outcome.await;
            unknown_attempts += outcome.unknown_attempts;
            match outcome.fate {
                Fate::Done(upper) => at = upper,
                Fate::Refused(why) if at == *start => return Outcome { fate: Fate::Refused(why), unknown_attempts },
                Fate::Refused(why) | Fate::Unknown(why) => {
                    return Outcome { fate: Fate::Unknown(why), unknown_attempts: unknown_attempts.max(1) };
                }
            }
        }
        Outcome { fate: Fate::Done(()), unknown_attempts }
    }
}

/// The lower one of two ends of ranges, of which an empty one is no end.
fn lower_end(a: &Bytes, b: &Bytes) -> Bytes {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (_, true) => a.clone(),
        _ => a.min(b).clone(),
    }
}

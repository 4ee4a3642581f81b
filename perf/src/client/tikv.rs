//! A client for any TiKV-compatible cluster. It caches regions and sends requests as unary calls or through
//! BatchCommands.
//!
//! The client is kept minimal to use little CPU. It retries only region errors; any other error stops the load.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem::take;
use std::net::SocketAddr;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::lock::Mutex;
use pd_client::PdClient;
use proto::kvrpcpb::{self as kv, Context};
use proto::shallow::{self, tag};
use proto::{errorpb, metapb, rpc};

use crate::client::http2::{self, GrpcConnection, Http2};

const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";
/// Attempts to reach a region's leader. With the backoff they take 15 s, which outlasts an election in TiKV.
const ATTEMPTS: u32 = 3000;
const PAUSE: Duration = Duration::from_millis(5);

/// How requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RpcMode {
    /// One gRPC call per request.
    Unary,
    /// Concurrent requests share a BatchCommands message.
    Batched,
}

impl RpcMode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            RpcMode::Unary => "unary",
            RpcMode::Batched => "batched",
        }
    }
}

/// What to do with a request that the server refuses with `ServerIsBusy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnBusy {
    Retry,
    /// The request gets no response.
    GiveUp,
}

/// A request addressed to one region. Its `context` is field 1, and is left unset for the client to add.
pub(crate) trait RegionRequest: prost::Message {
    type Response: prost::Message + Default;
    /// The gRPC method, and the field number in BatchCommands.
    const PATH: &'static str;
    const TAG: u32;

    fn region_error(response: &Self::Response) -> Option<&errorpb::Error>;
}

macro_rules! requests {
    ($($request:ident, $response:ident, $method:literal, $tag:expr;)+) => {$(
        impl RegionRequest for kv::$request {
            type Response = kv::$response;
            const PATH: &'static str = concat!("/tikvpb.Tikv/", $method);
            const TAG: u32 = $tag;

            fn region_error(response: &kv::$response) -> Option<&errorpb::Error> {
                response.region_error.as_ref()
            }
        }
    )+};
}

requests! {
    RawGetRequest, RawGetResponse, "RawGet", tag::RAW_GET;
    RawPutRequest, RawPutResponse, "RawPut", tag::RAW_PUT;
    RawDeleteRequest, RawDeleteResponse, "RawDelete", tag::RAW_DELETE;
    RawBatchGetRequest, RawBatchGetResponse, "RawBatchGet", tag::RAW_BATCH_GET;
    RawBatchPutRequest, RawBatchPutResponse, "RawBatchPut", tag::RAW_BATCH_PUT;
    RawBatchDeleteRequest, RawBatchDeleteResponse, "RawBatchDelete", tag::RAW_BATCH_DELETE;
    RawScanRequest, RawScanResponse, "RawScan", tag::RAW_SCAN;
    GetRequest, GetResponse, "KvGet", tag::GET;
    BatchGetRequest, BatchGetResponse, "KvBatchGet", tag::BATCH_GET;
    ScanRequest, ScanResponse, "KvScan", tag::SCAN;
    PrewriteRequest, PrewriteResponse, "KvPrewrite", tag::PREWRITE;
    CommitRequest, CommitResponse, "KvCommit", tag::COMMIT;
    BatchRollbackRequest, BatchRollbackResponse, "KvBatchRollback", tag::BATCH_ROLLBACK;
    // BatchCommands does not support SplitRegion.
    SplitRegionRequest, SplitRegionResponse, "SplitRegion", 0;
}

impl RegionRequest for proto::coprocessor::Request {
    type Response = proto::coprocessor::Response;
    const PATH: &'static str = "/tikvpb.Tikv/Coprocessor";
    const TAG: u32 = tag::COPROCESSOR;

    fn region_error(response: &Self::Response) -> Option<&errorpb::Error> {
        response.region_error.as_ref()
    }
}

/// A region, and the connections to its leader's store.
struct CachedRegion {
    start: Bytes,
    end: Bytes,
    id: u64,
    store_id: u64,
    /// The encoded `context` field of a request to the leader.
    context: Bytes,
    connections: Rc<Vec<Rc<GrpcConnection>>>,
}

impl CachedRegion {
    fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    fn connection(&self, worker: usize) -> &Rc<GrpcConnection> {
        &self.connections[worker % self.connections.len()]
    }

    /// Encodes `request` with the region's context.
    fn encode(&self, request: &impl RegionRequest) -> Bytes {
        let mut body = Vec::with_capacity(self.context.len() + request.encoded_len());
        body.extend_from_slice(&self.context);
        request.encode_raw(&mut body);
        body.into()
    }

    /// Sends one request to the leader, without retries.
    async fn call<R: RegionRequest>(&self, (worker, mode): (usize, RpcMode), request: &R) -> Result<R::Response> {
        let connection = self.connection(worker);
        let body = match mode {
            RpcMode::Unary => http2::call(connection, R::PATH, self.encode(request)).await?,
            RpcMode::Batched => {
                let responses = http2::commands(connection, [(R::TAG, self.encode(request))]).await?;
                response_body::<R>(responses.into_iter().next())?
            }
        };
        Ok(rpc::decode::<R::Response>(body)?)
    }
}

/// The commands for one store: its connection, their tags and bodies, and each one's region and index in the request list.
type StoreBatch = (Rc<GrpcConnection>, Vec<(u32, Bytes)>, Vec<(Rc<CachedRegion>, usize)>);

/// A TiKV client with a region cache and a connection pool per store.
pub(crate) struct Tikv {
    pd: PdClient,
    tls: Option<net::Tls>,
    connections: usize,
    stores: RefCell<BTreeMap<u64, Rc<Vec<Rc<GrpcConnection>>>>>,
    /// Held while connecting. Otherwise hundreds of workers would each open a pool and exceed the server's connection
    /// limit.
    connecting: Mutex<()>,
    /// The region cache, keyed by start key.
    regions: RefCell<BTreeMap<Vec<u8>, Rc<CachedRegion>>>,
    /// How many requests have been routed, and the store of the last one.
    routed: Cell<(u64, u64)>,
}

impl Tikv {
    /// Connects to the cluster at the PD endpoints `pd`. The client opens `connections` connections to each store.
    pub(crate) async fn connect(pd: &[String], tls: Option<net::Tls>, connections: usize) -> Result<Tikv> {
        let channels = net::ChannelConfig { tls: tls.clone(), ..Default::default() };
        let pd = PdClient::connect(pd, channels).await?;
        Ok(Tikv::new(pd, tls, connections))
    }

    /// Returns a client with `connections` connections to each store. It shares this client's PD connection.
    pub(crate) fn with_connections(&self, connections: usize) -> Tikv {
        Tikv::new(self.pd.clone(), self.tls.clone(), connections)
    }

    fn new(pd: PdClient, tls: Option<net::Tls>, connections: usize) -> Tikv {
        let (stores, regions) = (RefCell::default(), RefCell::default());
        Tikv { pd, tls, connections, stores, connecting: Mutex::new(()), regions, routed: Cell::default() }
    }

    /// Returns a new timestamp. Concurrent callers share one TSO request.
    pub(crate) async fn timestamp(&self) -> Result<u64> {
        self.pd.timestamps(1).await.context("TSO request failed")
    }

    /// Returns the ID of the region that contains the encoded `key`.
    pub(crate) async fn region_id(&self, key: &[u8]) -> Result<u64> {
        Ok(self.locate(key).await?.id)
    }

    /// Returns the store ID of the leader of the region that contains the encoded `key`.
    pub(crate) async fn leader(&self, key: &[u8]) -> Result<u64> {
        Ok(self.locate(key).await?.store_id)
    }

    /// Returns the start and end keys of the region that contains the encoded `key`. They are current as of the last
    /// response from that region.
    pub(crate) async fn region_bounds(&self, key: &[u8]) -> Result<(Bytes, Bytes)> {
        self.locate(key).await.map(|region| (region.start.clone(), region.end.clone()))
    }

    /// Returns the status addresses of the stores that are not tombstones, without TiFlash's.
    pub(crate) async fn status_addresses(&self) -> Result<Vec<SocketAddr>> {
        let serves_keys = |store: &&metapb::Store| {
            store.state != metapb::StoreState::Tombstone as i32
                && !store.labels.iter().any(|label| label.key == "engine" && label.value.starts_with("tiflash"))
        };
        self.pd.stores().await?.iter().filter(serves_keys).map(|store| address(&store.status_address)).collect()
    }

    /// Returns whether TiDB uses the cluster.
    pub(crate) async fn has_tidb(&self) -> Result<bool> {
        self.pd.has_tidb().await.context("failed to ask PD whether TiDB uses the cluster")
    }

    /// Returns the end of the region of the encoded `key`.
    pub(crate) async fn region_end(&self, key: &[u8]) -> Result<Bytes> {
        Ok(self.locate(key).await?.end.clone())
    }

    /// Fails if a raw write could end a store.
    pub(crate) async fn check_raw_writes(&self) -> Result<()> {
        let stores = self.pd.stores().await.context("failed to list the stores")?;
        pd_client::tikv_stores::check_raw_writes(&stores, self.tls.as_ref()).await.map_err(anyhow::Error::msg)
    }

    /// Returns an error once no request has been sent for `limit`, because all wait for responses. Requests have no
    /// timeouts of their own, which would cost the generator CPU time.
    pub(crate) async fn watch_for_stall(&self, limit: Duration) -> anyhow::Error {
        let (mut seen, mut since) = (self.routed.get(), executor::now());
        while seen.0 == 0 || executor::now().since(since) < limit {
            executor::sleep(limit / 20).await;
            if self.routed.get() != seen {
                (seen, since) = (self.routed.get(), executor::now());
            }
        }
        let (seconds, store) = (limit.as_secs(), seen.1);
        anyhow!("no response has come for {seconds} s; the last request went to store {store}; see `basalt ctl health`")
    }

    /// Drops the cached region of `key` and the connections to its store. A load that continues after an error must
    /// call this, because broken connections are not reopened.
    pub(crate) fn disconnect(&self, key: &[u8]) {
        if let Some(cached) = self.remove_region(key) {
            self.stores.borrow_mut().retain(|_, pool| !Rc::ptr_eq(pool, &cached.connections));
        }
    }

    /// Sends a request to the region of the encoded `key` and returns the response. The worker number selects the
    /// connection.
    ///
    /// # Errors
    /// Fails on a transport error, or if region errors persist.
    pub(crate) async fn send<R: RegionRequest>(
        &self,
        route: (usize, RpcMode),
        key: &[u8],
        request: R,
    ) -> Result<R::Response> {
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            let region = self.locate(key).await?;
            let response = region.call(route, &request).await?;
            let Some(error) = R::region_error(&response) else { return Ok(response) };
            last = format!("{error:?}");
            self.on_region_error(&region, error);
            executor::sleep(PAUSE).await;
        }
        Err(anyhow!("{} failed after {ATTEMPTS} attempts: {last}", R::PATH))
    }

    /// Sends one request to each region that holds some of `items`, one region after the other, and returns the
    /// responses. `key` returns an item's encoded key, and `request` builds the request for one region's items.
    ///
    /// # Errors
    /// Fails on a transport error, or if region errors persist.
    pub(crate) async fn send_by_region<T: Clone, R: RegionRequest>(
        &self,
        route: (usize, RpcMode),
        mut items: Vec<T>,
        key: impl Fn(&T) -> Cow<'_, [u8]>,
        request: impl Fn(Vec<T>) -> R,
    ) -> Result<Vec<R::Response>> {
        let (mut responses, mut failures) = (Vec::with_capacity(1), 0);
        while let Some(first) = items.first().map(&key) {
            let region = self.locate(&first).await?;
            let is_inside = |item: &T| region.contains(&key(item));
            let (inside, outside) = items.iter().cloned().partition(is_inside);
            let response = region.call(route, &request(inside)).await?;
            if let Some(error) = R::region_error(&response) {
                failures += 1;
                ensure!(failures < ATTEMPTS, "{} failed after {ATTEMPTS} attempts: {error:?}", R::PATH);
                self.on_region_error(&region, error);
                executor::sleep(PAUSE).await;
            } else {
                responses.push(response);
                items = outside;
            }
        }
        Ok(responses)
    }

    /// Sends requests, each with its encoded key, concurrently. Returns the responses in any order.
    ///
    /// # Errors
    /// Fails on a transport error, or if region errors persist.
    pub(crate) async fn send_all<R: RegionRequest + Clone>(
        &self,
        worker: usize,
        mut requests: Vec<(Bytes, R)>,
        on_busy: OnBusy,
    ) -> Result<Vec<R::Response>> {
        let (mut responses, mut last) = (Vec::with_capacity(requests.len()), None);
        for _ in 0..ATTEMPTS {
            let mut batches = self.batch_by_store(worker, &requests).await?;
            let sent: Vec<_> = batches
                .iter_mut()
                .map(|(connection, commands, origins)| (http2::commands(connection, take(commands)), take(origins)))
                .collect();
            let mut failed = Vec::new();
            for (pending, origins) in sent {
                for (response, (region, index)) in pending.await?.into_iter().zip(origins) {
                    let response = rpc::decode::<R::Response>(response_body::<R>(Some(response))?)?;
                    match R::region_error(&response) {
                        None => responses.push(response),
                        Some(error) if error.server_is_busy.is_some() && on_busy == OnBusy::GiveUp => {}
                        Some(error) => {
                            self.on_region_error(&region, error);
                            failed.push(requests[index].clone());
                            last = Some(Box::new(error.clone()));
                        }
                    }
                }
            }
            if failed.is_empty() {
                return Ok(responses);
            }
            requests = failed;
            executor::sleep(PAUSE).await;
        }
        Err(anyhow!("{} failed after {ATTEMPTS} attempts: {:?}", R::PATH, last.unwrap_or_default()))
    }

    async fn batch_by_store<R: RegionRequest>(
        &self,
        worker: usize,
        requests: &[(Bytes, R)],
    ) -> Result<Vec<StoreBatch>> {
        let mut batches: Vec<StoreBatch> = Vec::with_capacity(1);
        for (index, (key, request)) in requests.iter().enumerate() {
            let region = self.locate(key).await?;
            let connection = region.connection(worker);
            let at = batches.iter().position(|(other, ..)| Rc::ptr_eq(other, connection)).unwrap_or_else(|| {
                let count = requests.len() - index;
                batches.push((Rc::clone(connection), Vec::with_capacity(count), Vec::with_capacity(count)));
                batches.len() - 1
            });
            batches[at].1.push((R::TAG, region.encode(request)));
            batches[at].2.push((region, index));
        }
        Ok(batches)
    }

    /// Drops `region` from the cache, unless the server is only busy or another request has already reloaded it.
    fn on_region_error(&self, region: &Rc<CachedRegion>, error: &errorpb::Error) {
        let mut regions = self.regions.borrow_mut();
        let is_cached = regions.get(&region.start[..]).is_some_and(|cached| Rc::ptr_eq(cached, region));
        if is_cached && error.server_is_busy.is_none() {
            regions.remove(&region.start[..]);
        }
    }

    /// Drops the cached region of `key` and backs off. The next request reloads the region from PD.
    pub(crate) async fn invalidate(&self, key: &[u8]) {
        self.remove_region(key);
        executor::sleep(PAUSE).await;
    }

    fn remove_region(&self, key: &[u8]) -> Option<Rc<CachedRegion>> {
        let start = region_at_or_before(&self.regions.borrow(), key).map(|(start, _)| start.clone());
        start.and_then(|start| self.regions.borrow_mut().remove(&start))
    }

    async fn locate(&self, key: &[u8]) -> Result<Rc<CachedRegion>> {
        let count = |store| self.routed.set((self.routed.get().0 + 1, store));
        if let Some(cached) = self.cached_region(key) {
            count(cached.store_id);
            return Ok(cached);
        }
        for _ in 0..ATTEMPTS {
            let found = self.pd.region(Bytes::copy_from_slice(key)).await?;
            if let Some((region, Some(leader))) = found {
                count(leader.store_id);
                let connections = self.store(leader.store_id).await?;
                let context = Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    peer: Some(leader),
                    ..Context::default()
                };
                let cached = Rc::new(CachedRegion {
                    start: region.start_key,
                    end: region.end_key,
                    id: region.id,
                    store_id: leader.store_id,
                    context: context_field(context),
                    connections,
                });
                self.regions.borrow_mut().insert(cached.start.to_vec(), Rc::clone(&cached));
                return Ok(cached);
            }
            executor::sleep(PAUSE).await;
        }
        Err(anyhow!("PD reports no leader for the region"))
    }

    fn cached_region(&self, key: &[u8]) -> Option<Rc<CachedRegion>> {
        let regions = self.regions.borrow();
        let (_, cached) = region_at_or_before(&regions, key)?;
        cached.contains(key).then(|| Rc::clone(cached))
    }

    async fn store(&self, id: u64) -> Result<Rc<Vec<Rc<GrpcConnection>>>> {
        let pool = || self.stores.borrow().get(&id).cloned();
        if let Some(pool) = pool() {
            return Ok(pool);
        }
        let _connecting = self.connecting.lock().await;
        if let Some(pool) = pool() {
            return Ok(pool);
        }
        let store = self.pd.store(id).await?;
        let address = address(&store.address)?;
        let connections = Rc::new(Http2::connect(address, self.tls.as_ref(), BATCH_COMMANDS, self.connections).await?);
        self.stores.borrow_mut().insert(id, Rc::clone(&connections));
        Ok(connections)
    }
}

/// Encodes the `context` field that all requests begin with.
fn context_field(context: Context) -> Bytes {
    rpc::encode(&kv::RawGetRequest { context: Some(context), ..Default::default() })
}

/// Returns the cached region with the greatest start key at or before `key`.
fn region_at_or_before<'a>(
    regions: &'a BTreeMap<Vec<u8>, Rc<CachedRegion>>,
    key: &[u8],
) -> Option<(&'a Vec<u8>, &'a Rc<CachedRegion>)> {
    regions.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
}

fn response_body<R: RegionRequest>(response: Option<shallow::Command>) -> Result<Bytes> {
    match response {
        Some(response) if response.tag == R::TAG => Ok(response.body),
        Some(response) => Err(anyhow!("{}: unexpected response tag {}", R::PATH, response.tag)),
        None => Err(anyhow!("{}: no response", R::PATH)),
    }
}

/// Resolves `host:port`, with or without a URL scheme.
pub(crate) fn address(text: &str) -> Result<SocketAddr> {
    use std::net::ToSocketAddrs as _;
    let bare = text.split_once("://").map_or(text, |(_, address)| address);
    let found = bare.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    found.with_context(|| format!("failed to resolve the address {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_encoded_with_the_context_of_its_region() {
        let (key, context) = (Bytes::from_static(b"k"), crate::workload::raw::typical_context());
        let (start, end, connections) = (Bytes::new(), Bytes::new(), Rc::default());
        let region =
            CachedRegion { start, end, id: 2, store_id: 1, context: context_field(context.clone()), connections };
        let put = kv::RawPutRequest { key: key.clone(), value: key.clone(), ..Default::default() };
        assert_eq!(region.encode(&put), rpc::encode(&kv::RawPutRequest { context: Some(context.clone()), ..put }));
        let scan = kv::ScanRequest { start_key: key, limit: 7, ..Default::default() };
        assert_eq!(region.encode(&scan), rpc::encode(&kv::ScanRequest { context: Some(context), ..scan }));
    }
}

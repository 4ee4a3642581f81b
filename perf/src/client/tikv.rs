//! A client for any TiKV-compatible cluster. It caches regions and sends requests as unary calls or through
//! BatchCommands.
//!
//! The client is kept minimal to use little CPU. It retries only region errors; any other error stops the load.

use std::borrow::Cow;
use std::cell::RefCell;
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
use proto::{errorpb, rpc};

use crate::client::http2::{self, GrpcConnection, Http2};

const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";
/// Attempts to reach a region's leader. With the backoff, they take a few seconds.
const ATTEMPTS: u32 = 500;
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

/// A request addressed to one region.
pub(crate) trait RegionRequest: prost::Message {
    type Response: prost::Message + Default;
    /// The gRPC method, and the field number in BatchCommands.
    const PATH: &'static str;
    const TAG: u32;

    fn set_context(&mut self, context: Context);
    fn region_error(response: &Self::Response) -> Option<&errorpb::Error>;
}

macro_rules! requests {
    ($($request:ident, $response:ident, $method:literal, $tag:expr;)+) => {$(
        impl RegionRequest for kv::$request {
            type Response = kv::$response;
            const PATH: &'static str = concat!("/tikvpb.Tikv/", $method);
            const TAG: u32 = $tag;

            fn set_context(&mut self, context: Context) {
                self.context = Some(context);
            }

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

/// A region, and the connections to its leader's store.
struct CachedRegion {
    start: Bytes,
    end: Bytes,
    context: Context,
    connections: Rc<Vec<Rc<GrpcConnection>>>,
}

impl CachedRegion {
    fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// Sends one request to the leader, without retries.
    async fn call<R: RegionRequest>(&self, (worker, mode): (usize, RpcMode), request: &mut R) -> Result<R::Response> {
        request.set_context(self.context.clone());
        let connection = &self.connections[worker % self.connections.len()];
        let body = match mode {
            RpcMode::Unary => http2::call(connection, R::PATH, rpc::encode(request)).await?,
            RpcMode::Batched => {
                let responses = http2::commands(connection, [(R::TAG, rpc::encode(request))]).await?;
                response_body::<R>(responses.into_iter().next())?
            }
        };
        Ok(rpc::decode::<R::Response>(body)?)
    }
}

/// The commands for one store: its connection, their tags and bodies, and their indexes in the request list.
type StoreBatch = (Rc<GrpcConnection>, Vec<(u32, Bytes)>, Vec<usize>);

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
        Tikv { pd, tls, connections, stores, connecting: Mutex::new(()), regions }
    }

    /// Returns a new timestamp. Concurrent callers share one TSO request.
    pub(crate) async fn timestamp(&self) -> Result<u64> {
        self.pd.timestamps(1).await.context("TSO request failed")
    }

    /// Returns the ID of the region that contains the encoded `key`.
    pub(crate) async fn region_id(&self, key: &[u8]) -> Result<u64> {
        Ok(self.locate(key).await?.context.region_id)
    }

    /// Returns the store ID of the leader of the region that contains the encoded `key`.
    pub(crate) async fn leader(&self, key: &[u8]) -> Result<u64> {
        Ok(self.locate(key).await?.context.peer.as_ref().map_or(0, |peer| peer.store_id))
    }

    /// Returns the status address of the store that leads the region of `key`.
    pub(crate) async fn status_address(&self, key: &[u8]) -> Result<SocketAddr> {
        let store = self.pd.store(self.leader(key).await?).await?;
        address(&store.status_address)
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
        mut request: R,
    ) -> Result<R::Response> {
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            let response = self.locate(key).await?.call(route, &mut request).await?;
            match R::region_error(&response) {
                None => return Ok(response),
                Some(error) => last = format!("{error:?}"),
            }
            self.invalidate(key).await;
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
            let response = region.call(route, &mut request(inside)).await?;
            if let Some(error) = R::region_error(&response) {
                failures += 1;
                ensure!(failures < ATTEMPTS, "{} failed after {ATTEMPTS} attempts: {error:?}", R::PATH);
                self.invalidate(&first).await;
            } else {
                responses.push(response);
                items = outside;
            }
        }
        Ok(responses)
    }

    /// Sends requests concurrently, in one batch per store. Returns the responses in any order.
    pub(crate) async fn send_all<R: RegionRequest + Clone>(
        &self,
        worker: usize,
        requests: Vec<(Bytes, R)>,
    ) -> Result<Vec<R::Response>> {
        let mut batches: Vec<StoreBatch> = Vec::with_capacity(1);
        for (number, (key, request)) in requests.iter().enumerate() {
            let cached = self.locate(key).await?;
            let mut request = request.clone();
            request.set_context(cached.context.clone());
            let connection = &cached.connections[worker % cached.connections.len()];
            let at = batches.iter().position(|(other, ..)| Rc::ptr_eq(other, connection)).unwrap_or_else(|| {
                batches.push((Rc::clone(connection), Vec::with_capacity(requests.len()), Vec::new()));
                batches.len() - 1
            });
            batches[at].1.push((R::TAG, rpc::encode(&request)));
            batches[at].2.push(number);
        }
        let sent: Vec<_> = batches
            .iter_mut()
            .map(|(connection, commands, numbers)| (http2::commands(connection, take(commands)), take(numbers)))
            .collect();
        let mut responses = Vec::with_capacity(requests.len());
        for (pending, numbers) in sent {
            for (response, number) in pending.await?.into_iter().zip(numbers) {
                let response = rpc::decode::<R::Response>(response_body::<R>(Some(response))?)?;
                responses.push(if R::region_error(&response).is_none() {
                    response
                } else {
                    let (key, request) = &requests[number];
                    self.invalidate(key).await;
                    self.send((worker, RpcMode::Batched), key, request.clone()).await?
                });
            }
        }
        Ok(responses)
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
        if let Some(cached) = self.cached_region(key) {
            return Ok(cached);
        }
        for _ in 0..ATTEMPTS {
            let found = self.pd.region(Bytes::copy_from_slice(key)).await?;
            if let Some((region, Some(leader))) = found {
                let connections = self.store(leader.store_id).await?;
                let context = Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    peer: Some(leader),
                    ..Context::default()
                };
                let cached =
                    Rc::new(CachedRegion { start: region.start_key, end: region.end_key, context, connections });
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

//! A client of a cluster that speaks TiKV's protocol, ours or another: it knows where regions are, and sends requests the
//! way that clients do, each as a call of its own or together with others.
//!
//! It is made to cost little beside a server, so it has none of the cares of a real client: an error that is not about a
//! region ends the load.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::lock::Mutex;
use pd_client::PdClient;
use proto::kvrpcpb::{self as kv, Context};
use proto::shallow::{self, tag};
use proto::{errorpb, rpc};

use crate::client::http2::{self, GrpcConnection, Http2};

const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";
/// Attempts until a region has a leader that answers; with the pauses between them a few seconds.
const ATTEMPTS: u32 = 500;
const PAUSE: Duration = Duration::from_millis(5);

/// How requests travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Carriage {
    /// Each is a call of its own.
    Unary,
    /// Those that are ready together share a message of BatchCommands.
    Batched,
}

impl Carriage {
    /// Its name in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Carriage::Unary => "unary",
            Carriage::Batched => "batched",
        }
    }
}

/// A request that goes to one region.
pub(crate) trait RegionRequest: prost::Message {
    type Answer: prost::Message + Default;
    /// Its method, and its number among batched commands.
    const PATH: &'static str;
    const TAG: u32;

    fn set_context(&mut self, context: Context);
    fn region_error(answer: &Self::Answer) -> Option<&errorpb::Error>;
}

macro_rules! requests {
    ($($request:ident, $answer:ident, $method:literal, $tag:expr;)+) => {$(
        impl RegionRequest for kv::$request {
            type Answer = kv::$answer;
            const PATH: &'static str = concat!("/tikvpb.Tikv/", $method);
            const TAG: u32 = $tag;

            fn set_context(&mut self, context: Context) {
                self.context = Some(context);
            }

            fn region_error(answer: &kv::$answer) -> Option<&errorpb::Error> {
                answer.region_error.as_ref()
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
    // It cannot travel in a batch.
    SplitRegionRequest, SplitRegionResponse, "SplitRegion", 0;
}

/// A region, and the connections to its leader's store.
struct Place {
    end: Bytes,
    context: Context,
    connections: Rc<Vec<Rc<GrpcConnection>>>,
}

/// Commands for one store, by their tags, and which requests they are.
type Message = (Rc<GrpcConnection>, Vec<(u32, Bytes)>, Vec<usize>);

/// See the module.
pub(crate) struct Tikv {
    pd: PdClient,
    tls: Option<net::Tls>,
    connections: usize,
    stores: RefCell<BTreeMap<u64, Rc<Vec<Rc<GrpcConnection>>>>>,
    /// Held by the one worker that connects. Hundreds that begin at once would each open all connections, more than a server
    /// takes.
    connecting: Mutex<()>,
    /// By the regions' first keys.
    places: RefCell<BTreeMap<Vec<u8>, Rc<Place>>>,
}

impl Tikv {
    /// A client of the cluster whose placement driver is one of `pd`, with so many connections to each store.
    ///
    /// # Errors
    /// If no placement driver answers.
    pub(crate) async fn connect(pd: &[String], tls: Option<net::Tls>, connections: usize) -> Result<Tikv, String> {
        let channels = net::ChannelConfig { tls: tls.clone(), ..Default::default() };
        let pd = PdClient::connect(pd, channels).await.map_err(|error| error.to_string())?;
        Ok(Tikv::new(pd, tls, connections))
    }

    /// A client of the same cluster with so many connections to each store. Both share the one to the placement driver.
    pub(crate) fn with_connections(&self, connections: usize) -> Tikv {
        Tikv::new(self.pd.clone(), self.tls.clone(), connections)
    }

    fn new(pd: PdClient, tls: Option<net::Tls>, connections: usize) -> Tikv {
        let (stores, places) = (RefCell::default(), RefCell::default());
        Tikv { pd, tls, connections, stores, connecting: Mutex::new(()), places }
    }

    /// A new timestamp. All who ask at the same time share a request.
    ///
    /// # Errors
    /// If the placement driver gives none.
    pub(crate) async fn timestamp(&self) -> Result<u64, String> {
        self.pd.timestamps(1).await.map_err(|error| error.to_string())
    }

    /// The region of a key as it is stored.
    ///
    /// # Errors
    /// If nobody knows.
    pub(crate) async fn region_id(&self, key: &[u8]) -> Result<u64, String> {
        Ok(self.locate(key).await?.context.region_id)
    }

    /// The store that leads the region of a key as it is stored.
    ///
    /// # Errors
    /// If nobody knows.
    pub(crate) async fn leader(&self, key: &[u8]) -> Result<u64, String> {
        Ok(self.locate(key).await?.context.peer.as_ref().map_or(0, |peer| peer.store_id))
    }

    /// Where the leader of `key`'s region serves its metrics.
    ///
    /// # Errors
    /// If nobody knows.
    pub(crate) async fn status_address(&self, key: &[u8]) -> Result<SocketAddr, String> {
        let store = self.pd.store(self.leader(key).await?).await.map_err(|error| error.to_string())?;
        address(&store.status_address)
    }

    /// Forgets where `key` is, and the connections to there: those to a node that has ended stay broken. For loads that go on
    /// after an error.
    pub(crate) fn forget(&self, key: &[u8]) {
        if let Some(place) = self.take_place(key) {
            self.stores.borrow_mut().retain(|_, known| !Rc::ptr_eq(known, &place.connections));
        }
    }

    /// Sends a request to the region of `key` (as it is stored) and waits for the answer. Workers with different numbers use
    /// different connections as far as there are some.
    ///
    /// # Errors
    /// What the server complains about, other than the region's place.
    pub(crate) async fn ask<R: RegionRequest>(
        &self,
        (worker, carriage): (usize, Carriage),
        key: &[u8],
        mut request: R,
    ) -> Result<R::Answer, String> {
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            let place = self.locate(key).await?;
            request.set_context(place.context.clone());
            let connection = &place.connections[worker % place.connections.len()];
            let body = match carriage {
                Carriage::Unary => http2::call(connection, R::PATH, rpc::encode(&request)).await?,
                Carriage::Batched => {
                    let answers = http2::commands(connection, [(R::TAG, rpc::encode(&request))]).await?;
                    answer_body::<R>(answers.into_iter().next())?
                }
            };
            let answer = rpc::decode::<R::Answer>(body).map_err(|status| status.to_string())?;
            match R::region_error(&answer) {
                None => return Ok(answer),
                Some(error) => last = format!("{error:?}"),
            }
            self.mislaid(key).await;
        }
        Err(format!("{}: {last}", R::PATH))
    }

    /// Sends requests to the regions of their keys, all at the same time and in one message for each store. Returns their
    /// answers in any order.
    ///
    /// # Errors
    /// As [`Tikv::ask`].
    pub(crate) async fn ask_all<R: RegionRequest + Clone>(
        &self,
        worker: usize,
        requests: Vec<(Bytes, R)>,
    ) -> Result<Vec<R::Answer>, String> {
        let mut messages: Vec<Message> = Vec::with_capacity(1);
        for (number, (key, request)) in requests.iter().enumerate() {
            let place = self.locate(key).await?;
            let mut request = request.clone();
            request.set_context(place.context.clone());
            let connection = &place.connections[worker % place.connections.len()];
            let at = messages.iter().position(|(other, ..)| Rc::ptr_eq(other, connection)).unwrap_or_else(|| {
                messages.push((Rc::clone(connection), Vec::with_capacity(requests.len()), Vec::new()));
                messages.len() - 1
            });
            messages[at].1.push((R::TAG, rpc::encode(&request)));
            messages[at].2.push(number);
        }
        let sent: Vec<_> = messages
            .into_iter()
            .map(|(connection, commands, numbers)| (http2::commands(&connection, commands), numbers))
            .collect();
        let mut answers = Vec::with_capacity(requests.len());
        for (waiting, numbers) in sent {
            for (answer, number) in waiting.await?.into_iter().zip(numbers) {
                let answer = rpc::decode::<R::Answer>(answer_body::<R>(Some(answer))?);
                let answer = answer.map_err(|status| status.to_string())?;
                answers.push(if R::region_error(&answer).is_none() {
                    answer
                } else {
                    let (key, request) = &requests[number];
                    self.mislaid(key).await;
                    self.ask((worker, Carriage::Batched), key, request.clone()).await?
                });
            }
        }
        Ok(answers)
    }

    /// A region is elsewhere, or not ready: the next look asks the placement driver.
    pub(crate) async fn mislaid(&self, key: &[u8]) {
        self.take_place(key);
        executor::sleep(PAUSE).await;
    }

    fn take_place(&self, key: &[u8]) -> Option<Rc<Place>> {
        let start = place_before(&self.places.borrow(), key).map(|(start, _)| start.clone());
        start.and_then(|start| self.places.borrow_mut().remove(&start))
    }

    async fn locate(&self, key: &[u8]) -> Result<Rc<Place>, String> {
        if let Some(place) = self.known(key) {
            return Ok(place);
        }
        for _ in 0..ATTEMPTS {
            let found = self.pd.region(Bytes::copy_from_slice(key)).await.map_err(|error| error.to_string())?;
            if let Some((region, Some(leader))) = found {
                let connections = self.store(leader.store_id).await?;
                let context = Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    peer: Some(leader),
                    ..Context::default()
                };
                let place = Rc::new(Place { end: region.end_key, context, connections });
                self.places.borrow_mut().insert(region.start_key.to_vec(), Rc::clone(&place));
                return Ok(place);
            }
            executor::sleep(PAUSE).await;
        }
        Err("the placement driver knows no leader of a region".into())
    }

    fn known(&self, key: &[u8]) -> Option<Rc<Place>> {
        let places = self.places.borrow();
        let (_, place) = place_before(&places, key)?;
        (place.end.is_empty() || key < &place.end[..]).then(|| Rc::clone(place))
    }

    async fn store(&self, id: u64) -> Result<Rc<Vec<Rc<GrpcConnection>>>, String> {
        let known = || self.stores.borrow().get(&id).cloned();
        if let Some(known) = known() {
            return Ok(known);
        }
        let _connecting = self.connecting.lock().await;
        if let Some(known) = known() {
            return Ok(known);
        }
        let store = self.pd.store(id).await.map_err(|error| error.to_string())?;
        let address = address(&store.address)?;
        let connections = Rc::new(Http2::connect(address, self.tls.as_ref(), BATCH_COMMANDS, self.connections).await?);
        self.stores.borrow_mut().insert(id, Rc::clone(&connections));
        Ok(connections)
    }
}

/// The place that begins at `key` or last before it.
fn place_before<'a>(places: &'a BTreeMap<Vec<u8>, Rc<Place>>, key: &[u8]) -> Option<(&'a Vec<u8>, &'a Rc<Place>)> {
    places.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
}

fn answer_body<R: RegionRequest>(answer: Option<shallow::Command>) -> Result<Bytes, String> {
    match answer {
        Some(answer) if answer.tag == R::TAG => Ok(answer.body),
        Some(answer) => Err(format!("{}: an answer of kind {}", R::PATH, answer.tag)),
        None => Err(format!("{}: no answer", R::PATH)),
    }
}

/// An address, with or without a scheme. Names are looked up.
///
/// # Errors
/// If it is none.
pub(crate) fn address(text: &str) -> Result<SocketAddr, String> {
    use std::net::ToSocketAddrs as _;
    let bare = text.split_once("://").map_or(text, |(_, address)| address);
    let found = bare.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    found.ok_or_else(|| format!("{text:?} is no address"))
}

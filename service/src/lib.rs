//! The service `tikvpb.Tikv` on one core: requests in, routed to the core of their region, answered.
//!
//! ```text
//!  connection's core                          region's core
//!  shallow parse ── region here ────────────▶ execute ──▶ answer
//!        └──────── elsewhere: one letter ───▶ execute ──▶ one letter back
//! ```
//!
//! A region that is on its way between shards answers "moving": then the route is looked up again after a moment.

mod batch;
mod clock;
mod command;
pub mod deadlock;
mod errors;
mod forward;
mod ledger;
mod lookup;
mod memory;
mod patience;
mod raft;
mod raw;
mod raw_write;
mod room;
mod together;
mod txn;
mod undetermined;
mod waits;
mod walk;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use futures_channel::oneshot;
use mvcc::txn::Fates;
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use proto::{kvrpcpb, shallow};

use clock::CausalClock;
pub use forward::Forwarding;
use ledger::{Ledger, ServiceMetrics, count};
use memory::TxnMemory;
use room::{AnswerRoom, RequestRoom};
use shard::{Answered, Control, CoreHost, RegionError, RemoteRequest, Reply};
use txn::StaleReads;
use waits::TxnWaits;

/// How long a request waits for its region to arrive somewhere, or for room in a mailbox.
const REROUTE_LIMIT: Duration = Duration::from_secs(1);

/// The text of TiKV for a request that is meant for another cluster.
const WRONG_CLUSTER: &str = "the cluster id of the request does not match the TiKV cluster";

/// The service on one core.
pub struct TikvService {
    pub(crate) host: Rc<CoreHost>,
    metrics: ServiceMetrics,
    memory: TxnMemory,
    waits: Rc<TxnWaits>,
    stale: StaleReads,
    /// What coordinators tell of their transactions, if they do.
    fates: RefCell<Option<Arc<Fates>>>,
    clock: CausalClock,
    room: AnswerRoom,
    miss_rate: lookup::MissRate,
    requests: RequestRoom,
}

impl TikvService {
    /// The service of `host`'s core.
    pub fn new(host: Rc<CoreHost>, config: &shard::ShardConfig) -> Rc<TikvService> {
        Rc::new(TikvService {
            host,
            metrics: ServiceMetrics::default(),
            memory: TxnMemory::default(),
            waits: Rc::default(),
            stale: StaleReads::default(),
            fates: RefCell::default(),
            clock: CausalClock::default(),
            room: AnswerRoom::new(config.response_bytes),
            miss_rate: lookup::MissRate::default(),
            requests: RequestRoom::new(config.request_bytes),
        })
    }

    /// The counters as lines of the Prometheus text format.
    pub fn metrics_text(&self, core: u16, out: &mut String) {
        let held = ledger::Held {
            answer_bytes: self.room.held(),
            memory_locks: self.memory.len() as u64,
            lock_waits: self.waits.len() as u64,
        };
        self.metrics.write_text(core, &held, out);
    }

    /// Notes what coordinators tell of their transactions.
    pub fn note_fates(&self, told: &[kvrpcpb::TxnStatus]) {
        let mut fates = self.fates.borrow_mut();
        // Reads that go on keep what they have.
        let fates = Arc::make_mut(fates.get_or_insert_default());
        told.iter().for_each(|status| fates.note(status));
    }

    /// Serves a request on this core.
    fn execute(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> LocalFuture<Answered> {
        let ledger = Ledger { arrived, started: arrived, ..Default::default() };
        txn::execute(raw::Request::new(self.clone(), deadline, ledger), tag, body)
    }

    /// Sends a request to the core of its region until it is answered.
    async fn call(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> Result<Bytes, Status> {
        let region = region_of(&body)?;
        let mut pause = Duration::from_millis(1);
        loop {
            let core = self.host.route(region);
            let mut is_full = false;
            let answered = if core == self.host.core {
                self.execute(tag, body.clone(), arrived, deadline).await
            } else {
                count(&self.metrics.hops);
                let (give, answer) = oneshot::channel();
                // The client may have hung up.
                match self.host.ask(core, (tag, body.clone()), arrived, deadline, |answer| drop(give.send(answer))) {
                    // A core that is gone may have carried the request out.
                    Ok(()) => answer.await.unwrap_or(Answered::Undetermined),
                    Err(_full) => {
                        is_full = true;
                        Answered::Moving(region)
                    }
                }
            };
            match answered {
                Answered::Bytes(answer) => return Ok(answer),
                Answered::Undetermined => return undetermined::response(tag),
                Answered::Malformed(why) => return Err(Status::internal(format!("request: {why}"))),
                Answered::Moving(_) => {}
            }
            let now = executor::now();
            let late = deadline.is_some_and(|deadline| now + pause >= deadline);
            if late || now.since(arrived) >= REROUTE_LIMIT {
                let error = if late {
                    RegionError::DeadlineExceeded
                } else if self.host.node.mail[usize::from(core.0)].is_closed() {
                    RegionError::RegionNotFound(region)
                } else if is_full {
                    RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 50 }
                } else {
                    // Clients come again on this one; of a busy server some would tell their user.
                    RegionError::NotLeader { region, leader: None }
                };
                return Ok(refusal(&errors::region_error(error)));
            }
            count(&self.metrics.retries);
            executor::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(20));
        }
    }

    /// Removes the versions of all keys of `[start, end)` from this store, and locks on them. Keys as clients name them.
    ///
    /// # Errors
    /// What is wrong with the range, or with an engine. Some of it may be gone then.
    async fn destroy_range(&self, start: &[u8], end: &[u8]) -> Result<(), String> {
        if end.is_empty() {
            // A client that left it out would lose all that follows.
            return Err("the range has no end".into());
        }
        if start >= end {
            return Ok(());
        }
        let (start, end) = (mvcc::txn::key::encode(start), mvcc::txn::key::encode(end));
        let question = |reply| Control::DestroyRange { start: start.clone(), end: end.clone(), reply };
        self.ask_all(question).await?.into_iter().collect()
    }

    /// Up to when this store's peers read a range without their leaders; 0: none of them knows yet.
    async fn store_safe_ts(&self, range: kvrpcpb::KeyRange) -> Result<u64, String> {
        let kvrpcpb::KeyRange { start_key, end_key } = range;
        let question = |reply| Control::SafeTs { start: start_key.clone(), end: end_key.clone(), reply };
        let least = self.ask_all(question).await?.into_iter().flatten().min();
        Ok(least.map_or(0, |ts| ts.0))
    }

    /// Which of these leaders this store's peers follow.
    async fn check_leaders(
        &self,
        request: kvrpcpb::CheckLeaderRequest,
    ) -> Result<kvrpcpb::CheckLeaderResponse, String> {
        let leaders: Arc<[_]> = request.regions.into();
        let question = |reply| Control::CheckLeaders { leaders: leaders.clone(), reply };
        let regions = self.ask_all(question).await?.concat();
        Ok(kvrpcpb::CheckLeaderResponse { regions, ts: request.ts })
    }

    /// The answers of all cores to one question.
    async fn ask_all<T: Send + 'static>(&self, question: impl Fn(Reply<T>) -> Control) -> Result<Vec<T>, String> {
        self.host.ask_all(question).await.ok_or_else(|| "TiKV is Closing".into())
    }

    /// Refuses a request that bears another cluster's id.
    fn check_cluster(&self, body: &Bytes) -> Result<(), Status> {
        match cluster_of(body) {
            0 => Ok(()),
            id if id == self.host.node.cluster.0 => Ok(()),
            _ => Err(Status::invalid_argument(WRONG_CLUSTER)),
        }
    }
}

/// The region that a request names.
fn region_of(body: &Bytes) -> Result<RegionId, Status> {
    shallow::region_id(body).map(RegionId).map_err(|error| Status::internal(format!("request: {error}")))
}

/// `Context.cluster_id` of a request; 0 if it has none. Requests that cannot be read are refused elsewhere.
fn cluster_of(body: &Bytes) -> u64 {
    shallow::cluster_id(body).unwrap_or(0)
}

/// An answer with only a region error: field 1 of every answer of a region's command.
fn refusal(error: &proto::errorpb::Error) -> Bytes {
    use prost::Message as _;
    kvrpcpb::RawPutResponse { region_error: Some(error.clone()), ..Default::default() }.encode_to_vec().into()
}

impl Service for ServiceHandle {
    fn name(&self) -> &'static str {
        "tikvpb.Tikv"
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        match method {
            "BatchCommands" => Some(Shape::Bidi),
            "Raft" | "BatchRaft" | "Snapshot" => Some(Shape::ClientStream),
            "CheckLeader" | "GetStoreSafeTS" | "GetHealthFeedback" | "GetLockWaitInfo" | "UnsafeDestroyRange" => {
                Some(Shape::Unary)
            }
            _ => command::by_name(method).map(|_| Shape::Unary),
        }
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        use prost::Message as _;
        let service = self.0.clone();
        match method {
            "GetStoreSafeTS" => Box::pin(async move {
                let request = kvrpcpb::StoreSafeTsRequest::decode(request)
                    .map_err(|error| Status::internal(format!("request: {error}")))?;
                let range = request.key_range.unwrap_or_default();
                let safe_ts = service.store_safe_ts(range).await.map_err(Status::unavailable)?;
                Ok(kvrpcpb::StoreSafeTsResponse { safe_ts }.encode_to_vec().into())
            }),
            "CheckLeader" if raft::is_of_another(service.host.node.cluster, &cx) => {
                refuse(Status::invalid_argument(WRONG_CLUSTER))
            }
            "CheckLeader" if raft::is_misaddressed(service.host.node.store, &cx) => {
                refuse(raft::wrong_store(service.host.node.store))
            }
            "CheckLeader" => Box::pin(async move {
                let request = kvrpcpb::CheckLeaderRequest::decode(request)
                    .map_err(|error| Status::internal(format!("request: {error}")))?;
                let answer = service.check_leaders(request).await.map_err(Status::unavailable)?;
                Ok(answer.encode_to_vec().into())
            }),
            "GetLockWaitInfo" => Box::pin(async move {
                service.check_cluster(&request)?;
                let (entries, error) = match waits::all(&service.host).await {
                    Ok(entries) => (entries, String::new()),
                    Err(error) => (Vec::new(), error),
                };
                let answer = kvrpcpb::GetLockWaitInfoResponse { entries, error, ..Default::default() };
                Ok(answer.encode_to_vec().into())
            }),
            "UnsafeDestroyRange" => Box::pin(async move {
                service.check_cluster(&request)?;
                let request = kvrpcpb::UnsafeDestroyRangeRequest::decode(request)
                    .map_err(|error| Status::internal(format!("request: {error}")))?;
                let error = service.destroy_range(&request.start_key, &request.end_key).await.err().unwrap_or_default();
                Ok(kvrpcpb::UnsafeDestroyRangeResponse { error, ..Default::default() }.encode_to_vec().into())
            }),
            "GetHealthFeedback" => Box::pin(async move {
                let health = Some(batch::health(&service));
                let answer = kvrpcpb::GetHealthFeedbackResponse { health_feedback: health, ..Default::default() };
                Ok(answer.encode_to_vec().into())
            }),
            _ => {
                let Some(tag) = command::by_name(method) else {
                    return refuse(Status::no_method("tikvpb.Tikv", method));
                };
                let arrived = executor::now();
                Box::pin(async move {
                    service.check_cluster(&request)?;
                    service.call(tag, request, arrived, cx.deadline).await
                })
            }
        }
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        match method {
            "BatchCommands" => Box::pin(batch::serve(self.0.clone(), inbound, outbound)),
            "Raft" | "BatchRaft" | "Snapshot" if raft::is_of_another(self.0.host.node.cluster, &cx) => {
                refuse(Status::invalid_argument(WRONG_CLUSTER))
            }
            "Raft" | "BatchRaft" | "Snapshot" => {
                Box::pin(raft::serve(self.0.host.clone(), method.to_owned(), inbound, outbound))
            }
            _ => refuse(Status::no_method("tikvpb.Tikv", method)),
        }
    }
}

/// The service as `net` takes it.
pub struct ServiceHandle(pub Rc<TikvService>);

/// Serves requests that another core sent.
pub fn serve_remote(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    let gather = |requests: Vec<RemoteRequest>, tag| {
        together::gather(requests, |request| {
            (request.tag == tag && request.deadline.is_none()).then_some(&request.body)
        })
    };
    let (groups, alone) = gather(requests, shallow::tag::RAW_PUT);
    for puts in groups {
        let service = service.clone();
        executor::spawn_local(Class::Foreground, async move {
            let arrived = puts.requests[0].arrived;
            match service.put_together(&puts, |request| &request.body, arrived).await {
                Some(answer) => {
                    for request in &puts.requests {
                        service.host.reply(from, request.token, Answered::Bytes(answer.clone()));
                    }
                }
                None => serve_each(&service, from, puts.requests),
            }
        });
    }
    let (groups, mut alone) = gather(alone, shallow::tag::RAW_GET);
    for gets in groups {
        let answers = service.get_together(&gets, |request| &request.body, gets.requests[0].arrived);
        for (request, answer) in gets.requests.into_iter().zip(answers) {
            match answer {
                Some(answer) => service.host.reply(from, request.token, Answered::Bytes(answer)),
                None => alone.push(request),
            }
        }
    }
    serve_each(service, from, alone);
}

fn serve_each(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    use futures_util::FutureExt as _;
    for request in requests {
        let RemoteRequest { token, tag, deadline, arrived, body } = request;
        let mut work = service.execute(tag, body, arrived, deadline);
        match (&mut work).now_or_never() {
            Some(answer) => service.host.reply(from, token, answer),
            None => {
                let service = service.clone();
                executor::spawn_local(Class::Foreground, async move {
                    let answer = work.await;
                    service.host.reply(from, token, answer);
                });
            }
        }
    }
}

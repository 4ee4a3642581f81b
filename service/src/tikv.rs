//! The `tikvpb.Tikv` service: its per-core state, its method table, and the RPCs that address a whole store.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::txn::Fates;
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use proto::{kvrpcpb, shallow};

use crate::memory_quota::{AnswerRoom, RequestRoom};
use crate::metrics::{Held, ServiceMetrics};
use crate::point_read::MissRate;
use crate::raw::causal_ts::CausalClock;
use crate::txn::StaleReads;
use crate::txn::concurrency_manager::TxnMemory;
use crate::txn::waiter_manager::{self, TxnWaits};
use crate::{batch, command, raft};
use shard::{Control, CoreHost, Reply};

/// The text of TiKV for a request that is meant for another cluster.
const WRONG_CLUSTER: &str = "the cluster id of the request does not match the TiKV cluster";

/// The service on one core.
pub struct TikvService {
    pub(crate) host: Rc<CoreHost>,
    pub(crate) metrics: ServiceMetrics,
    pub(crate) memory: TxnMemory,
    pub(crate) waits: Rc<TxnWaits>,
    pub(crate) stale: StaleReads,
    /// What coordinators tell of their transactions, if they do.
    pub(crate) fates: RefCell<Option<Arc<Fates>>>,
    pub(crate) clock: CausalClock,
    pub(crate) room: AnswerRoom,
    pub(crate) miss_rate: MissRate,
    pub(crate) requests: RequestRoom,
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
            miss_rate: MissRate::default(),
            requests: RequestRoom::new(config.request_bytes),
        })
    }

    /// The counters as lines of the Prometheus text format.
    pub fn metrics_text(&self, core: u16, out: &mut String) {
        let held = Held {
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
    pub(crate) fn check_cluster(&self, body: &Bytes) -> Result<(), Status> {
        match cluster_of(body) {
            0 => Ok(()),
            id if id == self.host.node.cluster.0 => Ok(()),
            _ => Err(Status::invalid_argument(WRONG_CLUSTER)),
        }
    }
}

/// `Context.cluster_id` of a request; 0 if it has none. Requests that cannot be read are refused elsewhere.
fn cluster_of(body: &Bytes) -> u64 {
    shallow::cluster_id(body).unwrap_or(0)
}

/// The service as `net` takes it.
pub struct ServiceHandle(pub Rc<TikvService>);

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
                let (entries, error) = match waiter_manager::all(&service.host).await {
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
                let health = Some(batch::stream::health(&service));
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
            "BatchCommands" => Box::pin(batch::stream::serve(self.0.clone(), inbound, outbound)),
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

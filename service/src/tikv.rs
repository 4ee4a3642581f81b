//! The `tikvpb.Tikv` service: its per-core state, its method table, and the RPCs that address a whole store.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::txn::TxnStatusCache;
use proto::kvrpcpb;
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};

use crate::admission::Admission;
use crate::backup::BackupMetrics;
use crate::batch::intake::ReadAhead;
use crate::header::Header;
use crate::memory_quota::{RequestQuota, ResponseQuota};
use crate::metrics::ServiceMetrics;
use crate::raw::causal_ts::CausalTsProvider;
use crate::request_stats::RequestStats;
use crate::router::parse_header;
use crate::time_zone::TimeZones;
use crate::txn::StaleReads;
use crate::txn::concurrency_manager::ConcurrencyManager;
use crate::txn::waiter_manager::{self, WaiterManager};
use crate::{batch, command, raft};
use shard::{Control, CoreHost, Reply, RequestTimes, TxnMessage};

/// TiKV's error text for a request that addresses another cluster.
pub(crate) const WRONG_CLUSTER: &str = "the cluster id of the request does not match the TiKV cluster";

/// The part of a core's request quota that its streams may additionally read ahead.
const READ_AHEAD_DIVISOR: u64 = 8;

/// One core's instance of the `tikvpb.Tikv` service.
pub struct TikvService {
    pub(crate) host: Rc<CoreHost>,
    pub(crate) metrics: ServiceMetrics,
    pub(crate) request_stats: RequestStats,
    pub(crate) backup: BackupMetrics,
    pub(crate) admission: Admission,
    pub(crate) read_ahead: Rc<ReadAhead>,
    pub(crate) concurrency: ConcurrencyManager,
    pub(crate) waiters: Rc<WaiterManager>,
    pub(crate) stale_reads: StaleReads,
    /// The transaction statuses received through `BroadcastTxnStatus`, if any.
    pub(crate) txn_statuses: RefCell<Option<Arc<TxnStatusCache>>>,
    pub(crate) time_zones: TimeZones,
    pub(crate) causal_ts: CausalTsProvider,
    pub(crate) response_quota: ResponseQuota,
    pub(crate) request_quota: RequestQuota,
}

impl TikvService {
    /// Creates the service for the core of `host`.
    pub fn new(host: Rc<CoreHost>, config: &shard::ShardConfig) -> Rc<TikvService> {
        Rc::new(TikvService {
            admission: Admission::new(host.node.resources.clone()),
            read_ahead: ReadAhead::new(config.request_bytes / READ_AHEAD_DIVISOR),
            host,
            metrics: ServiceMetrics::default(),
            request_stats: RequestStats::default(),
            backup: BackupMetrics::default(),
            concurrency: ConcurrencyManager::default(),
            waiters: Rc::default(),
            stale_reads: StaleReads::default(),
            txn_statuses: RefCell::default(),
            time_zones: TimeZones::default(),
            causal_ts: CausalTsProvider::default(),
            response_quota: ResponseQuota::new(config.response_bytes),
            request_quota: RequestQuota::new(config.request_bytes),
        })
    }

    /// Adds broadcast transaction statuses to this core's cache.
    pub fn record_txn_statuses(&self, statuses: &[kvrpcpb::TxnStatus]) {
        let mut cache = self.txn_statuses.borrow_mut();
        // Copy on write: reads in progress keep the old cache.
        let cache = Arc::make_mut(cache.get_or_insert_default());
        statuses.iter().for_each(|status| cache.update(status));
    }

    /// Removes all versions and locks of the user keys in `[start, end)` from this store.
    ///
    /// # Errors
    /// If the range has no end or an engine fails. After an engine failure, part of the range may be removed.
    async fn destroy_range(&self, start: &[u8], end: &[u8]) -> Result<(), String> {
        if end.is_empty() {
            // A client that omitted the end key by mistake would lose all data after `start`.
            return Err("the range has no end key".into());
        }
        if start >= end {
            return Ok(());
        }
        let (start, end) = (mvcc::txn::key::encode(start), mvcc::txn::key::encode(end));
        shard::admin::destroy_on_node(&self.host, start, end).await
    }

    /// Returns the lowest safe timestamp of this store's peers in `range`, or 0 if none is known.
    async fn store_safe_ts(&self, range: kvrpcpb::KeyRange) -> Result<u64, String> {
        let kvrpcpb::KeyRange { start_key, end_key } = range;
        let message = |reply| TxnMessage::SafeTs { start: start_key.clone(), end: end_key.clone(), reply }.into();
        let min = self.broadcast(message).await?.into_iter().flatten().min();
        Ok(min.map_or(0, |ts| ts.0))
    }

    /// Returns the regions whose local peers follow the given leaders.
    async fn check_leaders(
        &self,
        request: kvrpcpb::CheckLeaderRequest,
    ) -> Result<kvrpcpb::CheckLeaderResponse, String> {
        let leaders: Arc<[_]> = request.regions.into();
        let message = |reply| TxnMessage::CheckLeaders { leaders: leaders.clone(), reply }.into();
        let regions = self.broadcast(message).await?.concat();
        Ok(kvrpcpb::CheckLeaderResponse { regions, ts: request.ts })
    }

    /// Sends a request to every core and collects the responses.
    async fn broadcast<T: Send + 'static>(&self, message: impl Fn(Reply<T>) -> Control) -> Result<Vec<T>, String> {
        self.host.request_all(message).await.ok_or_else(|| "TiKV is Closing".into())
    }

    /// Rejects a request that carries another cluster's id.
    pub(crate) fn check_cluster(&self, header: &Header) -> Result<(), Status> {
        match header.cluster {
            0 => Ok(()),
            id if id == self.host.node.cluster.0 => Ok(()),
            _ => Err(Status::invalid_argument(WRONG_CLUSTER)),
        }
    }
}

/// Implements [`Service`] for a shared [`TikvService`].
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
            "CheckLeader" if raft::is_from_other_cluster(service.host.node.cluster, &cx) => {
                refuse(Status::invalid_argument(WRONG_CLUSTER))
            }
            "CheckLeader" if raft::is_misaddressed(service.host.node.store, &cx) => {
                refuse(raft::wrong_store(service.host.node.store))
            }
            "CheckLeader" => Box::pin(async move {
                let request = kvrpcpb::CheckLeaderRequest::decode(request)
                    .map_err(|error| Status::internal(format!("request: {error}")))?;
                let response = service.check_leaders(request).await.map_err(Status::unavailable)?;
                Ok(response.encode_to_vec().into())
            }),
            "GetLockWaitInfo" => Box::pin(async move {
                service.check_cluster(&Header::parse(&request).unwrap_or_default())?;
                let (entries, error) = match waiter_manager::list_lock_waits(&service.host).await {
                    Ok(entries) => (entries, String::new()),
                    Err(error) => (Vec::new(), error),
                };
                let response = kvrpcpb::GetLockWaitInfoResponse { entries, error, ..Default::default() };
                Ok(response.encode_to_vec().into())
            }),
            "UnsafeDestroyRange" => Box::pin(async move {
                service.check_cluster(&Header::parse(&request).unwrap_or_default())?;
                let request = kvrpcpb::UnsafeDestroyRangeRequest::decode(request)
                    .map_err(|error| Status::internal(format!("request: {error}")))?;
                let error = service.destroy_range(&request.start_key, &request.end_key).await.err().unwrap_or_default();
                Ok(kvrpcpb::UnsafeDestroyRangeResponse { error, ..Default::default() }.encode_to_vec().into())
            }),
            "GetHealthFeedback" => Box::pin(async move {
                let health = Some(service.health());
                let response = kvrpcpb::GetHealthFeedbackResponse { health_feedback: health, ..Default::default() };
                Ok(response.encode_to_vec().into())
            }),
            _ => {
                let Some(tag) = command::by_name(method) else {
                    return refuse(Status::no_method("tikvpb.Tikv", method));
                };
                let arrived = net::call_arrival().unwrap_or_else(executor::now);
                let times = RequestTimes { arrived, queued: arrived, deadline: cx.deadline };
                Box::pin(async move {
                    let header = parse_header(&request)?;
                    service.check_cluster(&header)?;
                    service.route(tag, request, &header, times).await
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
            "Raft" | "BatchRaft" | "Snapshot" if raft::is_from_other_cluster(self.0.host.node.cluster, &cx) => {
                refuse(Status::invalid_argument(WRONG_CLUSTER))
            }
            "Raft" | "BatchRaft" | "Snapshot" => {
                Box::pin(raft::serve(self.0.host.clone(), method.to_owned(), inbound, outbound))
            }
            _ => refuse(Status::no_method("tikvpb.Tikv", method)),
        }
    }
}

//! The `tikvpb.Tikv` service: its method table, and the RPCs that address a whole store.

mod authorize;
pub(crate) mod batch;
mod burst;
mod commands;
pub(crate) mod forward;
mod metered;
mod refusal;
pub(crate) mod router;
mod store_batch;
mod supervise;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use proto::kvrpcpb;
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};

use crate::dispatch::authorize::Verdict;
use crate::dispatch::router::parse_header;
use crate::raft;
use crate::state::pd_clock::SHORT_PD_TIMEOUT;
use crate::state::waiter_manager::{self};
use crate::state::{TikvService, WRONG_CLUSTER};
use crate::types::command;
use crate::types::header::Header;
use shard::{Control, Origin, Reply, RequestTimes, TxnMessage};

impl TikvService {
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
        let _permit = self.host.admit_write(shard::WriteIntent::New)?;
        let (start, end) = (mvcc::txn::key::encode(start), mvcc::txn::key::encode(end));
        Box::pin(shard::import::checkpoint_log(&self.host, (start.clone(), end.clone()))).await;
        let range = (start.clone(), end.clone());
        let destroy = Box::pin(async {
            // A restore must notice a destruction that follows its start, so this comes after the waits for the log.
            // A destruction frees space, so it also runs without PD.
            let ts = async { self.concurrency.clock.fetch(&self.host, SHORT_PD_TIMEOUT).await.ok().map(|ts| ts.0) };
            shard::admin::destroy_on_node(&self.host, start, end, ts).await
        });
        shard::import::unlogged(&self.host, range, destroy, |_| true).await.map_err(|error| error.to_string())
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

    fn busy_response(&self, method: &str, reason: &str) -> Option<Bytes> {
        command::by_name(method).map(|tag| refusal::busy(tag, reason.into()))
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
                let origin = if service.meter.is_on() { service.meter.origin_of(&cx) } else { Origin::at(cx.peer) };
                let times = RequestTimes { arrived, queued: arrived, deadline: cx.deadline, origin };
                let restriction = net::Caller::restricted(&cx).zip(auth::table::method(self.name(), method));
                Box::pin(async move {
                    let header = parse_header(&request).await?;
                    service.check_cluster(&header)?;
                    // The server has applied all other kinds of rules.
                    if let Some((caller, rule @ auth::Rule::Command(_))) = restriction {
                        let call = authorize::Call { service: &service, caller: &caller, tag, body: &request, times };
                        match call.check(Some(rule)) {
                            Verdict::Allowed => {}
                            Verdict::Refused(refusal) => return refusal::response(tag, refusal),
                            Verdict::Deferred(rule) => return Box::pin(call.check_and_serve(rule)).await,
                        }
                    }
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
            "BatchCommands" => {
                let (caller, origin) = (net::Caller::restricted(&cx), self.0.meter.origin_of(&cx));
                Box::pin(batch::stream::serve(self.0.clone(), caller, origin, inbound, outbound))
            }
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

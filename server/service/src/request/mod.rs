//! A request on the core of its region: decoding, admission, snapshots, and encoding of the response.
//!
//! A [`Request`] carries the deadline and the cost of one command, and each command is a method of it. A client may
//! cancel the command at any await, so work that must follow a write runs in a task of its own.

pub(crate) mod cost;
pub(crate) mod latch_wait;
mod many_keys;
mod oversize;
pub(crate) mod point_read;
pub(crate) mod priority;
pub(crate) mod sampling;
pub(crate) mod scan;
pub(crate) mod slow;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::{CommandPri, Context};
use proto::rpc::LocalFuture;

use crate::TikvService;
use crate::shared::BackgroundLimit;
use crate::state::metrics::count;
use crate::state::tikv_metrics::Failure;
use crate::types::errors::region_error;
use crate::types::header::effective_priority;
use crate::types::memory_quota::{RESPONSE_BYTES_MAX, Reservation};
use crate::types::response::{CommandError, ErrorResponse, LargeResponse, Outcome, response_too_large};
use crate::types::tracker::Tracker;
use crate::types::undetermined;
use engine::{RegionView, Tier};
use shard::{ApiMode, RegionError, RegionRead, RemoteResponse, Row, Shard, check_store};

/// How long a request waits for its region to finish merging. Most merges take milliseconds. A rejected client would
/// back off for longer or give up, as client-rust does after ten errors.
const MERGE_WAIT: Duration = Duration::from_millis(800);

/// How long a request that has hit a corrupt SST waits for another leader, so that its error can name that leader.
const REPAIR_WAIT: Duration = Duration::from_millis(800);

/// How often a long read that waits for another thread checks whether it should still run.
pub(crate) const CANCELLATION_POLL: Duration = Duration::from_millis(20);

/// Maximum bytes of a response that come from the row cache. These bytes need no reservation in the response quota; the
/// rest of the response is read from the engine, under the quota.
const ROW_CACHE_BYTES_MAX: usize = 1 << 20;

/// A larger request is decoded in the blocking pool. It may have tens of thousands of fields, and so may its response.
pub(crate) const DECODED_ON_CORE_MAX: usize = 128 << 10;

/// A larger response is encoded in the blocking pool.
const ENCODED_ON_CORE_MAX: u64 = 2 << 20;

/// The state of one request on the core of its region.
pub(crate) struct Request {
    pub(crate) service: Rc<TikvService>,
    pub(crate) deadline: Option<Instant>,
    /// The earlier of `deadline` and the command's own, once the request has looked up its region.
    effective_deadline: Cell<Option<Instant>>,
    /// Stops a long read whose future is not dropped with its client's call.
    pub(crate) cancellation: Option<base::Cancellation>,
    /// Known once the request has looked up its region.
    priority: Cell<CommandPri>,
    /// Set for the scans of TiDB's background tasks.
    pub(crate) background: Option<Arc<BackgroundLimit>>,
    pub(crate) tracker: Tracker,
    /// The size of the encoded request.
    pub(crate) body_bytes: usize,
    /// The quota reserved for the response while it is built.
    pub(crate) reservation: Reservation,
    /// Replaces `reservation` once the response has outgrown the quota.
    oversize: Option<Arc<oversize::OversizePermit>>,
    /// The region that the request has looked up.
    pub(crate) region: Cell<Option<RegionId>>,
    /// The lock that the request has last waited for.
    pub(crate) awaited_lock: Option<Box<proto::corepb::LockHolder>>,
}

impl Request {
    pub(crate) fn new(service: Rc<TikvService>, deadline: Option<Instant>, tracker: Tracker) -> Request {
        let (reservation, oversize, region, awaited_lock) = Default::default();
        Request {
            service,
            deadline,
            effective_deadline: Cell::new(deadline),
            priority: Cell::default(),
            cancellation: None,
            background: None,
            tracker,
            body_bytes: 0,
            reservation,
            oversize,
            region,
            awaited_lock,
        }
    }

    /// Returns the future that serves the request. Each command has its own future type, so reads allocate half as much
    /// as transactional writes.
    pub(crate) fn serve<M, R>(
        mut self,
        tag: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<R> + 'static,
    ) -> LocalFuture<RemoteResponse>
    where
        M: prost::Message + Default + 'static,
        R: ErrorResponse,
    {
        // Allocate first. Otherwise the whole future is built on the stack and then copied.
        let future = Box::write(Box::new_uninit(), async move { self.handle(tag, body, handler).await });
        Box::into_pin(future)
    }

    async fn handle<M, R>(
        &mut self,
        tag: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<R>,
    ) -> RemoteResponse
    where
        M: prost::Message + Default + 'static,
        R: ErrorResponse,
    {
        let bytes = body.len();
        self.body_bytes = bytes;
        let is_large = bytes > DECODED_ON_CORE_MAX;
        let service = self.service.clone();
        // The quota comes first, because a decoded request can take several times the memory.
        let permit = service.request_quota.acquire(bytes).await;
        let outcome = match permit {
            Ok(_permit) => {
                let decode = move || M::decode(body);
                let decoded = if is_large { Box::pin(self.in_pool(Class::Foreground, decode)).await } else { decode() };
                let message = match decoded {
                    Ok(message) => message,
                    Err(error) => {
                        service.metrics.count_failed_call(tag);
                        return RemoteResponse::Malformed(error.to_string());
                    }
                };
                self.tracker.started = executor::now();
                let (outcome, suspended) = cost::with_suspended_time(pin!(handler(self, message))).await;
                self.tracker.suspended = suspended;
                outcome
            }
            Err(error) => {
                self.tracker.started = executor::now();
                Err(error.into())
            }
        };
        let now = executor::now();
        service.admission.record_replication(1, &self.tracker);
        let failure = outcome.as_ref().err().map(Failure::of);
        let response = match outcome {
            Ok(mut response) => {
                if let Some(details) = response.exec_details() {
                    *details = Some(self.tracker.details(now));
                }
                response
            }
            Err(CommandError::Region(RegionError::NeedsReroute(region))) => {
                return RemoteResponse::NeedsReroute(region);
            }
            Err(CommandError::Region(RegionError::Merging(region))) if now.since(self.tracker.arrived) < MERGE_WAIT => {
                return RemoteResponse::NeedsReroute(region);
            }
            // The region migrated to another core after it was routed. Nothing was proposed.
            Err(CommandError::Region(RegionError::RegionNotFound(region)))
                if self.service.host.route(region) != self.service.host.core =>
            {
                return RemoteResponse::NeedsReroute(region);
            }
            Err(CommandError::Region(RegionError::Undetermined)) => {
                count(&self.service.metrics.undetermined);
                if undetermined::response(tag).is_err() {
                    service.metrics.count_failed_call(tag);
                }
                self.observe(tag, 1, now);
                return RemoteResponse::Undetermined;
            }
            Err(CommandError::Region(error)) => {
                count(&self.service.metrics.region_errors);
                R::region(region_error(error))
            }
            Err(CommandError::Relayed(error)) => {
                count(&self.service.metrics.region_errors);
                R::region(*error)
            }
            Err(CommandError::Request(error)) => R::request(error),
            Err(CommandError::Read(error)) => R::read(error),
            Err(CommandError::Corrupt(message)) => match self.start_repair() {
                Some(RegionError::NotLeader { region, leader: None })
                    if now.since(self.tracker.arrived) < REPAIR_WAIT =>
                {
                    return RemoteResponse::NeedsReroute(region);
                }
                Some(error) => {
                    count(&self.service.metrics.region_errors);
                    R::region(proto::errorpb::Error { message, ..region_error(error) })
                }
                None => R::read(message),
            },
            Err(CommandError::Key(error)) => R::key(*error),
        };
        if let Some(failure) = failure {
            service.metrics.tikv().count_failure(tag, failure, &self.tracker);
        }
        self.observe(tag, 1, now);
        // Most responses are known to be small without being measured.
        let expected = self.reservation.bytes().max(self.tracker.bytes);
        RemoteResponse::Bytes(if is_large || self.oversize.is_some() || expected > ENCODED_ON_CORE_MAX {
            let class = if tag == proto::shallow::tag::COPROCESSOR { Class::Scan } else { Class::Foreground };
            Box::pin(self.encode_large(class, Box::new(response))).await
        } else {
            service.response_quota.track(response.into_encoded())
        })
    }

    /// Measures and encodes a response in the blocking pool.
    async fn encode_large(&mut self, class: Class, response: Box<dyn LargeResponse>) -> Bytes {
        let measure = move || (response.encoded_bytes() as u64, response);
        let (bytes, response) = self.in_pool(Class::Foreground, measure).await;
        let encoded = if bytes > DECODED_ON_CORE_MAX as u64 {
            if self.oversize.is_none() {
                self.service.response_quota.reserve(&mut self.reservation, bytes);
            }
            self.in_pool(class, move || response.encode_boxed()).await
        } else {
            response.encode_boxed()
        };
        match self.oversize.take() {
            Some(permit) if bytes > RESPONSE_BYTES_MAX => permit.track(encoded),
            _ => self.service.response_quota.track(encoded),
        }
    }

    /// Returns the earlier of the RPC's deadline and the command's.
    pub(crate) fn deadline_of(&self, context: &Context) -> Option<Instant> {
        let max_ms = context.max_execution_duration_ms;
        let own = (max_ms > 0).then(|| self.tracker.arrived + Duration::from_millis(max_ms));
        [self.deadline, own].into_iter().flatten().min()
    }

    /// Long work calls this between its parts. A cancellation counts as a deadline that has passed.
    pub(crate) fn check_deadline(&self) -> Result<(), RegionError> {
        match self.effective_deadline.get() {
            Some(deadline) if executor::now() >= deadline => Err(RegionError::DeadlineExceeded),
            _ if self.cancellation.as_ref().is_some_and(base::Cancellation::is_cancelled) => {
                Err(RegionError::DeadlineExceeded)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn shard(&self, context: &Context) -> Result<Rc<Shard>, RegionError> {
        self.effective_deadline.set(self.deadline_of(context));
        self.check_deadline()?;
        let group_priority = context.resource_control_context.as_ref().map_or(0, |control| control.override_priority);
        self.priority.set(effective_priority(context.priority(), group_priority));
        // Check the store first: `RegionNotFound` would mislead a client that addresses another store.
        check_store(self.service.host.node.store, context)?;
        self.region.set(Some(RegionId(context.region_id)));
        self.service.host.local(RegionId(context.region_id))
    }

    /// Starts a repair after a read hit corruption. Returns the error for the client, unless there is no other replica.
    fn start_repair(&self) -> Option<RegionError> {
        let region = self.region.get()?;
        self.service.host.local(region).map_or_else(Some, |shard| shard::maintenance::start_repair(&shard, region))
    }

    /// Rejects a key that is too long to be written.
    pub(crate) fn check_key_size(&self, size: usize) -> Outcome<()> {
        let gate = &self.service.host.node.resources.version_gate;
        shard::KeyLimit::check(gate.may_send(proto::Level::V0_3), size, self.service.key_bytes_max)
            .map_err(CommandError::Request)
    }

    pub(crate) fn storage_version(&self) -> &'static str {
        match self.service.host.node.api {
            ApiMode::V1 => "V1",
            ApiMode::V1Ttl => "V1ttl",
            ApiMode::V2 => "V2",
        }
    }

    /// Takes a snapshot of the region under the leader's lease.
    pub(crate) fn leader_snapshot(
        &mut self,
        context: &Context,
    ) -> impl Future<Output = Result<(Rc<Shard>, RegionRead), RegionError>> {
        self.leader_snapshot_at(context, TimeStamp::MAX)
    }

    /// Like `leader_snapshot`, for a read at `ts`. A region in a flashback serves only reads whose `ts` is before the
    /// flashback.
    pub(crate) async fn leader_snapshot_at(
        &mut self,
        context: &Context,
        ts: TimeStamp,
    ) -> Result<(Rc<Shard>, RegionRead), RegionError> {
        let shard = self.shard(context)?;
        shard::read::wait_for_lease(&shard, RegionId(context.region_id)).await?;
        let read = shard.read(context, ts)?;
        self.tracker.record_snapshot();
        Ok((shard, read))
    }

    pub(crate) fn record_cache_miss(&mut self) {
        self.tracker.cache_misses += 1;
        count(&self.service.metrics.cache_misses);
    }

    /// Returns whether a cached `row` can join a response of `before` bytes without a reservation.
    pub(crate) fn cached_row_fits(&self, before: usize, row: &Row) -> bool {
        let bytes = before + row.value.len();
        bytes <= ROW_CACHE_BYTES_MAX && self.service.response_quota.has_space(bytes)
    }

    /// Waits until the quota lets the response grow.
    pub(crate) async fn wait_for_quota(&mut self) -> Outcome<()> {
        if self.oversize.is_some() {
            return Ok(());
        }
        Ok(self.service.response_quota.wait(&mut self.reservation).await?)
    }

    /// Reserves a total of `bytes` for the response.
    pub(crate) fn reserve_quota(&mut self, bytes: u64) -> Outcome<()> {
        if bytes > RESPONSE_BYTES_MAX {
            return Err(CommandError::Read(response_too_large()));
        }
        self.service.response_quota.reserve(&mut self.reservation, bytes);
        Ok(())
    }
}

/// Starts the repair of a corrupt replica, from any core. Returns the error that makes the client ask another one, if
/// there is any.
pub(crate) async fn start_repair_on(host: &shard::CoreHost, region: RegionId) -> Option<RegionError> {
    let start = async move |shard: Rc<Shard>| Ok(shard::maintenance::start_repair(&shard, region));
    shard::import::on_shard(host, region, RegionError::Closing, start).await.unwrap_or_else(Some)
}

pub(crate) fn region_view(read: &RegionRead, tier: Tier) -> RegionView {
    RegionView::new(read.snapshot.clone(), tier, read.region.start_key.clone(), read.region.end_key.clone())
}

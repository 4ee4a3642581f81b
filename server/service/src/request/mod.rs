//! A request on the core of its region: its deadline, snapshots and memory. `serve` decodes it and encodes its response.
//!
//! A [`Request`] carries the deadline and the cost of one command, which is a function in `raw` or `txn`. A client may
//! cancel the command at any await, so work that must follow a write runs in a task of its own, unless the request
//! [is detached](Request::is_detached).

pub(crate) mod cost;
pub(crate) mod latch_wait;
mod many_keys;
mod oversize;
pub(crate) mod point_read;
pub(crate) mod priority;
pub(crate) mod running_jobs;
pub(crate) mod sampling;
pub(crate) mod scan;
mod serve;
pub(crate) mod slow;
mod standby;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::quota::SMALL_BYTES;
use base::{Instant, RegionId};
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::{CommandPri, Context};

use crate::TikvService;
use crate::shared::BackgroundLimit;
use crate::state::meter::Account;
use crate::state::metrics::count;
use crate::types::header::effective_priority;
use crate::types::response::{CommandError, Outcome, response_too_large};
use crate::types::response_quota::{RESPONSE_BYTES_MAX, Reservation};
use crate::types::tracker::Tracker;
use engine::{RegionView, Tier};
use shard::read::{TimeBounds, cluster_time};
use shard::{ApiMode, Origin, RegionError, RegionRead, Row, Shard, check_store};

/// How often a long read that waits for another thread checks whether it should still run.
pub(crate) const CANCELLATION_POLL: Duration = Duration::from_millis(20);

/// Maximum bytes of a response that come from the row cache. These bytes need no reservation in the response quota; the
/// rest of the response is read from the engine, under the quota.
const ROW_CACHE_BYTES_MAX: usize = 1 << 20;

/// Bytes that a read collects in the blocking pool before it returns to its core to reserve more quota.
pub(crate) const BYTES_PER_POOL_JOB: u64 = 1 << 20;

/// A larger request is decoded in the blocking pool. It may have tens of thousands of fields, and so may its response.
pub(crate) const DECODED_ON_CORE_MAX: usize = 128 << 10;

/// The state of one request on the core of its region.
pub(crate) struct Request {
    pub(crate) service: Rc<TikvService>,
    pub(crate) deadline: Option<Instant>,
    /// The earlier of `deadline` and the command's own, once the request has looked up its region.
    effective_deadline: Cell<Option<Instant>>,
    /// Stops a long read whose future is not dropped with its client's call.
    pub(crate) cancellation: Option<base::Cancellation>,
    /// Whether the request runs to its end even if its client leaves.
    pub(crate) is_detached: bool,
    /// Whether another request waits for this one, and may hold the response quota that this one would wait for.
    pub(crate) is_nested: bool,
    /// Known once the request has looked up its region.
    priority: Cell<CommandPri>,
    /// Set for the scans of TiDB's background tasks.
    pub(crate) background: Option<Arc<BackgroundLimit>>,
    pub(crate) tracker: Tracker,
    pub(crate) origin: Origin,
    /// Open if metering was on when the request started.
    pub(crate) account: Account,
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
            is_detached: false,
            is_nested: false,
            background: None,
            tracker,
            origin: Origin::default(),
            account: Account::default(),
            body_bytes: 0,
            reservation,
            oversize,
            region,
            awaited_lock,
        }
    }

    /// Returns a request that continues this one in a task of its own.
    pub(crate) fn fork(&self) -> Request {
        let mut fork = Request::new(self.service.clone(), self.deadline, self.tracker);
        (fork.account, fork.origin) = (self.account.clone(), self.origin);
        fork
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
        shard::KeyLimit::check(size, self.service.key_bytes_max).map_err(CommandError::Request)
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
    pub(crate) fn leader_snapshot_at(
        &mut self,
        context: &Context,
        ts: TimeStamp,
    ) -> impl Future<Output = Result<(Rc<Shard>, RegionRead), RegionError>> {
        self.leader_snapshot_for(context, ts, ts)
    }

    /// Like `leader_snapshot_at`, with a timestamp of its own that the lease must cover.
    pub(crate) async fn leader_snapshot_for(
        &mut self,
        context: &Context,
        ts: TimeStamp,
        lease_ts: TimeStamp,
    ) -> Result<(Rc<Shard>, RegionRead), RegionError> {
        let shard = self.shard(context)?;
        shard::read::wait_for_lease_at(&shard, RegionId(context.region_id), lease_ts).await?;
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
        bytes <= ROW_CACHE_BYTES_MAX && self.service.response_quota.has_space(&self.origin, bytes)
    }

    /// Returns whether the response can grow by `more` without waiting.
    pub(crate) fn can_grow(&self, more: u64) -> bool {
        self.oversize.is_some() || self.service.response_quota.can_grow(&self.reservation, &self.origin, more)
    }

    /// Waits until the quota lets the response grow by `more`.
    pub(crate) async fn wait_for_quota(&mut self, more: u64) -> Outcome<()> {
        if self.can_grow(more) {
            return Ok(());
        }
        if self.is_nested {
            return Err(RegionError::ServerIsBusy { reason: "the response quota is full".into(), backoff_ms: 0 }.into());
        }
        Ok(self.service.response_quota.wait(&mut self.reservation, &self.origin, more).await?)
    }

    /// Waits for the quota, and returns how much the next pool job may collect. That is little while memory is short.
    pub(crate) async fn wait_for_job_quota(&mut self) -> Outcome<u64> {
        if self.can_grow(BYTES_PER_POOL_JOB) {
            return Ok(BYTES_PER_POOL_JOB);
        }
        self.wait_for_quota(SMALL_BYTES).await.map(|()| SMALL_BYTES)
    }

    /// Reserves a total of `bytes` for the response.
    pub(crate) fn reserve_quota(&mut self, bytes: u64) -> Outcome<()> {
        if bytes > RESPONSE_BYTES_MAX {
            return Err(CommandError::Read(response_too_large()));
        }
        self.service.response_quota.reserve(&mut self.reservation, &self.origin, bytes);
        Ok(())
    }
}

/// Starts the repair of a corrupt replica, from any core. Returns the error that makes the client ask another one, if
/// there is any.
pub(crate) async fn start_repair_on(host: &shard::CoreHost, region: RegionId) -> Option<RegionError> {
    let start = async move |shard: Rc<Shard>| Ok(shard::maintenance::start_repair(&shard, region));
    shard::import::on_shard(host, region, RegionError::Closing, start).await.unwrap_or_else(Some)
}

/// Returns the time by which raw values expire. Fails until the node has had a timestamp from PD.
pub(crate) fn ttl_time(host: &shard::CoreHost) -> Result<TimeBounds, RegionError> {
    let unchecked = || crate::state::pd_clock::busy("the node has yet to check its clock against PD's".into());
    cluster_time(&host.node.resources).now().ok_or_else(unchecked)
}

pub(crate) fn region_view(read: &RegionRead, tier: Tier) -> RegionView {
    RegionView::new(read.snapshot.clone(), tier, read.region.start_key.clone(), read.region.end_key.clone())
        .with_runs(read.runs.clone())
        .with_raw_ts(read.raw_ts)
}

//! A call on the core of its region: its turn, its snapshot and the checks that all calls share.

use std::rc::Rc;

use base::{CoreId, RegionId, TimeStamp, keys};
use bytes::Bytes;
use engine::{RegionView, Tier};
use executor::Class;
use mvcc::txn::key;
use mvcc::{Modify, ReadError};
use proto::basalt::MirrorRequest;
use proto::cdcpb::event::Row;
use proto::kvrpcpb::{Context, KeyRange};
use proto::rpc::{self, Status};
use shard::{
    Access, ApiMode, CoordinatorMessage, CoreHost, LatchGuard, LatchSet, RangePlan, RegionError, RegionRead, Shard,
    WriteOptions, reply,
};

use crate::request::region_view;
use crate::state::pd_clock::PD_TIMEOUT;

/// More rows are converted in the blocking pool.
const ROWS_ON_CORE_MAX: usize = 64;
const BYTES_ON_CORE_MAX: usize = 64 << 10;

#[derive(Debug, derive_more::From)]
pub(super) enum CallError {
    Region(RegionError),
    Read(ReadError),
    Status(Status),
}

pub(super) struct Call {
    pub(super) host: Rc<CoreHost>,
    pub(super) shard: Rc<Shard>,
    pub(super) context: Context,
    pub(super) request: MirrorRequest,
}

/// The leader's data in the call's range.
pub(super) struct Snapshot {
    pub(super) plan: RangePlan,
    pub(super) read: RegionRead,
    pub(super) view: RegionView,
    /// Encoded keys within the region.
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

/// Has the node read the mirror record from PD.
pub(super) async fn reload(host: &CoreHost) -> Result<(), Status> {
    let (reply, receiver) = reply();
    host.control(CoreId(0), CoordinatorMessage::ReloadMirror { reply });
    match executor::timeout(PD_TIMEOUT, receiver.wait()).await {
        Ok(Some(true)) => Ok(()),
        _ => Err(Status::unavailable("the node cannot read the mirror's record from its PD")),
    }
}

impl Call {
    pub(super) fn new(host: Rc<CoreHost>, mut request: MirrorRequest) -> Result<Call, RegionError> {
        let context = request.context.take().unwrap_or_default();
        Ok(Call { shard: host.local(RegionId(context.region_id))?, host, context, request })
    }

    pub(super) fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    pub(super) fn ts(&self) -> TimeStamp {
        TimeStamp(self.request.ts)
    }

    pub(super) fn is_api_v2(&self) -> bool {
        self.host.node.api == ApiMode::V2
    }

    /// Waits for the region's turn, and checks that the call may write in a cluster with this `access`.
    pub(super) async fn take_turn(&self, access: Access) -> Result<LatchGuard, CallError> {
        let turn = self.host.mirror_turns.acquire(LatchSet::of([self.context.region_id.to_be_bytes()])).await;
        let (gate, generation) = (&self.host.node.resources.mirror, self.request.generation);
        if gate.view().is_none_or(|view| view.generation < generation || !view.is_current()) {
            reload(&self.host).await?;
        }
        self.check_generation(access).map(|()| turn)
    }

    fn check_generation(&self, access: Access) -> Result<(), CallError> {
        match self.host.node.resources.mirror.view() {
            Some(view) if !view.is_current() => Err(Status::unavailable("the node's PD responds too slowly").into()),
            Some(view) if (view.generation, view.access) == (self.request.generation, access) => Ok(()),
            _ => Err(Status::invalid_argument("the role has changed, or another mirror process has taken over").into()),
        }
    }

    /// Takes a snapshot under the leader's lease.
    pub(super) async fn snapshot(&self) -> Result<Snapshot, CallError> {
        shard::read::wait_for_lease(&self.shard, self.region()).await?;
        let read = self.shard.read(&self.context, self.ts())?;
        let plan = RangePlan::for_backup(&self.shard, self.region()).map_err(RegionError::from)?;
        let KeyRange { start_key, end_key } = self.request.range.clone().unwrap_or_default();
        let [start, end] = [start_key, end_key].map(|bound| if bound.is_empty() { bound } else { key::encode(&bound) });
        let region = &read.region;
        let end = if keys::ends_before(&region.end_key, &end) { region.end_key.clone() } else { end };
        let (start, view) = (start.max(region.start_key.clone()), region_view(&read, Tier::Disk).fill_cache(false));
        Ok(Snapshot { plan, read, view, start, end })
    }

    /// Returns whether the range has the raw keys of API V2.
    pub(super) fn is_raw(&self) -> bool {
        self.request.range.as_ref().is_some_and(|range| backup_log::is_raw_key(self.is_api_v2(), &range.start_key))
    }

    /// Checks that GC has removed nothing at the call's timestamp, and that it will keep the deletes after it. Call it
    /// after a read, because compaction filters ignore snapshots.
    pub(super) fn check_safe_point(&self, start: &[u8], end: &[u8]) -> Result<(), CallError> {
        let gc = self.shard.ctx.engine.gc_context();
        let safe_point = gc.safe_points().map_or(0, |points| {
            points.split_range(start, end).iter().map(|(first, _)| points.for_key(first)).fold(0, u64::max)
        });
        match safe_point.max(gc.horizons().max_in_range(start, end).read_ts) {
            passed if passed > self.request.ts => {
                Err(Status::invalid_argument(format!("GC has passed timestamp {}, up to {passed}", self.request.ts))
                    .into())
            }
            _ => Ok(()),
        }
    }

    /// Decodes the request's rows, and passes them to `convert`.
    pub(super) async fn with_rows<T: Send + 'static>(
        &mut self,
        convert: impl FnOnce(Vec<Row>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let encoded = std::mem::take(&mut self.request.rows);
        let is_small =
            encoded.len() <= ROWS_ON_CORE_MAX && encoded.iter().map(Bytes::len).sum::<usize>() <= BYTES_ON_CORE_MAX;
        let work = move || {
            let rows = encoded.into_iter().map(rpc::decode).collect::<Result<Vec<Row>, _>>()?;
            match rows.iter().all(|row| (1..=row.commit_ts).contains(&row.start_ts)) {
                true => Ok(convert(rows)),
                false => Err(Status::invalid_argument("a row is not committed")),
            }
        };
        if is_small { work() } else { executor::blocking(Class::Foreground, work).await }
    }

    /// Replicates `changes` in the leader's `term`. Only a rewind needs them to be atomic.
    pub(super) async fn write(&self, access: Access, term: u64, changes: Vec<Modify>) -> Result<(), CallError> {
        let options = WriteOptions { term: Some(term), atomic: access == Access::Rewinding, ..Default::default() };
        self.write_with(access, changes, options).await
    }

    pub(super) async fn write_with(
        &self,
        access: Access,
        changes: Vec<Modify>,
        options: WriteOptions,
    ) -> Result<(), CallError> {
        self.check_generation(access)?;
        if !changes.is_empty() {
            self.shard.write_with(&self.context, changes, options).await?;
        }
        Ok(())
    }
}

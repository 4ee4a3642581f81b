//! A background task's access to a region's data, which ends once that data is replaced.
//!
//! A task reads a range, waits, and then acts on what it has read. Meanwhile a Raft snapshot, a migration, a split, a
//! merge, an import or a range destruction may have replaced the data, often under the same region id, peer id and
//! epoch. The task therefore reads, writes and finds its peer through a [`RangePlan`]. Each of those calls fails once
//! the plan is *void*, so the task has no check to forget. `scripts/layering.py` rejects direct uses of the engine.

use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use engine::{EncodedBatch, EngineSnapshot, WriteError};
use executor::Class;
use proto::metapb;

use crate::peer::PeerState;
use crate::state::peer_table::PeersMut;
use crate::state::plan_registry::{PlanState, Purpose, RangeChange};
use crate::state::shard::Shard;

/// A task's access to one region of one shard. Its methods fail with the change that has voided it.
#[derive(Clone)]
pub struct RangePlan(Arc<PlanState>);

/// An engine snapshot that can be read only while its plan is valid.
pub(crate) struct PlanSnapshot {
    plan: RangePlan,
    snapshot: EngineSnapshot,
}

impl RangePlan {
    /// Begins a plan for the range of `peer`. Fails while a change that would void it is under way.
    pub(crate) fn begin(shard: &Shard, peer: &PeerState, purpose: Purpose) -> Result<RangePlan, RangeChange> {
        RangePlan::begin_for(shard, (peer, None), purpose)
    }

    fn begin_for(
        shard: &Shard,
        (peer, keys): (&PeerState, Option<(Bytes, Bytes)>),
        purpose: Purpose,
    ) -> Result<RangePlan, RangeChange> {
        let import = peer.imports.paused.is_some().then_some(RangeChange::Import);
        // An entry voids plans when it is applied, but its batch may still wait for the engine.
        let unwritten = (peer.meta.applied_index > peer.raft.applied()).then_some(RangeChange::Versions(0));
        shard.peers.plans.register((&peer.meta.region, keys), purpose, import.or(unwritten)).map(RangePlan)
    }

    /// Like [`begin`](Self::begin), for the local peer of `region`.
    pub(crate) fn begin_at(shard: &Shard, region: RegionId, purpose: Purpose) -> Result<RangePlan, RangeChange> {
        RangePlan::begin(shard, shard.peers.borrow().get(&region).ok_or(RangeChange::Peer)?, purpose)
    }

    /// Begins the plan for a backup of `region`. Call it before taking the engine snapshot.
    pub fn for_backup(shard: &Shard, region: RegionId) -> Result<RangePlan, RangeChange> {
        RangePlan::begin_at(shard, region, Purpose::Backup)
    }

    /// Begins the plan for an incremental scan of some encoded keys of `region`. Changes of other keys leave it valid.
    pub fn for_feed(shard: &Shard, region: RegionId, keys: (Bytes, Bytes)) -> Result<RangePlan, RangeChange> {
        let peers = shard.peers.borrow();
        RangePlan::begin_for(shard, (peers.get(&region).ok_or(RangeChange::Peer)?, Some(keys)), Purpose::Feed)
    }

    /// Returns the region as it was when the plan began.
    pub(crate) fn region(&self) -> &Arc<metapb::Region> {
        &self.0.region
    }

    /// Returns the plan's peer.
    pub(crate) fn peer<'a>(&self, peers: &'a mut PeersMut<'_>) -> Result<&'a mut PeerState, RangeChange> {
        self.check()?;
        peers.get_mut(&RegionId(self.0.region.id)).ok_or(RangeChange::Peer)
    }

    /// Takes an engine snapshot.
    pub(crate) fn snapshot(&self, shard: &Shard) -> PlanSnapshot {
        PlanSnapshot { plan: self.clone(), snapshot: shard.ctx.engine.snapshot() }
    }

    /// Runs `work` on the blocking pool. Discards its result if the plan has become void meanwhile.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, RangeChange> {
        self.check()?;
        let result = executor::blocking(Class::Background, work).await;
        self.check().map(|()| result)
    }

    /// Writes `batch` to the engine without blocking, bypassing Raft.
    pub(crate) fn write(&self, shard: &Shard, batch: EncodedBatch) -> Result<Result<(), WriteError>, RangeChange> {
        self.check().map(|()| shard.read_cache.write_through(&shard.ctx, batch))
    }

    /// Ends the plan, and returns the region that it was valid for throughout.
    pub(crate) fn finish(self) -> Result<Arc<metapb::Region>, RangeChange> {
        self.check().map(|()| self.0.region.clone())
    }

    pub(crate) fn check(&self) -> Result<(), RangeChange> {
        self.0.voided_by.get().map_or(Ok(()), |change| Err(*change))
    }
}

impl PlanSnapshot {
    /// Reads on the blocking pool, like [`RangePlan::run`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&EngineSnapshot) -> T + Send + 'static,
    ) -> Result<T, RangeChange> {
        let snapshot = self.snapshot.clone();
        self.plan.run(move || work(&snapshot)).await
    }
}

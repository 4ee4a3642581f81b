//! A snapshot of a leader's region, followed by every write that the leader applies after it.
//!
//! Code that changes a region need not know about taps. A tap compares the peer with the one that it began on, and
//! notices any entry that has bypassed it, such as an import.

use std::rc::Rc;

use base::RegionId;
use bytes::Bytes;
use engine::{RegionView, Tier};
use proto::kvrpcpb::Context;

use crate::peer::PeerState;
use crate::state::Shard;
use crate::state::taps::{AppliedWrite, TapState};
use crate::types::{RegionError, busy};

/// A subscription to applied writes, which lasts until it is dropped. It leaves a hibernating region asleep.
pub struct Tap {
    shard: Rc<Shard>,
    context: Context,
    origin: Origin,
    state: Rc<TapState>,
}

/// What must stay the same, besides the region's version.
#[derive(PartialEq)]
struct Origin {
    peer: u64,
    term: u64,
}

impl Origin {
    fn of(peer: &PeerState) -> Origin {
        Origin { peer: peer.meta.peer.id, term: peer.role.term }
    }
}

/// What a resolved timestamp depends on.
pub struct TapStatus {
    /// No other leader can have applied a write.
    pub has_lease: bool,
    /// A flashback may commit at a timestamp that is already allocated.
    pub is_in_flashback: bool,
}

impl Tap {
    /// Passes at least the later writes of `[start, end)` to `on_write`, which runs in the Raft loop and may only queue
    /// them. A [`view`](Self::view) before the caller's next await has exactly the earlier ones.
    ///
    /// # Errors
    /// Those of a read, and [`RegionError::ServerIsBusy`] while entries are on their way to the engine.
    pub fn open(
        shard: &Rc<Shard>,
        context: &Context,
        (start, end): (Bytes, Bytes),
        on_write: impl Fn(AppliedWrite) + 'static,
    ) -> Result<Tap, RegionError> {
        let region = RegionId(context.region_id);
        let peer = &*shard.peers.find(region)?;
        peer.check(shard.ctx.store, context)?;
        shard.check_stall(peer)?;
        if peer.meta.applied_index > peer.raft.applied() {
            return Err(busy("the region is applying entries"));
        }
        let state = Rc::new(TapState {
            start,
            end,
            index: peer.meta.applied_index.into(),
            before_deletes: Default::default(),
            on_write: Box::new(on_write),
        });
        shard.taps.add(region, state.clone());
        Ok(Tap { shard: shard.clone(), context: context.clone(), origin: Origin::of(peer), state })
    }

    /// Returns the shard of the region.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Checks that the tap has had every write so far. Call it after reading a view, before using the result.
    pub fn check(&self) -> Result<TapStatus, RegionError> {
        self.with_peer(|peer| TapStatus {
            has_lease: peer.may_read(&self.shard.ctx),
            is_in_flashback: peer.meta.region.is_in_flashback,
        })
    }

    /// Returns the present data, or that before the first range delete that is not released. It is for the blocking pool.
    pub fn view(&self) -> Result<RegionView, RegionError> {
        self.with_peer(|peer| {
            let (kept, region) = (self.state.before_deletes.borrow().values().next().cloned(), &peer.meta.region);
            let snapshot = kept.unwrap_or_else(|| self.shard.read_cache.snapshot(&self.shard.ctx.engine));
            RegionView::new(snapshot, Tier::Disk, region.start_key.clone(), region.end_key.clone())
        })
    }

    /// Lets views pass the range deletes of the entry at `index`.
    pub fn release(&self, index: u64) {
        self.state.before_deletes.borrow_mut().remove(&index);
    }

    /// Returns the index of the last range delete that is not released, or 0. Its write may not be passed on yet.
    pub fn last_range_delete(&self) -> u64 {
        self.state.before_deletes.borrow().keys().next_back().copied().unwrap_or(0)
    }

    fn with_peer<T>(&self, read: impl FnOnce(&PeerState) -> T) -> Result<T, RegionError> {
        if self.shard.run_state.is_finished() {
            return Err(RegionError::Closing);
        }
        let peer = &*self.shard.peers.find(RegionId(self.context.region_id))?;
        peer.check(self.shard.ctx.store, &self.context)?;
        self.shard.check_stall(peer)?;
        let is_whole = Origin::of(peer) == self.origin && self.state.index.get() >= peer.raft.applied();
        if is_whole { Ok(read(peer)) } else { Err(RegionError::StaleCommand) }
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.shard.taps.remove(RegionId(self.context.region_id), &self.state);
    }
}

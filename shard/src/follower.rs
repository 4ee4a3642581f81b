//! Reads at any peer: what a client asks for with `replica_read`.
//!
//! ```text
//!  follower or learner                       leader
//!  ── MsgReadIndex, its name ─────────────▶  quorum confirms that it leads
//!  ◀── MsgReadIndexResp, index, name ──────
//!  applied up to the index, snapshot, read
//! ```
//!
//! The question begins after the read has come, so what was acknowledged before the read is at or below the index. An
//! answer counts only under the name of the question that is out, and names never come twice: not in a term, not after
//! a restart, not after a move to another shard. So an answer that was on its way for long finds nobody who waits for
//! it. A change of term or leader ends all questions (`Effect::Role`).

use base::{PeerId, RegionId, hash};
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use super::error::RegionError;
use super::mail::Resolved;
use super::peer::{PeerState, check_store};
use super::planted::PlantedFault;
use super::shard::{RegionRead, Shard};

impl PeerState {
    fn safe_ts(&self) -> Option<TimeStamp> {
        self.if_current(self.safe_ts)
    }

    pub(super) fn resolved_ts(&self) -> Option<TimeStamp> {
        self.if_current(self.resolved_ts)
    }

    /// What was resolved of a region before its split is so of each part.
    pub(super) fn inherit(&mut self, resolved_ts: Option<TimeStamp>) {
        self.resolved_ts = resolved_ts.map(|ts| (self.meta.version(), ts));
    }

    fn if_current(&self, held: Option<(u64, TimeStamp)>) -> Option<TimeStamp> {
        held.filter(|(version, _)| *version == self.meta.version()).map(|(_, ts)| ts)
    }
}

impl Shard {
    /// As [`read`](Shard::read), at any voter or learner: one that does not lead asks its leader up to where it must
    /// have applied the log, and waits for that. A leader waits for its lease, if it has none.
    ///
    /// `stale_read` without knowledge of safe timestamps: a leader reads what is newest, others refuse.
    ///
    /// Cost beside the leader: a round trip to it, and one of its heartbeats to a quorum, shared by all reads that come
    /// meanwhile.
    ///
    /// # Errors
    /// Every [`RegionError`] that the checks of a read can meet; [`RegionError::NotLeader`] if no leader is known or none
    /// answers within a second; [`RegionError::DataIsNotReady`] for a stale read.
    pub async fn read_at_any_peer(&self, context: &kvrpcpb::Context) -> Result<RegionRead, RegionError> {
        check_store(self.store, context)?;
        let region = RegionId(context.region_id);
        let leads = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            peer.check_here(self.store, context)?;
            if context.stale_read && !peer.leads() {
                peer.check_age(context)?;
                return Err(RegionError::DataIsNotReady { region, peer: peer.meta.peer_id() });
            }
            peer.leads()
        };
        if self.closing.get() {
            return Err(RegionError::Closing);
        }
        if leads {
            self.lease(region).await?;
            return self.read(context, TimeStamp::MAX);
        }
        let unasked = self.config.is_planted(PlantedFault::ReplicaReadUnasked);
        let index = if unasked { 0 } else { self.read_index(region).await? };
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.read_of(peer, context, index, TimeStamp::MAX)
    }

    /// The leader that a read at this peer must ask; `None` if it leads itself.
    ///
    /// # Errors
    /// Those of the checks of a read at any peer; [`RegionError::NotLeader`] if no leader is known.
    pub fn leader_beside(&self, context: &kvrpcpb::Context) -> Result<Option<metapb::Peer>, RegionError> {
        check_store(self.store, context)?;
        let region = RegionId(context.region_id);
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        peer.check_here(self.store, context)?;
        if peer.leads() {
            return Ok(None);
        }
        peer.leader_peer().map(Some).ok_or(RegionError::NotLeader { region, leader: None })
    }

    /// A read at `ts` at this peer, once it has applied the log up to `index`, as its leader told it.
    ///
    /// # Errors
    /// As [`read_at_any_peer`](Self::read_at_any_peer); [`RegionError::NotLeader`] after a second.
    pub async fn read_applied(
        &self,
        context: &kvrpcpb::Context,
        index: u64,
        ts: TimeStamp,
    ) -> Result<RegionRead, RegionError> {
        let region = RegionId(context.region_id);
        self.applied(region, index).await?;
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.read_of(peer, context, index, ts)
    }

    /// What our peer of `region` would say of it in a request, and the region's version.
    pub fn context_of(&self, region: RegionId) -> Option<(kvrpcpb::Context, u64)> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region)?;
        let context = kvrpcpb::Context {
            region_id: region.0,
            region_epoch: peer.meta.region.region_epoch,
            peer: Some(peer.meta.peer),
            ..Default::default()
        };
        Some((context, peer.meta.version()))
    }

    /// The region's version, if our peer sees this leader in this term and epoch.
    pub fn version_under(&self, leader: &kvrpcpb::LeaderInfo) -> Option<u64> {
        let peers = self.peers.borrow();
        let peer = peers.get(&RegionId(leader.region_id))?;
        let raft = (peer.raft.leader(), peer.raft.term());
        let is_same =
            raft == (Some(PeerId(leader.peer_id)), leader.term) && peer.meta.region.region_epoch == leader.region_epoch;
        is_same.then(|| peer.meta.version())
    }

    /// Up to which timestamp our peer of `region` may serve reads alone; zero if there is none.
    pub fn safe_ts(&self, region: RegionId) -> TimeStamp {
        self.peers.borrow().get(&region).and_then(PeerState::safe_ts).unwrap_or_default()
    }

    /// The lowest one of the peers that have keys of encoded `[start, end)`; `None` if none has any. Cost: a look at all peers.
    pub fn least_safe_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        let is_inside = |peer: &&PeerState| {
            base::keys::overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key, start, end)
        };
        self.peers.borrow().values().filter(is_inside).filter_map(PeerState::safe_ts).min()
    }

    /// Up to when nothing commits any more, of the regions of which that is known here, by region and version.
    pub fn resolved(&self) -> Resolved {
        let peers = self.peers.borrow();
        peers.iter().filter_map(|(id, peer)| Some(((*id, peer.meta.version()), peer.resolved_ts()?))).collect()
    }

    /// As [`set_safe_ts`](Self::set_safe_ts), of a timestamp that no lock is below.
    ///
    /// # Errors
    /// The same.
    pub async fn set_resolved_ts(
        &self,
        region: RegionId,
        version: u64,
        index: u64,
        ts: TimeStamp,
    ) -> Result<(), RegionError> {
        self.set_safe_ts(region, version, index, ts).await?;
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.resolved_ts = peer.resolved_ts.max(Some((version, ts)));
        }
        Ok(())
    }

    /// Its leader has said so, for when the log is applied up to `index` and the region has this `version` still: with
    /// another one it may have more keys.
    ///
    /// # Errors
    /// As [`applied`](Self::applied).
    pub async fn set_safe_ts(
        &self,
        region: RegionId,
        version: u64,
        index: u64,
        ts: TimeStamp,
    ) -> Result<(), RegionError> {
        self.applied(region, index).await?;
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region)
            && peer.meta.version() == version
            && self.readable_index(peer) >= index
        {
            let before = peer.safe_ts.filter(|(held, _)| *held == version);
            peer.safe_ts = before.max(Some((version, ts)));
        }
        Ok(())
    }

    /// Up to where a snapshot of the engine has the log of `peer`, for those who look from outside of the turn. The peer's
    /// `meta` is ahead of that while a batch is being written: the engine may have no room for it, or a helper writes it.
    pub(crate) fn readable_index(&self, peer: &PeerState) -> u64 {
        let is_early = self.config.is_planted(PlantedFault::ReadBeforeWritten);
        if is_early { peer.meta.applied_index } else { peer.raft.applied() }
    }

    /// The read, now.
    fn read_of(
        &self,
        peer: &PeerState,
        context: &kvrpcpb::Context,
        index: u64,
        ts: TimeStamp,
    ) -> Result<RegionRead, RegionError> {
        peer.check_here(self.store, context)?;
        // The epoch is looked at only now: a client may know of a split that this peer had not applied before.
        peer.check_age(context)?;
        peer.check_flashback(ts)?;
        if peer.is_doubted() {
            return Err(RegionError::Diverged(peer.meta.region_id()));
        }
        if self.readable_index(peer) < index {
            // Another peer of the region has taken the place of the one that asked.
            return Err(RegionError::StaleCommand);
        }
        peer.work.begin();
        Ok(RegionRead {
            shard: self.id,
            region: peer.meta.region.clone(),
            snapshot: self.snapshot(),
            garbage: self.engine.garbage(),
            applied_index: self.readable_index(peer),
            term: peer.term,
            fills_cache: !context.not_fill_cache,
        })
    }

    /// Where the names of this life's proposals and reads begin. The range of names that an earlier life used, here or
    /// on another shard of the node, is met with a chance of 2^-60 for each of its names: the instant of the start, in
    /// nanoseconds, is mixed over 62 bits.
    pub(crate) fn first_name(&self) -> u64 {
        let started = [executor::unix_time().0, executor::now().0, u64::from(self.id.0), self.last_event.get()];
        started.into_iter().fold(self.seed, hash::fold) >> 2
    }
}

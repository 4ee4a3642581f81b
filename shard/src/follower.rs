//! Replica reads (`replica_read`), and each peer's safe and resolved timestamps.
//!
//! ```text
//!  follower or learner                       leader
//!  ── MsgReadIndex(id) ───────────────────▶  a quorum confirms the leadership
//!  ◀── MsgReadIndexResp(index, id) ────────
//!  apply up to the index, take an engine snapshot, read
//! ```
//!
//! The ReadIndex request is sent after the read arrives, so the index covers every write acknowledged before the read.
//! A response counts only if it has the id of the pending request. Ids are never reused, even across restarts and
//! migrations, so a delayed response is ignored. A change of term or leader fails all pending requests.

use base::{PeerId, RegionId, hash};
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use super::error::RegionError;
use super::mail::ResolvedTimestamps;
use super::peer::{PeerState, check_store};
use super::planted::InjectedBug;
use super::shard::{RegionRead, Shard};

impl PeerState {
    fn safe_ts(&self) -> Option<TimeStamp> {
        self.if_current(self.safe_ts)
    }

    pub(super) fn resolved_ts(&self) -> Option<TimeStamp> {
        self.if_current(self.resolved_ts)
    }

    /// Sets the resolved timestamp after a split. The parent's holds for every resulting region.
    pub(super) fn inherit_resolved_ts(&mut self, resolved_ts: Option<TimeStamp>) {
        self.resolved_ts = resolved_ts.map(|ts| (self.meta.version(), ts));
    }

    fn if_current(&self, stored: Option<(u64, TimeStamp)>) -> Option<TimeStamp> {
        stored.filter(|(version, _)| *version == self.meta.version()).map(|(_, ts)| ts)
    }
}

impl Shard {
    /// Like [`read`](Shard::read), on any voter or learner. A follower gets a read index from its leader and waits
    /// until it has applied that index. A leader waits for its lease.
    ///
    /// A `stale_read` ignores safe timestamps here: a leader reads the latest data, and other peers refuse.
    ///
    /// On a follower this costs a round trip to the leader and a heartbeat round, shared by concurrent reads.
    ///
    /// # Errors
    /// Any error of the read checks; [`RegionError::NotLeader`] if no leader is known or responds within a second;
    /// [`RegionError::DataIsNotReady`] for a stale read.
    pub async fn replica_read(&self, context: &kvrpcpb::Context) -> Result<RegionRead, RegionError> {
        check_store(self.store, context)?;
        let region = RegionId(context.region_id);
        let is_leader = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            peer.check_peer(self.store, context)?;
            if context.stale_read && !peer.is_leader() {
                peer.check_term_and_epoch(context)?;
                return Err(RegionError::DataIsNotReady { region, peer: peer.meta.peer_id() });
            }
            peer.is_leader()
        };
        if self.closing.get() {
            return Err(RegionError::Closing);
        }
        if is_leader {
            self.wait_for_lease(region).await?;
            return self.read(context, TimeStamp::MAX);
        }
        let skips_read_index = self.config.is_injected(InjectedBug::ReplicaReadUnasked);
        let index = if skips_read_index { 0 } else { self.read_index(region).await? };
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.start_replica_read(peer, context, index, TimeStamp::MAX)
    }

    /// Returns the leader that a read on this peer must contact, or `None` if this peer is the leader.
    ///
    /// # Errors
    /// Any error of the replica read checks; [`RegionError::NotLeader`] if no leader is known.
    pub fn remote_leader(&self, context: &kvrpcpb::Context) -> Result<Option<metapb::Peer>, RegionError> {
        check_store(self.store, context)?;
        let region = RegionId(context.region_id);
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        peer.check_peer(self.store, context)?;
        if peer.is_leader() {
            return Ok(None);
        }
        peer.leader_peer().map(Some).ok_or(RegionError::NotLeader { region, leader: None })
    }

    /// Starts a read at `ts` once this peer has applied `index`, which the caller obtained from the leader.
    ///
    /// # Errors
    /// As [`replica_read`](Self::replica_read); [`RegionError::NotLeader`] after a second.
    pub async fn read_applied(
        &self,
        context: &kvrpcpb::Context,
        index: u64,
        ts: TimeStamp,
    ) -> Result<RegionRead, RegionError> {
        let region = RegionId(context.region_id);
        self.wait_applied(region, index).await?;
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.start_replica_read(peer, context, index, ts)
    }

    /// Returns a request context for the local peer of `region`, and the region's version.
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

    /// Returns the region's version if the local peer agrees with `leader` on the leader, term and epoch.
    pub fn version_if_following(&self, leader: &kvrpcpb::LeaderInfo) -> Option<u64> {
        let peers = self.peers.borrow();
        let peer = peers.get(&RegionId(leader.region_id))?;
        let raft = (peer.raft.leader(), peer.raft.term());
        let is_same =
            raft == (Some(PeerId(leader.peer_id)), leader.term) && peer.meta.region.region_epoch == leader.region_epoch;
        is_same.then(|| peer.meta.version())
    }

    /// Returns the timestamp up to which the local peer can serve reads without its leader; zero if there is none.
    pub fn safe_ts(&self, region: RegionId) -> TimeStamp {
        self.peers.borrow().get(&region).and_then(PeerState::safe_ts).unwrap_or_default()
    }

    /// Returns the lowest safe timestamp of the peers that overlap the encoded range `[start, end)`. Scans all peers.
    pub fn min_safe_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        let is_inside = |peer: &&PeerState| {
            base::keys::overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key, start, end)
        };
        self.peers.borrow().values().filter(is_inside).filter_map(PeerState::safe_ts).min()
    }

    /// Returns the known resolved timestamps of this shard's regions.
    pub fn resolved_timestamps(&self) -> ResolvedTimestamps {
        let peers = self.peers.borrow();
        peers.iter().filter_map(|(id, peer)| Some(((*id, peer.meta.version()), peer.resolved_ts()?))).collect()
    }

    /// Like [`set_safe_ts`](Self::set_safe_ts), and also advances the resolved timestamp. No lock may be below `ts`.
    ///
    /// # Errors
    /// As [`set_safe_ts`](Self::set_safe_ts).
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

    /// Advances the safe timestamp to the leader's `ts` once `index` is applied. Does nothing unless the region still
    /// has this `version`, because another version may cover more keys.
    ///
    /// # Errors
    /// As [`wait_applied`](Self::wait_applied).
    pub async fn set_safe_ts(
        &self,
        region: RegionId,
        version: u64,
        index: u64,
        ts: TimeStamp,
    ) -> Result<(), RegionError> {
        self.wait_applied(region, index).await?;
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region)
            && peer.meta.version() == version
            && self.readable_index(peer) >= index
        {
            let before = peer.safe_ts.filter(|(stored, _)| *stored == version);
            peer.safe_ts = before.max(Some((version, ts)));
        }
        Ok(())
    }

    /// Returns the applied index that an engine snapshot reflects, for callers outside the Raft loop. `peer.meta` is
    /// ahead of it while a batch waits for the engine or is written on the blocking pool.
    pub(crate) fn readable_index(&self, peer: &PeerState) -> u64 {
        let is_early = self.config.is_injected(InjectedBug::ReadBeforeWritten);
        if is_early { peer.meta.applied_index } else { peer.raft.applied() }
    }

    /// Runs the read checks and takes the engine snapshot.
    fn start_replica_read(
        &self,
        peer: &PeerState,
        context: &kvrpcpb::Context,
        index: u64,
        ts: TimeStamp,
    ) -> Result<RegionRead, RegionError> {
        peer.check_peer(self.store, context)?;
        // Check the epoch only after the wait: the client may know of a split that this peer has just applied.
        peer.check_term_and_epoch(context)?;
        peer.check_flashback(ts)?;
        if peer.has_hash_mismatch() {
            return Err(RegionError::Diverged(peer.meta.region_id()));
        }
        if self.readable_index(peer) < index {
            // The peer was replaced after it requested the read index.
            return Err(RegionError::StaleCommand);
        }
        peer.load.count_operation();
        Ok(RegionRead {
            shard: self.id,
            region: peer.meta.region.clone(),
            snapshot: self.snapshot(),
            garbage: self.engine.gc_context(),
            applied_index: self.readable_index(peer),
            term: peer.term,
            fills_cache: !context.not_fill_cache,
        })
    }

    /// Returns the first id for the proposals and reads of this run of the shard. The start time in nanoseconds is
    /// hashed to 62 bits, so each id used by an earlier run or another shard collides with a probability of 2^-60.
    pub(crate) fn first_request_id(&self) -> u64 {
        let started = [executor::unix_time().0, executor::now().0, u64::from(self.id.0), self.last_event.get()];
        started.into_iter().fold(self.seed, hash::fold) >> 2
    }
}

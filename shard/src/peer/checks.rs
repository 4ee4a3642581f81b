//! The checks that a request must pass at a peer, and the region errors that they return.

use base::StoreId;
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use crate::peer::hibernation::Wakefulness;
use crate::peer::meta::PeerMeta;
use crate::peer::state::{ELECTION_WAIT_MAX, PeerState, Phase};
use crate::types::{RegionError, flashback_error};

impl PeerState {
    /// Builds the error for a request with epoch `version`, listing the known regions that may contain its keys.
    fn epoch_not_match(&self, version: u64) -> RegionError {
        let mut current = vec![(*self.meta.region).clone()];
        // Add the split-off regions only if the request has the version from just before the last split. For any other
        // version, the client would get neighbours that it did not ask for.
        let before = self.meta.version().saturating_sub(self.reads.split_off.len() as u64);
        if version == before {
            current.extend(self.reads.split_off.iter().cloned());
        }
        epoch_not_match(&self.meta, current)
    }

    /// Returns the error for a leader-only request that this peer cannot serve. During an election that is
    /// `NeedsReroute`, on which the node holds the request and retries it. With `NotLeader`, the client would back off
    /// and try other peers, which know no leader either.
    pub(crate) fn not_leader(&self) -> RegionError {
        let region = self.meta.region_id();
        let is_electing = || {
            let is_member = self.phase == Phase::Serving && !self.removal.pending_remove && !self.proposals.is_isolated;
            let waiting_since = self.role.leader_seen_at.max(self.hibernation.woken_at);
            let is_leaderless = self.role.leader.is_none() && executor::now().since(waiting_since) < ELECTION_WAIT_MAX;
            // The request wakes a queued peer, whose leader may be gone.
            is_member && (is_leaderless || self.hibernation.state == Wakefulness::Queued)
        };
        // A leader that was just elected, or is applying abandoned proposals, serves shortly.
        if self.is_leader() || is_electing() {
            return RegionError::NeedsReroute(region);
        }
        RegionError::NotLeader { region, leader: self.leader_peer() }
    }

    /// Checks a leader-only request in TiKV's order: store, peer, leadership, term, epoch.
    pub(crate) fn check(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        self.check_peer(store, context)?;
        if !self.can_serve() {
            return Err(self.not_leader());
        }
        self.check_term_and_epoch(context)
    }

    /// Runs the checks that precede the leadership check.
    pub(crate) fn check_peer(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        let region = self.meta.region_id();
        let requested = context.peer.as_ref();
        check_store(store, context)?;
        if let Some(peer) = requested.filter(|peer| peer.id != self.meta.peer.id) {
            let (request, actual) = (peer.id.into(), self.meta.peer_id());
            return Err(RegionError::MismatchPeerId { region, request, actual });
        }
        match self.phase {
            _ if self.is_force_leader() => return Err(RegionError::RecoveryInProgress(region)),
            Phase::Corrupt => return Err(RegionError::LogCorrupt(region)),
            Phase::Diverged => return Err(RegionError::Diverged(region)),
            Phase::Inactive => return Err(RegionError::NeedsReroute(region)),
            Phase::Stopped => return Err(RegionError::StaleCommand),
            Phase::Serving | Phase::Frozen => {}
        }
        if self.raft.is_sole_voter() && !(self.is_leader() && self.role.readable) && !self.is_doubtful_sole_voter() {
            // A sole voter that was just created or migrated is about to become the leader.
            return Err(RegionError::NeedsReroute(region));
        }
        Ok(())
    }

    /// Runs the checks that follow the leadership check.
    pub(crate) fn check_term_and_epoch(&self, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        if context.term != 0 && self.role.term > context.term.saturating_add(1) {
            return Err(RegionError::StaleCommand);
        }
        if self.is_merging() {
            return Err(RegionError::Merging(self.meta.region_id()));
        }
        let version = context.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
        if version != self.meta.version() {
            return Err(self.epoch_not_match(version));
        }
        Ok(())
    }

    /// Returns the status that lock and latch waiters watch. A leader whose log `is_stalled` serves nothing.
    pub(crate) fn status(&self, is_stalled: bool) -> RegionStatus {
        let is_closed = self.is_merging() || self.meta.region.is_in_flashback;
        let can_serve =
            matches!(self.phase, Phase::Serving | Phase::Frozen) && !is_closed && !is_stalled && self.can_serve();
        RegionStatus {
            term: self.role.term,
            version: self.meta.version(),
            can_serve,
            range_deletions: self.reads.range_deletions,
        }
    }
}

/// The state of a region that waiters depend on. While it is unchanged, a lock's holder can still wake its waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionStatus {
    term: u64,
    version: u64,
    can_serve: bool,
    /// See [`ReadState::range_deletions`](super::state::ReadState).
    range_deletions: u64,
}

/// Checks that the request is addressed to this store.
pub fn check_store(store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
    match &context.peer {
        Some(peer) if peer.store_id != store.0 => {
            Err(RegionError::StoreNotMatch { request: peer.store_id.into(), actual: store })
        }
        _ => Ok(()),
    }
}

/// Builds the error for a request with a stale epoch. `current` lists the regions to return to the client.
pub(crate) fn epoch_not_match(meta: &PeerMeta, current: Vec<metapb::Region>) -> RegionError {
    RegionError::EpochNotMatch { region: meta.region_id(), version: meta.version(), conf_ver: meta.conf_ver(), current }
}

impl PeerMeta {
    /// Checks that no flashback blocks a read at `ts`. Requests without a timestamp pass [`TimeStamp::MAX`].
    pub(crate) fn check_flashback(&self, ts: TimeStamp) -> Result<(), RegionError> {
        let region = &self.region;
        if region.is_in_flashback && ts.0 >= region.flashback_start_ts {
            return Err(flashback_error(region));
        }
        Ok(())
    }

    /// Returns whether the region is in the flashback with this `start_ts`.
    pub(crate) fn is_in_flashback(&self, start_ts: TimeStamp) -> bool {
        self.region.is_in_flashback && self.region.flashback_start_ts == start_ts.0
    }
}

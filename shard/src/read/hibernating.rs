//! The shard's part in advancing the resolved timestamps of hibernating regions without waking them.

use std::sync::Arc;

use base::{PeerId, RegionId, StoreId};
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use crate::peer::{PeerState, Phase, is_quorum};
use crate::state::Shard;

/// The oldest prewrite lock of a region.
#[derive(Clone, Copy)]
pub struct ScannedLock {
    /// The lock's transaction.
    pub start_ts: TimeStamp,
    /// The applied index of the scan's snapshot.
    pub applied_index: u64,
}

/// A hibernating leader whose region's prewrite locks are known.
pub struct HibernatingLeader {
    /// The timestamp that is resolved once a quorum confirms the leader.
    pub target: TimeStamp,
    /// The region.
    pub region: Arc<metapb::Region>,
    /// The leader, its applied index and its resolved timestamp, for CheckLeader.
    pub info: kvrpcpb::LeaderInfo,
    /// The followers that are live.
    pub followers: Vec<(PeerId, StoreId)>,
}

impl HibernatingLeader {
    /// Returns whether the leader and its followers on the stores that pass `has_confirmed` are a quorum.
    pub fn is_confirmed(&self, has_confirmed: impl Fn(StoreId) -> bool) -> bool {
        let confirms = |id| self.followers.iter().any(|(peer, store)| peer.0 == id && has_confirmed(*store));
        is_quorum(&self.region, |id| id == self.info.peer_id || confirms(id))
    }
}

/// A shard's leaders.
#[derive(Default)]
pub struct Leaders {
    /// Those that are awake.
    pub awake: Vec<RegionId>,
    /// Those that hibernate, each with whether it is known to have no prewrite locks.
    pub hibernating: Vec<(RegionId, bool)>,
}

/// Returns the regions that this shard leads.
pub async fn leaders(shard: &Shard) -> Leaders {
    let mut leaders = Leaders::default();
    let visit = |region: RegionId, peer: &PeerState| {
        if peer.is_leader() && peer.hibernation.is_awake() {
            leaders.awake.push(region);
        } else if peer.is_leader() {
            leaders
                .hibernating
                .push((region, peer.hibernation.lock_free_index.map(u64::from) == Some(peer.meta.applied_index)));
        }
    };
    shard.peers.visit_all(visit).await;
    leaders
}

/// Returns the regions that this shard leads and that are awake, without visiting the others.
pub fn awake_leaders(shard: &Shard) -> Vec<RegionId> {
    let (mut regions, peers) = (shard.peers.wakeups.awake(), shard.peers.borrow());
    regions.retain(|region| peers.get(region).is_some_and(|peer| peer.is_leader() && peer.hibernation.is_awake()));
    regions
}

/// Returns whether the local peer of `region` is awake.
pub fn is_awake(shard: &Shard, region: RegionId) -> bool {
    shard.peers.find(region).is_ok_and(|peer| peer.hibernation.is_awake())
}

/// Records that `region` had no prewrite locks at `applied_index`.
pub fn set_lock_free(shard: &Shard, region: RegionId, applied_index: u64) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.hibernation.lock_free_index = std::num::NonZeroU64::new(applied_index);
    }
}

/// Returns the leader of `region` if it hibernates, and either `oldest` is current or it is known to have no prewrite
/// locks. Its whole log is applied. With a lease it announces its target as resolved, so the caller must raise `max_ts`
/// to `fresh` and check the memory locks at once.
pub fn hibernating_leader(
    shard: &Shard,
    region: RegionId,
    fresh: TimeStamp,
    oldest: Option<ScannedLock>,
) -> Option<HibernatingLeader> {
    let peers = shard.peers.borrow();
    let peer = peers.get(&region)?;
    let applied_index = peer.raft.last_index();
    let is_serving = peer.phase == Phase::Serving && peer.can_serve() && !peer.meta.region.is_in_flashback;
    let (target, scanned_index) = match oldest {
        Some(lock) => (fresh.min(lock.start_ts), lock.applied_index),
        None => (fresh, peer.hibernation.lock_free_index?.get()),
    };
    if peer.hibernation.is_awake() || !is_serving || scanned_index != applied_index {
        return None;
    }
    let resolved = if peer.may_read(&shard.ctx) { target } else { peer.resolved_ts().unwrap_or_default() };
    let info = kvrpcpb::LeaderInfo {
        region_id: region.0,
        peer_id: peer.meta.peer.id,
        term: peer.role.term,
        region_epoch: peer.meta.region.region_epoch,
        read_state: Some(kvrpcpb::ReadState { applied_index, safe_ts: resolved.0 }),
    };
    let followers = peer.hibernation.live_followers(&shard.ctx.links());
    peer.raft.is_leader().then(|| HibernatingLeader { target, region: peer.meta.region.clone(), info, followers })
}

//! A replica's side of a comparison: it pins its data at an applied index, and hashes it on request.
//!
//! An idle peer pins its data at once, so a hibernating region is compared without waking. A region that is being
//! written pins it at a barrier, which is a `ComputeHash` entry that names the session.
//!
//! An engine snapshot does not survive the erasure of its range, and can see later imports. After each slice the session
//! must therefore still exist, on a serving peer with the same epoch. An error means that there is no result, never that
//! the replicas differ.

use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{KeySet, RegionId, TokenBucket};
use executor::Class;
use proto::basalt::{Removals, ReplicaRequest, ReplicaResponse};
use proto::kvrpcpb::KeyRange;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, ComputeHashRequest};

use crate::peer::comparison::CompareSession;
use crate::peer::data_hash::{DataHasher, Exclusions};
use crate::peer::{PeerState, Phase, Proposal, header};
use crate::shared::DiskUsage;
use crate::state::Shard;
use crate::types::{RegionError, TaskError, add};

/// A session ends when it is unused for this long, because its caller may have died.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Sessions per peer.
const SESSIONS_MAX: usize = 4;
/// How long a follower may take to apply a barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
const BARRIER_POLL: Duration = Duration::from_millis(20);
/// How long one call hashes. It is long against a round trip between sites.
const CALL_DURATION: Duration = Duration::from_secs(1);
/// Raw values that expire within this many seconds are excluded: a compaction may drop them before they are hashed.
const EXPIRY_MARGIN: u64 = 3600;

/// Runs `work` on the request's peer, if it serves and has the request's epoch.
pub(crate) fn with_peer<T>(
    shard: &Shard,
    request: &ReplicaRequest,
    work: impl FnOnce(&mut PeerState) -> Result<T, TaskError>,
) -> Result<T, TaskError> {
    match shard.peers.borrow_mut().get_mut(&RegionId(request.region().id)) {
        Some(peer) if peer.meta.region.region_epoch != request.region().region_epoch => {
            Err(TaskError::Refused("the replica has another region epoch"))
        }
        Some(peer) if peer.phase == Phase::Serving && !shard.run_state.is_closing() => work(peer),
        _ => Err(TaskError::Refused("the replica is not serving")),
    }
}

fn with_session<T>(
    shard: &Shard,
    request: &ReplicaRequest,
    work: impl FnOnce(&mut CompareSession) -> T,
) -> Result<T, TaskError> {
    let result = with_peer(shard, request, |peer| {
        let session = peer.consistency.sessions.iter_mut().find(|session| session.id == request.session);
        let session = session
            .ok_or(TaskError::Refused("a snapshot, a migration, an import or a timeout has ended the comparison"))?;
        session.expires = executor::now() + IDLE_TIMEOUT;
        Ok(work(session))
    });
    result.inspect_err(|_| base::rare::reached("replica changed during a comparison"))
}

/// Serves `Open`. The caller adds the node's destroyed ranges to the response.
pub async fn open(shard: &Rc<Shard>, request: &ReplicaRequest) -> Result<ReplicaResponse, TaskError> {
    if request.index == 0 {
        with_peer(shard, request, |peer| start(shard, peer, request))?;
    }
    let deadline = executor::now() + BARRIER_TIMEOUT;
    let pinned_index = || with_session(shard, request, |session| session.index);
    while pinned_index()? < request.index {
        if executor::now() >= deadline {
            return Err(TaskError::Refused("the replica lags behind its leader"));
        }
        executor::sleep(BARRIER_POLL).await;
    }
    let safe_points =
        shard.ctx.engine.gc_context().safe_points().ok_or(TaskError::Refused("the GC safe point is not known yet"))?;
    // The data may have come from a store that knew a higher safe point.
    let horizon =
        shard.ctx.engine.gc_context().horizons().max_in_range(&request.region().start_key, &request.region().end_key);
    let safe_point = safe_points.highest().max(horizon.read_ts).max(horizon.write_ts);
    let expiry = executor::unix_time().seconds() + EXPIRY_MARGIN;
    Ok(ReplicaResponse {
        index: pinned_index()?,
        is_leader: shard.is_leader(RegionId(request.region().id)),
        removals: Some(Removals { safe_point, expiry, destroyed: Vec::new() }),
        ..Default::default()
    })
}

fn start(shard: &Rc<Shard>, peer: &mut PeerState, request: &ReplicaRequest) -> Result<(), TaskError> {
    if shard.ctx.disk() > DiskUsage::Normal {
        // Pinned data would keep compactions from freeing space.
        return Err(TaskError::Refused("the disk is full"));
    }
    if peer.consistency.sessions.len() >= SESSIONS_MAX {
        return Err(TaskError::Refused("too many comparisons of the region are running"));
    }
    let (id, expires) = (request.session, executor::now() + IDLE_TIMEOUT);
    let _filter_pause = request.is_exact.then(|| shard.ctx.engine.gc_context().pause_filters());
    peer.consistency.sessions.push(CompareSession {
        id,
        expires,
        _filter_pause,
        index: 0,
        snapshot: None,
        hasher: None,
    });
    // Raft learns of an applied entry after the engine has it. An unapplied one may be a partly ingested import.
    if peer.raft.applied() == peer.raft.last_index() {
        let index = peer.raft.applied();
        pin(shard, peer, id, index);
    }
    executor::spawn_local(Class::Background, expire(Rc::downgrade(shard), peer.meta.region_id(), id));
    Ok(())
}

/// Pins the data for the session `id`, if the peer has it. `index` must be the peer's last entry in the engine.
pub(crate) fn pin(shard: &Shard, peer: &mut PeerState, id: u64, index: u64) {
    if let Some(session) = peer.consistency.sessions.iter_mut().find(|session| session.id == id) {
        (session.index, session.snapshot) = (index, Some(shard.ctx.engine.snapshot()));
    }
}

async fn expire(shard: Weak<Shard>, region: RegionId, id: u64) {
    loop {
        executor::sleep(IDLE_TIMEOUT).await;
        let Some(shard) = shard.upgrade() else { return };
        let is_in_use = |session: &CompareSession| session.id == id && executor::now() < session.expires;
        if !shard.peers.find(region).is_ok_and(|peer| peer.consistency.sessions.iter().any(is_in_use)) {
            return close(&shard, region, id);
        }
    }
}

/// Serves `Close`.
pub fn close(shard: &Shard, region: RegionId, id: u64) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.consistency.sessions.retain(|session| session.id != id);
        if !peer.hibernation.is_awake() {
            peer.consistency.release_if_unused();
        }
    }
}

/// Serves `Barrier`.
pub async fn barrier(shard: &Shard, request: &ReplicaRequest) -> Result<ReplicaResponse, TaskError> {
    with_session(shard, request, |_| ())?;
    let region = RegionId(request.region().id);
    let data = {
        let peer = &*shard.peers.find(region)?;
        if !peer.is_leader() || !peer.role.readable {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() }.into());
        }
        shard.check_writable(peer)?;
        // The session is the third number of the entry's format.
        let context = [0, 0, request.session].into_iter().flat_map(u64::to_be_bytes).collect();
        let (cmd_type, compute_hash) = (AdminCmdType::ComputeHash.into(), Some(ComputeHashRequest { context }));
        raftstore::command::encode_admin(&header(peer), AdminRequest { cmd_type, compute_hash, ..Default::default() })
    };
    Ok(ReplicaResponse { index: shard.propose(region, Proposal::Admin(data)).await?.index, ..Default::default() })
}

/// Serves `Hash`, within the node's `bandwidth`. The caller checks that no further range was destroyed meanwhile.
pub async fn hash(
    shard: &Shard,
    request: &ReplicaRequest,
    bandwidth: &TokenBucket,
) -> Result<ReplicaResponse, TaskError> {
    let (safe_point, expiry) = request.removals.as_ref().map_or((0, 0), |all| (all.safe_point, all.expiry));
    let hasher = with_session(shard, request, |session| {
        let excluded = || Exclusions { safe_point, expiry, ranges: destroyed_keys(request) };
        let new = |snapshot| DataHasher::new(&shard.ctx, snapshot, request.region(), excluded());
        session.snapshot.take().map(new).or(session.hasher.take()).filter(|_| session.index == request.index)
    });
    let mut hasher = hasher?.ok_or(TaskError::Refused("the replica has no data at that index"))?;
    let deadline = executor::now() + CALL_DURATION;
    let pause = loop {
        let read_bytes;
        (hasher, read_bytes) = hasher.advance(shard.ctx.config.compare.slice_bytes).await?;
        add(&shard.ctx.metrics.compared_bytes_total, read_bytes);
        let take = |now| bandwidth.take(now, read_bytes).max(shard.ctx.resources.disk_budget.take(now, read_bytes));
        let pause = if request.is_urgent { Duration::ZERO } else { take(executor::now()) };
        if hasher.hash().is_some() || executor::now() + pause >= deadline {
            break pause;
        }
        executor::sleep(pause).await;
        with_session(shard, request, |_| ())?;
    };
    if shard.ctx.engine.ttl().is_some_and(|ttl| ttl.is_needed() && ttl.now() > expiry) {
        return Err(TaskError::Refused("hashed values may have expired during the comparison"));
    }
    let (hash, keys, bytes, pause_ms) = (hasher.hash(), hasher.keys, hasher.bytes, pause.as_millis() as u64);
    with_session(shard, request, |session| {
        session.expires = executor::now() + IDLE_TIMEOUT + pause;
        session.hasher = hash.is_none().then_some(hasher);
    })?;
    Ok(ReplicaResponse { hash, keys, bytes, pause_ms, ..Default::default() })
}

/// Returns whether the hash of `request` excludes all of `ranges` as destroyed.
pub fn excludes(request: &ReplicaRequest, ranges: &[KeyRange]) -> bool {
    let destroyed = destroyed_keys(request);
    ranges.iter().all(|range| destroyed.covers(&range.start_key, &range.end_key))
}

fn destroyed_keys(request: &ReplicaRequest) -> KeySet {
    let ranges = request.removals.iter().flat_map(|removals| &removals.destroyed);
    // A destruction always has an end.
    let bounded = ranges.filter(|range| !range.end_key.is_empty());
    bounded.map(|range| (range.start_key.clone(), range.end_key.clone()).into()).collect()
}

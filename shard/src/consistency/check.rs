//! The check of `basalt ctl consistency`, which all releases serve. It is not rate-limited, and wakes the region.
//!
//! The leader proposes TiKV's `ComputeHash`. Each replica takes an engine snapshot at that entry and hashes the
//! region's data on the blocking pool. The status page shows the result, which must be equal at equal indexes.
//!
//! Each replica runs GC independently, so the command carries a safe point and the hash excludes garbage at that point.
//! The hashes match unless a replica has collected at a higher safe point. The caller therefore takes PD's safe point,
//! which is the highest, and reads it again after a mismatch. The mismatch is real if it has not advanced.

use std::rc::Rc;

use base::RegionId;
use executor::Class;
use proto::raft_cmdpb;
use raftstore::command;

use crate::peer::data_hash::{DataHasher, Exclusions};
use crate::peer::{PeerState, Proposal, header};
use crate::router::core::CoreHost;
use crate::router::message::Reply;
use crate::state::Shard;
use crate::types::{RegionError, RegionHash, TaskError};

/// Raw values that expire within this many seconds are excluded: a compaction may drop them before a replica hashes.
const EXPIRY_MARGIN: u64 = 600;

/// Proposes `ComputeHash` for a region led by this shard, and returns the entry's index. The hash excludes garbage
/// at `safe_point`, or at this shard's safe point if that is higher.
pub async fn compute_hash(shard: &Shard, region: RegionId, safe_point: u64) -> Result<u64, RegionError> {
    let safe_point = safe_point.max(shard.ctx.engine.gc_context().safe_points().map_or(0, |points| points.highest()));
    let latest = shard.ctx.resources.liveness.time.now().map_or(0, |now| now.latest);
    let expiry = latest.max(executor::unix_time().seconds()) + EXPIRY_MARGIN;
    propose_compute_hash(shard, region, &[safe_point, expiry]).await
}

/// Proposes `ComputeHash` with the numbers of `context`, and returns the entry's index.
pub(super) async fn propose_compute_hash(shard: &Shard, region: RegionId, context: &[u64]) -> Result<u64, RegionError> {
    let data = {
        let peer = &*shard.peers.find(region)?;
        if !peer.is_leader() || !peer.role.readable {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
        }
        shard.check_writable(peer)?;
        let admin = raft_cmdpb::AdminRequest {
            cmd_type: raft_cmdpb::AdminCmdType::ComputeHash as i32,
            compute_hash: Some(raft_cmdpb::ComputeHashRequest {
                context: context.iter().flat_map(|number| number.to_be_bytes()).collect(),
            }),
            ..Default::default()
        };
        command::encode_admin(&header(peer), admin)
    };
    let done = shard.propose(region, Proposal::Admin(data)).await?;
    Ok(done.index)
}

/// Starts hashing for the `ComputeHash` entry at `index`, which must be the last entry written to the engine.
pub(crate) fn start_hash(shard: &Rc<Shard>, peer: &mut PeerState, index: u64, safe_point: u64, expiry: u64) {
    peer.consistency.hashing = Some(index);
    // The compaction filter ignores snapshots, so pause it: later entries may turn hashed versions into garbage.
    let hold = shard.ctx.engine.gc_context().pause_filters();
    let excluded = Exclusions { safe_point, expiry, ..Exclusions::default() };
    let hasher = DataHasher::new(&shard.ctx, shard.ctx.engine.snapshot(), &peer.meta.region, excluded);
    let (shard, region, id) = (shard.clone(), peer.meta.region_id(), peer.meta.peer_id());
    executor::spawn_local(Class::Background, async move {
        let result = hash_all(&shard, hasher, index, safe_point).await;
        drop(hold);
        let mut peers = shard.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.meta.peer_id() == id) else { return };
        peer.consistency.hashing.take_if(|hashing| *hashing == index);
        match result {
            Ok(result) => peer.consistency.hashed = Some(Box::new(result)),
            Err(error) => tracing::warn!(%region, %error, "failed to hash a region"),
        }
    });
}

async fn hash_all(
    shard: &Shard,
    mut hasher: Box<DataHasher>,
    index: u64,
    safe_point: u64,
) -> Result<RegionHash, TaskError> {
    loop {
        (hasher, _) = hasher.advance(shard.ctx.config.compare.slice_bytes).await?;
        if let Some(hash) = hasher.hash().map(|hash| format!("{hash:016x}")) {
            return Ok(RegionHash { index, safe_point, hash, keys: hasher.keys, bytes: hasher.bytes });
        }
    }
}

/// Handles the status port's request for a consistency check, on the region's core.
pub fn start_check(host: &Rc<CoreHost>, region: RegionId, safe_point: u64, reply: Reply<Result<u64, TaskError>>) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let result = match host.local(region) {
            Ok(shard) => compute_hash(&shard, region, safe_point).await,
            Err(error) => Err(error),
        };
        reply.send(result.map_err(TaskError::from));
    });
}

//! Flashback: restores a region to an earlier timestamp, and blocks other requests meanwhile.
//!
//! ```text
//!  every peer   serves       │ only the flashback's requests, and older reads           │       serves
//!  log          ── writes ── PrepareFlashback ── its writes ── its writes ── FinishFlashback ── writes ──▶
//! ```
//!
//! The state is part of the region's metadata (`raftstore::flashback`). Every peer rejects ordinary entries after
//! PrepareFlashback, and flashback writes after FinishFlashback. In between, only the flashback changes the region,
//! under any leader: there is no split, conf change or merge into another region. A neighbour that has already prepared
//! a merge into the region still completes it. The client then prepares the added range, which rolls back its locks.
//!
//! The flashback commits its writes above its `start_ts`, so any peer can serve reads below that timestamp throughout.

use base::{Instant, RegionId};
use mvcc::Modify;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::Context;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, FinishFlashbackRequest, PrepareFlashbackRequest};
use raftstore::command;

use crate::locks::persist::persist_locks;
use crate::peer::{PeerState, Proposal, WriteResponse, header};
use crate::state::{Peers, Shard, split_into_entries};
use crate::types::{RegionError, flashback_error};

/// Starts flashback `start_ts` on a region led by this shard, unless it is running. Replaces an abandoned one.
///
/// # Errors
/// The same as for a write; [`RegionError::StaleCommand`] if the flashback has already finished.
pub async fn prepare_flashback(shard: &Shard, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
    let region = RegionId(context.region_id);
    flashback_peer(shard, &shard.peers.borrow(), context)?;
    // Persist the in-memory pessimistic locks, so that the flashback rolls them back too.
    persist_locks(shard, region).await?;
    let data = {
        let peers = shard.peers.borrow();
        let peer = flashback_peer(shard, &peers, context)?;
        if peer.meta.is_in_flashback(start_ts) {
            return Ok(());
        }
        if peer.proposals.last_flashback_ts >= start_ts.0 {
            // A delayed request whose client has moved on. No FinishFlashback would follow it.
            return Err(RegionError::StaleCommand);
        }
        let request = AdminRequest {
            cmd_type: AdminCmdType::PrepareFlashback as i32,
            prepare_flashback: Some(PrepareFlashbackRequest { start_ts: start_ts.0 }),
            ..Default::default()
        };
        command::encode_admin(&header(peer), request)
    };
    shard.propose(region, Proposal::Admin(data)).await.map(drop)
}

/// Finishes flashback `start_ts` on a region led by this shard, if it is running.
pub async fn finish_flashback(shard: &Shard, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
    let data = {
        let peers = shard.peers.borrow();
        let peer = flashback_peer(shard, &peers, context)?;
        if !peer.meta.is_in_flashback(start_ts) {
            return Ok(());
        }
        let request = AdminRequest {
            cmd_type: AdminCmdType::FinishFlashback as i32,
            finish_flashback: Some(FinishFlashbackRequest {}),
            ..Default::default()
        };
        command::encode_admin(&header(peer), request)
    };
    shard.propose(RegionId(context.region_id), Proposal::Admin(data)).await.map(drop)
}

/// Writes changes of flashback `start_ts`. After an error some may be applied; writing them again is safe.
///
/// # Errors
/// The same as for a write; [`RegionError::FlashbackNotPrepared`] if the region is not in a flashback.
pub async fn write_flashback(
    shard: &Shard,
    context: &Context,
    start_ts: TimeStamp,
    changes: Vec<Modify>,
    deadline: Option<Instant>,
) -> Result<WriteResponse, RegionError> {
    let region = RegionId(context.region_id);
    let entries = split_into_entries(&shard.ctx.config, region, changes, false)?;
    shard.wait_for_capacity(deadline).await?;
    let mut done = WriteResponse::default();
    for ops in &entries {
        let data = {
            let peers = shard.peers.borrow();
            let peer = flashback_peer(shard, &peers, context)?;
            if !peer.meta.is_in_flashback(start_ts) {
                return Err(flashback_error(&peer.meta.region));
            }
            shard.full_stores.check(&shard.ctx, &peer.meta.region, context)?;
            command::EncodedWrite::new(&command::Header { flags: command::FLASHBACK, ..header(peer) }, ops)
        };
        done = shard.propose(region, Proposal::Write { data, is_valid: false }).await?;
    }
    Ok(done)
}

/// Returns the peer for a flashback request, after all write checks but the one for a running flashback.
fn flashback_peer<'a>(shard: &Shard, peers: &'a Peers, context: &Context) -> Result<&'a PeerState, RegionError> {
    let region = RegionId(context.region_id);
    let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
    peer.check(shard.ctx.store, context)?;
    match shard.check_writable(peer) {
        Err(RegionError::FlashbackInProgress { .. }) => Ok(peer),
        checked => checked.map(|()| peer),
    }
}

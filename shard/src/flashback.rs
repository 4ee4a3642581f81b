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

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Instant, RegionId};
use mvcc::Modify;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::Context;
use proto::metapb;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, FinishFlashbackRequest, PrepareFlashbackRequest};
use raftstore::command;

use super::error::RegionError;
use super::meta::PeerMeta;
use super::peer::{PeerState, WriteResponse};
use super::proposal::Proposal;
use super::shard::{Shard, header};
use engine::EncodedBatch;

/// Returns the error for a command that [`raftstore::flashback::takes`] rejects.
pub(crate) fn flashback_error(region: &metapb::Region) -> RegionError {
    let (id, start_ts) = (RegionId(region.id), region.flashback_start_ts);
    match region.is_in_flashback {
        true => RegionError::FlashbackInProgress { region: id, start_ts },
        false => RegionError::FlashbackNotPrepared(id),
    }
}

/// Stores the region that results from PrepareFlashback or FinishFlashback in `meta` and `batch`.
pub(crate) fn apply_flashback(meta: &mut PeerMeta, region: metapb::Region, batch: &mut EncodedBatch) {
    meta.region = Arc::new(region);
    meta.put_all(batch);
}

impl PeerState {
    /// Checks that no flashback blocks a read at `ts`. Requests without a timestamp pass [`TimeStamp::MAX`].
    pub(crate) fn check_flashback(&self, ts: TimeStamp) -> Result<(), RegionError> {
        let region = &self.meta.region;
        if region.is_in_flashback && ts.0 >= region.flashback_start_ts {
            return Err(flashback_error(region));
        }
        Ok(())
    }

    /// Returns whether the region is in the flashback with this `start_ts`.
    fn is_in_flashback(&self, start_ts: TimeStamp) -> bool {
        self.meta.region.is_in_flashback && self.meta.region.flashback_start_ts == start_ts.0
    }
}

impl Shard {
    /// Starts flashback `start_ts` on a region led by this shard, unless it is running. Replaces an abandoned one.
    ///
    /// # Errors
    /// The same as for a write; [`RegionError::StaleCommand`] if the flashback has already finished.
    pub async fn prepare_flashback(&self, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
        let region = RegionId(context.region_id);
        self.flashback_peer(&self.peers.borrow(), context)?;
        // Persist the in-memory pessimistic locks, so that the flashback rolls them back too.
        self.persist_locks(region).await?;
        let data = {
            let peers = self.peers.borrow();
            let peer = self.flashback_peer(&peers, context)?;
            if peer.is_in_flashback(start_ts) {
                return Ok(());
            }
            if peer.last_flashback_ts >= start_ts.0 {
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
        self.propose(region, Proposal::Admin(data)).await.map_err(|_| RegionError::Undetermined)?.map(drop)
    }

    /// Finishes flashback `start_ts` on a region led by this shard, if it is running.
    ///
    /// # Errors
    /// The same as for a write.
    pub async fn finish_flashback(&self, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
        let data = {
            let peers = self.peers.borrow();
            let peer = self.flashback_peer(&peers, context)?;
            if !peer.is_in_flashback(start_ts) {
                return Ok(());
            }
            let request = AdminRequest {
                cmd_type: AdminCmdType::FinishFlashback as i32,
                finish_flashback: Some(FinishFlashbackRequest {}),
                ..Default::default()
            };
            command::encode_admin(&header(peer), request)
        };
        let receiver = self.propose(RegionId(context.region_id), Proposal::Admin(data));
        receiver.await.map_err(|_| RegionError::Undetermined)?.map(drop)
    }

    /// Writes changes of flashback `start_ts`. After an error some may be applied; writing them again is safe.
    ///
    /// # Errors
    /// The same as for a write; [`RegionError::FlashbackNotPrepared`] if the region is not in a flashback.
    pub async fn write_flashback(
        &self,
        context: &Context,
        start_ts: TimeStamp,
        changes: Vec<Modify>,
        deadline: Option<Instant>,
    ) -> Result<WriteResponse, RegionError> {
        let region = RegionId(context.region_id);
        let entries = self.split_into_entries(region, changes, false)?;
        self.wait_for_capacity(deadline).await?;
        let mut done = WriteResponse::default();
        for ops in &entries {
            let data = {
                let peers = self.peers.borrow();
                let peer = self.flashback_peer(&peers, context)?;
                if !peer.is_in_flashback(start_ts) {
                    return Err(flashback_error(&peer.meta.region));
                }
                self.check_disk(peer, context)?;
                command::EncodedWrite::new(&command::Header { flags: command::FLASHBACK, ..header(peer) }, ops)
            };
            let receiver = self.propose(region, Proposal::Write { data, is_valid: false });
            done = receiver.await.map_err(|_| RegionError::Undetermined)??;
        }
        Ok(done)
    }

    /// Returns the peer for a flashback request, after all write checks but the one for a running flashback.
    fn flashback_peer<'a>(
        &self,
        peers: &'a BTreeMap<RegionId, PeerState>,
        context: &Context,
    ) -> Result<&'a PeerState, RegionError> {
        let region = RegionId(context.region_id);
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        peer.check(self.store, context)?;
        match self.check_writable(peer) {
            Err(RegionError::FlashbackInProgress { .. }) => Ok(peer),
            checked => checked.map(|()| peer),
        }
    }
}

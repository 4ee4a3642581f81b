//! A region in a flashback: it is brought back to an earlier time, and takes nothing else until that is done.
//!
//! ```text
//!  every peer   serves       │ only what belongs to the flashback, and reads of before  │       serves
//!  log          ── writes ── PrepareFlashback ── its writes ── its writes ── FinishFlashback ── writes ──▶
//! ```
//!
//! The state is the region's own (`raftstore::flashback`). What was proposed before PrepareFlashback and stands behind it is
//! refused by every peer that applies it, as is a write of the flashback that comes after its end. So between the two nothing
//! changes but by the flashback, whoever leads: the region is not split, merges into no other, and keeps its members. A neighbour that
//! has already closed itself to merge into it still does; its client then prepares the rest of the region, which rolls those locks back.
//!
//! What the flashback writes is committed above its `start_ts`, so that reads below that are served all the while, at any peer.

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
use super::peer::{Done, PeerState};
use super::proposal::Body;
use super::shard::{Shard, header};
use engine::EncodedBatch;

/// Why a region does not take a command that [`raftstore::flashback::takes`] does not let pass.
pub(crate) fn refusal(region: &metapb::Region) -> RegionError {
    let (id, start_ts) = (RegionId(region.id), region.flashback_start_ts);
    match region.is_in_flashback {
        true => RegionError::FlashbackInProgress { region: id, start_ts },
        false => RegionError::FlashbackNotPrepared(id),
    }
}

/// `meta` takes what PrepareFlashback or FinishFlashback makes of the region.
pub(crate) fn apply_flashback(meta: &mut PeerMeta, region: metapb::Region, batch: &mut EncodedBatch) {
    meta.region = Arc::new(region);
    meta.put_all(batch);
}

impl PeerState {
    /// Whether the region serves a read at `ts`, which is [`TimeStamp::MAX`] for what has no place in time.
    pub(crate) fn check_flashback(&self, ts: TimeStamp) -> Result<(), RegionError> {
        let region = &self.meta.region;
        if region.is_in_flashback && ts.0 >= region.flashback_start_ts {
            return Err(refusal(region));
        }
        Ok(())
    }

    /// Whether the region is in the flashback that began at `start_ts`.
    fn is_in_flashback(&self, start_ts: TimeStamp) -> bool {
        self.meta.region.is_in_flashback && self.meta.region.flashback_start_ts == start_ts.0
    }
}

impl Shard {
    /// Begins the flashback `start_ts` of a region that leads here, if it is not under way. One that was given up makes way.
    ///
    /// # Errors
    /// As a write; [`RegionError::StaleCommand`] if the flashback has ended.
    pub async fn prepare_flashback(&self, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
        let region = RegionId(context.region_id);
        self.flashing_back(&self.peers.borrow(), context)?;
        // Those in memory are to be rolled back like all others.
        self.store_locks(region).await?;
        let data = {
            let peers = self.peers.borrow();
            let peer = self.flashing_back(&peers, context)?;
            if peer.is_in_flashback(start_ts) {
                return Ok(());
            }
            if peer.flashed_back >= start_ts.0 {
                // The call was held up, and its client has gone on without it: nobody would open the region again.
                return Err(RegionError::StaleCommand);
            }
            let request = AdminRequest {
                cmd_type: AdminCmdType::PrepareFlashback as i32,
                prepare_flashback: Some(PrepareFlashbackRequest { start_ts: start_ts.0 }),
                ..Default::default()
            };
            command::encode_admin(&header(peer), request)
        };
        self.propose(region, Body::Admin(data)).await.map_err(|_| RegionError::Undetermined)?.map(drop)
    }

    /// Ends the flashback `start_ts` of a region that leads here, if it is under way.
    ///
    /// # Errors
    /// As a write.
    pub async fn finish_flashback(&self, context: &Context, start_ts: TimeStamp) -> Result<(), RegionError> {
        let data = {
            let peers = self.peers.borrow();
            let peer = self.flashing_back(&peers, context)?;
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
        let answer = self.propose(RegionId(context.region_id), Body::Admin(data));
        answer.await.map_err(|_| RegionError::Undetermined)?.map(drop)
    }

    /// Writes what the flashback `start_ts` changes. An error may leave a part of it written, which does no harm if it is written
    /// again.
    ///
    /// # Errors
    /// As a write; [`RegionError::FlashbackNotPrepared`] if the region is in no flashback.
    pub async fn write_flashback(
        &self,
        context: &Context,
        start_ts: TimeStamp,
        changes: Vec<Modify>,
        deadline: Option<Instant>,
    ) -> Result<Done, RegionError> {
        let region = RegionId(context.region_id);
        let entries = self.cut(region, changes, false)?;
        self.wait_for_room(deadline).await?;
        let mut done = Done::default();
        for ops in &entries {
            let data = {
                let peers = self.peers.borrow();
                let peer = self.flashing_back(&peers, context)?;
                if !peer.is_in_flashback(start_ts) {
                    return Err(refusal(&peer.meta.region));
                }
                self.check_disk(peer, context)?;
                command::EncodedWrite::new(&command::Header { flags: command::FLASHBACK, ..header(peer) }, ops)
            };
            let answer = self.propose(region, Body::Write { data, is_sound: false });
            done = answer.await.map_err(|_| RegionError::Undetermined)??;
        }
        Ok(done)
    }

    /// The peer of a request that belongs to a flashback, after the checks of a write.
    fn flashing_back<'a>(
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

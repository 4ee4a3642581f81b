//! The data of a large region are copied to another shard while its peer goes on, be it the leader or a follower.
//!
//! ```text
//!  begin to note ─▶ copy a snapshot ─▶ flush both ─▶ send what was noted, until it is little
//!    ─▶ let another one lead, ask for leave ─▶ send what was noted, until it is little ─▶ freeze ─▶ send the rest
//! ```
//!
//! A copy takes seconds. Nobody else could take the writes of a region that is alone meanwhile, and a member of several could
//! neither acknowledge nor vote; a little is sent in milliseconds. What garbage collection removes is not noted: the copy has it
//! still, and collects it itself.
//!
//! The notes are about one range. They end if the region is split or takes another one over, and it stays where it is until the
//! next attempt.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use futures_channel::oneshot;
use proto::metapb;

use super::directory::MoveTicket;
use super::error::RegionError;
use super::host::CoreHost;
use super::mail::{Control, MoveError};
use super::moves::{ask, copy, send_changes, step_down};
use super::peer::{PeerState, Phase};
use super::shard::{Input, Shard};
use engine::{BatchOp, EncodedBatch, data_range};

/// Bytes of changes that are little: they are sent and written in some milliseconds.
const LITTLE_BYTES: usize = 256 << 10;
/// How often what was noted is sent before it is little. Each time takes as long as what was written in the time before.
const ROUNDS_MAX: u32 = 10;
/// Bytes of changes that are noted at most: a region that is written faster than it is copied stays where it is.
const NOTED_BYTES_MAX: usize = 64 << 20;

/// What was written to a region since its copy began. `None` if it is not copied, or if there was too much to note.
pub(crate) type Noted = Option<EncodedBatch>;

impl Shard {
    /// Begins to note what is written to `region`, if it is large; answers with it as it is now. Whatever was applied before is
    /// in the engine: a turn is over when this is called. The source of a merge takes no writes, and is awaited.
    pub(crate) fn step_copy_ahead(&self, region: RegionId, reply: oneshot::Sender<Option<Arc<metapb::Region>>>) {
        let mut peers = self.peers.borrow_mut();
        let is_worth_it = |peer: &&mut PeerState| {
            let is_at_rest = peer.phase == Phase::Serving && !peer.is_merging() && !peer.merging.absorbing;
            is_at_rest && peer.meta.approximate_bytes >= self.config.copy_ahead_bytes
        };
        let begun = peers.get_mut(&region).filter(is_worth_it).map(|peer| {
            peer.noted = Some(EncodedBatch::new());
            peer.meta.region.clone()
        });
        // The mover may be gone, and what it began with it.
        if let Err(Some(_)) = reply.send(begun)
            && let Some(peer) = peers.get_mut(&region)
        {
            peer.noted = None;
        }
    }

    /// What was noted since the last call. From `None` on nothing is noted any more.
    fn take_noted(&self, region: RegionId) -> Noted {
        let mut peers = self.peers.borrow_mut();
        peers.get_mut(&region)?.noted.as_mut().map(std::mem::take)
    }

    /// Ends the notes of a copy that came to nothing.
    pub(crate) fn forget_noted(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.noted = None;
        }
    }
}

impl PeerState {
    /// Notes those changes of `batch` that are this region's, if it is being copied.
    pub(crate) fn note(&mut self, batch: &EncodedBatch) {
        let Some(noted) = &mut self.noted else { return };
        let (lower, upper) = data_range(&self.meta.region.start_key, &self.meta.region.end_key);
        let is_own = |key: &[u8]| (&lower[..]..&upper[..]).contains(&key);
        for op in batch.ops() {
            let (BatchOp::Put(_, first, _) | BatchOp::Delete(_, first) | BatchOp::DeleteRange(_, first, _)) = op;
            if is_own(first) {
                noted.add(op);
            }
        }
        if noted.data_bytes() > NOTED_BYTES_MAX {
            self.noted = None;
        }
    }
}

/// Copies a region that is large, up to a little that is noted. False if it is to be copied when it is frozen.
///
/// # Errors
/// See [`MoveError`].
pub(crate) async fn copy_ahead(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    at_once: bool,
) -> Result<bool, MoveError> {
    let (reply, answer) = oneshot::channel();
    source.push(Input::CopyAhead { region: ticket.region, reply });
    let Some(region) = answer.await.map_err(|_| MoveError::Closing)? else { return Ok(false) };
    // One that its group cannot spare would be copied in vain, again and again.
    step_down(source, ticket.region, at_once, false).await?;
    copy(host, source, ticket, &region).await?;
    // What is flushed now need not be while it is frozen.
    let (target, shard) = (host.core_of(ticket.target), ticket.target);
    ask(host, target, |reply| Control::MoveFlush { shard, reply }).await?;
    source.flush().await?;
    catch_up(host, source, ticket).await?;
    Ok(true)
}

/// Sends what was noted since the last time, until that is little.
///
/// # Errors
/// [`RegionError::ServerIsBusy`] if it does not become little, or the notes have ended; [`MoveError`] for what else may happen.
pub(crate) async fn catch_up(host: &Rc<CoreHost>, source: &Rc<Shard>, ticket: &MoveTicket) -> Result<(), MoveError> {
    for _ in 0..ROUNDS_MAX {
        let changes = source.take_noted(ticket.region);
        let is_little = changes.as_ref().is_some_and(|changes| changes.data_bytes() <= LITTLE_BYTES);
        send_noted(host, ticket, changes).await?;
        if is_little {
            return Ok(());
        }
    }
    Err(too_fast())
}

/// Sends what was noted, if the notes have not ended.
///
/// # Errors
/// As [`catch_up`].
pub(crate) async fn send_noted(host: &Rc<CoreHost>, ticket: &MoveTicket, noted: Noted) -> Result<(), MoveError> {
    send_changes(host, ticket, &noted.ok_or_else(too_fast)?).await
}

fn too_fast() -> MoveError {
    let reason = "the region changes faster than it is copied".into();
    RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into()
}

//! Pre-copy: copies a large region to the target shard of a migration while its peer keeps serving.
//!
//! ```text
//!  record the delta ─▶ copy an engine snapshot ─▶ flush both shards ─▶ send the delta until it is small
//!    ─▶ transfer leadership, get a permit ─▶ send the delta until it is small ─▶ freeze ─▶ send the rest
//! ```
//!
//! A full copy takes seconds, and a frozen peer neither accepts writes nor acknowledges entries nor votes. A small
//! delta takes milliseconds. The delta omits deletions by GC, because the target collects that garbage itself.
//!
//! A delta covers one key range. A split or a merge discards it, which fails this attempt to migrate.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use futures_channel::oneshot;
use proto::metapb;

use super::directory::MigrationTicket;
use super::error::RegionError;
use super::host::CoreHost;
use super::mail::{Control, MigrationError};
use super::moves::{call_core, copy, send_changes, step_down};
use super::peer::{PeerState, Phase};
use super::shard::{Input, Shard};
use engine::{BatchOp, EncodedBatch, data_range};

/// A delta up to this size is sent and written within a few milliseconds.
const SMALL_DELTA_BYTES: usize = 256 << 10;
/// Maximum number of catch-up rounds. Each round sends the writes applied during the previous one.
const ROUNDS_MAX: u32 = 10;
/// Maximum size of a delta. A region that is written faster than it is copied does not migrate.
const DELTA_BYTES_MAX: usize = 64 << 20;

/// The writes applied to a region since its pre-copy started. `None` without a pre-copy, or if the delta overflowed.
pub(crate) type Delta = Option<EncodedBatch>;

impl Shard {
    /// Starts recording the delta of `region` if it is large and not merging, and replies with its current metadata.
    /// This runs between applies, so all earlier writes are in the engine.
    pub(crate) fn step_precopy(&self, region: RegionId, reply: oneshot::Sender<Option<Arc<metapb::Region>>>) {
        let mut peers = self.peers.borrow_mut();
        let needs_precopy = |peer: &&mut PeerState| {
            let is_stable = peer.phase == Phase::Serving && !peer.is_merging() && !peer.merging.committing;
            is_stable && peer.meta.approximate_bytes >= self.config.precopy_bytes
        };
        let started = peers.get_mut(&region).filter(needs_precopy).map(|peer| {
            peer.delta = Some(EncodedBatch::new());
            peer.meta.region.clone()
        });
        // Stop recording if the migration task is gone.
        if let Err(Some(_)) = reply.send(started)
            && let Some(peer) = peers.get_mut(&region)
        {
            peer.delta = None;
        }
    }

    /// Takes the delta recorded since the last call. Returns `None` if recording has stopped.
    fn take_delta(&self, region: RegionId) -> Delta {
        let mut peers = self.peers.borrow_mut();
        peers.get_mut(&region)?.delta.as_mut().map(std::mem::take)
    }

    /// Stops recording the delta after a failed migration.
    pub(crate) fn discard_delta(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.delta = None;
        }
    }
}

impl PeerState {
    /// Adds this region's operations in `batch` to the delta, if a pre-copy is running.
    pub(crate) fn record_delta(&mut self, batch: &EncodedBatch) {
        let Some(delta) = &mut self.delta else { return };
        let (lower, upper) = data_range(&self.meta.region.start_key, &self.meta.region.end_key);
        let is_own = |key: &[u8]| (&lower[..]..&upper[..]).contains(&key);
        for op in batch.ops() {
            let (BatchOp::Put(_, first, _) | BatchOp::Delete(_, first) | BatchOp::DeleteRange(_, first, _)) = op;
            if is_own(first) {
                delta.add(op);
            }
        }
        if delta.data_bytes() > DELTA_BYTES_MAX {
            self.delta = None;
        }
    }
}

/// Pre-copies a large region until its delta is small. Returns `false` if the region is to be copied while frozen.
///
/// # Errors
/// See [`MigrationError`].
pub(crate) async fn precopy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    force: bool,
) -> Result<bool, MigrationError> {
    let (reply, receiver) = oneshot::channel();
    source.push(Input::Precopy { region: ticket.region, reply });
    let Some(region) = receiver.await.map_err(|_| MigrationError::Closing)? else { return Ok(false) };
    // Check first that the group can spare the peer. Otherwise every attempt would copy the region in vain.
    step_down(source, ticket.region, force, false).await?;
    copy(host, source, ticket, &region).await?;
    // Flushing now shortens the flushes while the peer is frozen.
    let (target, shard) = (host.core_of(ticket.target), ticket.target);
    call_core(host, target, |reply| Control::MigrationFlush { shard, reply }).await?;
    source.flush().await?;
    catch_up(host, source, ticket).await?;
    Ok(true)
}

/// Sends the delta repeatedly until it is small.
///
/// # Errors
/// [`RegionError::ServerIsBusy`] if the delta stays large or was discarded; otherwise see [`MigrationError`].
pub(crate) async fn catch_up(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
) -> Result<(), MigrationError> {
    for _ in 0..ROUNDS_MAX {
        let changes = source.take_delta(ticket.region);
        let is_small = changes.as_ref().is_some_and(|changes| changes.data_bytes() <= SMALL_DELTA_BYTES);
        send_delta(host, ticket, changes).await?;
        if is_small {
            return Ok(());
        }
    }
    Err(delta_overflow())
}

/// Sends a delta to the target shard. Fails if the delta was discarded.
///
/// # Errors
/// As [`catch_up`].
pub(crate) async fn send_delta(
    host: &Rc<CoreHost>,
    ticket: &MigrationTicket,
    delta: Delta,
) -> Result<(), MigrationError> {
    send_changes(host, ticket, &delta.ok_or_else(delta_overflow)?).await
}

fn delta_overflow() -> MigrationError {
    let reason = "the region changes faster than it is copied".into();
    RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into()
}

//! Pre-copy: copies a large region to the target shard of a migration while its peer keeps serving.
//!
//! ```text
//!  record the delta ─▶ copy an engine snapshot ─▶ flush both shards ─▶ send the delta until it is small
//!    ─▶ transfer leadership, get a permit ─▶ send the delta until it is small ─▶ freeze ─▶ send the rest
//! ```
//!
//! The delta holds the writes that the peer has applied since the engine snapshot. A full copy takes seconds, and a
//! frozen peer neither accepts writes nor acknowledges entries nor votes. A small delta takes milliseconds. The delta
//! omits deletions by GC, because the target collects that garbage itself.
//!
//! A delta covers one key range. A split or a merge discards it, which fails this attempt to migrate. So does any
//! other change that voids the plan of the copy, such as a range destruction.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use engine::EncodedBatch;
use futures_channel::oneshot;
use proto::metapb;

use crate::migration::copy::{call_core, copy, send_changes};
use crate::migration::step_down::step_down;
use crate::peer::{Delta, PeerState, Phase};
use crate::router::control::MigrationMessage;
use crate::router::core::CoreHost;
use crate::router::region_map::MigrationTicket;
use crate::state::{MigrationInput, RangePlan, Shard};
use crate::types::{MigrationError, RegionError};

/// A delta up to this size is sent and written within a few milliseconds.
const SMALL_DELTA_BYTES: usize = 256 << 10;

/// Maximum number of catch-up rounds. Each round sends the writes applied during the previous one.
const ROUNDS_MAX: u32 = 10;

/// Starts recording the delta of `region` if it is large and not merging, and replies with its current metadata.
/// This runs between applies, so all earlier writes are in the engine.
pub(crate) fn step_precopy(shard: &Shard, region: RegionId, reply: oneshot::Sender<Option<Arc<metapb::Region>>>) {
    let mut peers = shard.peers.borrow_mut();
    let needs_precopy = |peer: &&mut PeerState| {
        let is_stable = peer.phase == Phase::Serving && !peer.is_merging() && !peer.merging.committing;
        is_stable && peer.meta.approximate_bytes >= shard.ctx.config.precopy_bytes
    };
    let started = peers.get_mut(&region).filter(needs_precopy).map(|peer| {
        peer.migration.delta = Some(EncodedBatch::new());
        peer.meta.region.clone()
    });
    // Stop recording if the migration task is gone.
    if let Err(Some(_)) = reply.send(started)
        && let Some(peer) = peers.get_mut(&region)
    {
        peer.migration.delta = None;
    }
}

/// Takes the delta recorded since the last call. Returns `None` if recording has stopped.
fn take_delta(shard: &Shard, region: RegionId) -> Delta {
    let mut peers = shard.peers.borrow_mut();
    peers.get_mut(&region)?.migration.delta.as_mut().map(std::mem::take)
}

/// Stops recording the delta after a failed migration.
pub(crate) fn discard_delta(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.migration.delta = None;
    }
}

/// Pre-copies a large region until its delta is small. Returns `None` if the region is to be copied while frozen.
pub(crate) async fn precopy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    force: bool,
) -> Result<Option<RangePlan>, MigrationError> {
    let (reply, receiver) = oneshot::channel();
    source.inbox.push(MigrationInput::Precopy { region: ticket.region, reply });
    let Some(region) = receiver.await.map_err(|_| MigrationError::Closing)? else { return Ok(None) };
    // Check first that the region has a quorum without the peer. Otherwise every attempt would waste a copy.
    step_down(source, ticket.region, force, false).await?;
    let plan = copy(host, source, ticket, &region).await?;
    // Flushing now shortens the flushes while the peer is frozen.
    let (target, shard) = (host.core_of(ticket.target), ticket.target);
    call_core(host, target, |reply| MigrationMessage::Flush { shard, reply }).await?;
    source.flush().await?;
    catch_up(host, source, ticket).await?;
    Ok(Some(plan))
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
        let changes = take_delta(source, ticket.region);
        let is_small = changes.as_ref().is_some_and(|changes| changes.data_bytes() <= SMALL_DELTA_BYTES);
        send_delta(host, source, ticket, changes).await?;
        if is_small {
            return Ok(());
        }
    }
    Err(delta_overflow())
}

/// Sends a delta to the target shard. Fails if the delta was discarded.
pub(crate) async fn send_delta(
    host: &Rc<CoreHost>,
    source: &Shard,
    ticket: &MigrationTicket,
    delta: Delta,
) -> Result<(), MigrationError> {
    send_changes(host, ticket, &delta.ok_or_else(delta_overflow)?, source.ctx.config.migration_chunk_bytes).await
}

fn delta_overflow() -> MigrationError {
    let reason = "the region changes faster than it is copied".into();
    RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into()
}

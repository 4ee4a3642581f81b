//! Migration of a region between two shards of a node.
//!
//! ```text
//!  source (drives)                              target
//!  ──────────────── prepare ──────────────▶  clear the range
//!  ──────────────── SSTs ─────────────────▶  link
//!  snapshot ─────── data, in chunks ──────▶  write what differs
//!  transfer leadership, unless sole voter
//!  request a migration permit
//!  freeze: reject writes, drain
//!  ──────────────── delta ────────────────▶  write
//!  ───── install, with the log's tail ────▶  flush, log the peer's record; inactive
//!  flush, log the departure, erase
//!  ──────────────── route, activate ──────▶  campaign, serve
//!  flush; the region may migrate again
//! ```
//!
//! A large region is pre-copied: its data is copied while it serves, and the writes since then follow as the delta. A
//! small region or a merge source is frozen first and then copied. The migration permit is the leader's confirmation
//! that the region keeps a quorum without this peer.
//!
//! A sole voter applies its whole log first, and accepts no writes while frozen. Any other peer drops Raft messages
//! while frozen, and the other peers keep the region available. A leader transfers its leadership first and reclaims
//! it later.
//!
//! A crash before the target's record leaves orphan data at the target, which recovery erases. A crash after it leaves
//! two copies, and the higher migration number wins. The final flush makes it safe to migrate back: recovery cannot
//! replay the old entries over the returned data.

use std::rc::Rc;

use base::CoreId;
use executor::Class;
use futures_channel::oneshot;
use futures_util::TryFutureExt as _;
use futures_util::future::{LocalBoxFuture, join, try_join};

use crate::gc::safe_point::gc_horizon;
use crate::locks::persist::persist_locks;
use crate::migration::copy::{call_core, copy};
use crate::migration::precopy::{catch_up, discard_delta, precopy, send_delta};
use crate::migration::step_down::step_down;
use crate::router::control::{CoordinatorMessage, MigrationMessage};
use crate::router::core::CoreHost;
use crate::router::region_map::MigrationTicket;
use crate::state::{Departure, LifecycleInput, MigrationInput, RangePlan, Shard};
use crate::types::range_deletes;
use crate::types::{MigrationError, RegionError, region_of};

/// Migrates `ticket.region` from a shard of this core, and returns when both sides have finished. `force` is for a
/// merge source, whose other peers may be gone: it waits for neither a leader nor a permit.
///
/// # Errors
/// See [`MigrationError`]. The region serves at the source again, unless the process is shutting down.
pub fn migrate<'a>(
    host: &'a Rc<CoreHost>,
    ticket: &'a MigrationTicket,
    force: bool,
) -> LocalBoxFuture<'a, Result<(), MigrationError>> {
    Box::pin(async move {
        let source = host.shard(ticket.source).ok_or(RegionError::RegionNotFound(ticket.region))?;
        let result = run_migration(host, &source, ticket, force).await;
        // After `Closing`, the target may already own the region durably, so the source must stay frozen.
        if let Err(error) = &result
            && !matches!(error, MigrationError::Closing)
        {
            discard_delta(&source, ticket.region);
            source.inbox.push(MigrationInput::Unfreeze(ticket.region));
            let (shard, region) = (ticket.target, ticket.region);
            let cancelled =
                call_core(host, host.core_of(shard), |reply| MigrationMessage::Cancel { shard, region, reply }).await;
            if let Err(why) = cancelled {
                // The data is harmless, and the next start removes it.
                tracing::warn!(%region, %shard, %why, "failed to erase the data of a cancelled migration");
            }
        }
        result
    })
}

/// Runs the steps in the module's diagram. After an error the caller unfreezes the peer and cleans up the target.
async fn run_migration(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    force: bool,
) -> Result<(), MigrationError> {
    let (shard, region) = (ticket.target, ticket.region);
    let precopied = precopy(host, source, ticket, force).await?;
    let is_precopied = precopied.is_some();
    let was_leader = step_down(source, region, force, true).await?;
    persist_locks(source, region).await?;
    if is_precopied {
        catch_up(host, source, ticket).await?;
    }
    let frozen = executor::now();
    let (reply, receiver) = oneshot::channel();
    source.inbox.push(MigrationInput::Freeze { region, reply });
    let mut departure = receiver.await.map_err(|_| MigrationError::Closing)??;
    departure.record.migration_number = ticket.migration_number;
    // Children of earlier splits must be durable before the log drops the region's entries.
    // The flush may wait for disk space. It runs concurrently, so that a failure at the target unfreezes at once.
    let flushed = source.flush().map_err(|_| MigrationError::Closing);
    try_join(install_at_target(host, source, ticket, precopied, departure), flushed).await?;
    // Requests go to the target, which holds them until the peer is activated.
    host.update_routes(&[(region, Some(shard))]);
    let (reply, receiver) = oneshot::channel();
    source.inbox.push(LifecycleInput::MigrateOut { region, reply });
    receiver.await.map_err(|_| MigrationError::Closing)??;
    host.control(host.core_of(shard), MigrationMessage::Activate { shard, region, was_leader });
    let pause = executor::now().since(frozen);
    tracing::debug!(%region, ?pause, is_precopied, "region migrated to another shard");
    // Core 0 must record the new shard in the region map before it allows another migration of the region. If core 0 is
    // closing, it allows none, so its error is ignored.
    let arrived = |reply| CoordinatorMessage::MigrationCommit { ticket: ticket.clone(), reply };
    let (flushed, _) = join(source.flush(), call_core(host, CoreId(0), arrived)).await;
    Ok(flushed?)
}

/// Sends the remaining data of a frozen peer to the target, and creates the peer on it, inactive.
async fn install_at_target(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    precopied: Option<RangePlan>,
    departure: Departure,
) -> Result<(), MigrationError> {
    let Departure { mut record, tail, delta, leader_seen_at } = departure;
    let plan = match precopied {
        Some(plan) => send_delta(host, source, ticket, delta).await.map(|()| plan)?,
        None => copy(host, source, ticket, &record.region.clone().unwrap_or_default()).await?,
    };
    let records = range_deletes::of_region(&source.ctx.engine, record.region.get_or_insert_default()).await;
    record.range_deletes = records.map_err(|error| MigrationError::Failed(error.to_string()))?;
    // All data is at the target now, where a later range destruction finds it.
    let region = plan.finish()?;
    (record.gc_horizon, record.gc_horizon_parts) = gc_horizon(source, &region);
    let shard = ticket.target;
    call_core(host, host.core_of(shard), |reply| MigrationMessage::Install {
        shard,
        record,
        tail,
        leader_seen_at,
        reply,
    })
    .await
}

/// Handles a migration message in the background.
pub fn handle(host: &Rc<CoreHost>, message: MigrationMessage) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let find = |shard| {
            host.shard(shard).ok_or_else(|| MigrationError::Failed(format!("shard {shard} is not on this core")))
        };
        match message {
            MigrationMessage::Migrate { ticket, force, reply } => reply.send(migrate(&host, &ticket, force).await),
            MigrationMessage::Prepare { shard, region, start, end, reply } => {
                reply.send(async { super::target::prepare(&find(shard)?, region, start, end).await }.await)
            }
            MigrationMessage::Cancel { shard, region, reply } => {
                reply.send(async { super::target::cancel(&find(shard)?, region).await }.await)
            }
            MigrationMessage::Data { shard, changes, replaces, reply } => {
                reply.send(async { super::target::receive(&find(shard)?, changes, replaces).await }.await)
            }
            MigrationMessage::Flush { shard, reply } => {
                reply.send(async { super::target::flush(&find(shard)?).await }.await)
            }
            MigrationMessage::Install { shard, record, tail, leader_seen_at, reply } => {
                let region = region_of(&record);
                let result = async { super::target::install(&find(shard)?, record, tail, leader_seen_at).await }.await;
                if result.is_ok() {
                    // Update the route first, so that requests forwarded by the source do not bounce back.
                    host.update_routes(&[(region, Some(shard))]);
                }
                reply.send(result);
            }
            MigrationMessage::Activate { shard, region, was_leader } => {
                if let Ok(shard) = find(shard) {
                    super::target::activate(&shard, region, was_leader);
                }
            }
        }
    });
}

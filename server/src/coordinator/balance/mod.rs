//! Balances regions across the cores by migrating them between shards, one at a time or in a small group.
//!
//! Load has one owner at a time: PD while it answers the core heartbeats, and otherwise [`BalancePolicy`]. The node
//! always evens out the region counts itself, but under PD it moves only regions that are idle.

mod failures;
mod pd_moves;
mod policy;
mod watch;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::metrics::Samples;
use base::{CoreId, RegionId, ShardId};
pub use failures::FailedMigration;
use failures::Failures;
use futures_util::future::join_all;
use pd_moves::PdMoves;
pub use policy::{BalancePolicy, MigrationPlan, RegionLoad};
use proto::{corepb, metapb};
use shard::{DiskUsage, MigrationError, MigrationTicket, RegionError};
pub(crate) use watch::watch_load;

use super::regions::migrate;
use crate::config::BalanceConfig;
use crate::coordinator::Coordinator;

/// How often the balancer retries while uneven region counts remain. Even ones are checked again after a route changes.
const BALANCE_PERIOD: Duration = Duration::from_secs(1);
/// The pause after a failed migration.
const FAILURE_BACKOFF: Duration = Duration::from_millis(100);

/// When a region tries again to leave a draining shard. Other migrations get their turn meanwhile.
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Why a region migrates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Load,
    Count,
    Operator,
    Drain,
}

impl Cause {
    const ALL: [(Cause, &'static str); 4] =
        [(Cause::Load, "load"), (Cause::Count, "number"), (Cause::Operator, "pd"), (Cause::Drain, "drain")];
}

/// The balancer's state and counters.
#[derive(Default)]
pub(crate) struct Balancer {
    policy: RefCell<BalancePolicy>,
    proposal: Cell<Option<MigrationPlan>>,
    pd_moves: RefCell<PdMoves>,
    failures: RefCell<Failures>,
    wake: executor::Notify,
    /// The last search found a migration that was due but not possible.
    is_blocked: Cell<bool>,
    /// No migration of the last group has succeeded. An attempt wakes its region and may transfer the leadership, so they
    /// go one at a time until one succeeds.
    is_failing: Cell<bool>,
    /// Completed migrations, by cause.
    moves_total: [Cell<u64>; Cause::ALL.len()],
}

impl Balancer {
    /// Makes the balancer search for a migration.
    pub(crate) fn wake(&self) {
        self.wake.notify();
    }

    /// Registers the shards that take part in migrations, each with its core.
    pub(crate) fn init(&self, config: BalanceConfig, shard_cores: impl IntoIterator<Item = (ShardId, CoreId)>) {
        *self.policy.borrow_mut() = BalancePolicy::new(config, shard_cores);
    }

    /// Records a split into `regions`, so that count balancing does not undo the placement that PD has chosen.
    pub(crate) fn record_split(&self, regions: &[metapb::Region]) {
        if self.pd_moves.borrow().is_pd_in_charge(executor::now()) {
            let parts: Vec<RegionId> = regions.iter().map(|region| RegionId(region.id)).collect();
            self.policy.borrow_mut().record_split(&parts);
        }
    }
}

base::metrics! {
    pub(crate) const BALANCER_METRICS("basalt_region_", ["core"]) = |counts: Balancer| {
        Counter moves_total["why"]
            "Migrations between shards, to balance the `load` or the `number` of regions, for `pd`, or to `drain` one."
            = Samples::labelled(Cause::ALL.map(|(cause, name)| ([name], counts.moves_total[cause as usize].get())));
    }
}

/// Reserves the next migration: one of PD's, the one proposed for load, or one that drains a shard. Otherwise
/// reserves a group that evens out region counts.
fn next_migrations(coordinator: &Coordinator) -> Option<(Vec<MigrationTicket>, Cause)> {
    let now = executor::now();
    let mut pd_moves = coordinator.balancer.pd_moves.borrow_mut();
    while let Some(next) = pd_moves.start(now) {
        match reserve_move(coordinator, &next) {
            Ok(Some(ticket)) => return Some((vec![ticket], Cause::Operator)),
            Ok(None) => pd_moves.finish(Ok(())),
            Err(reason) => pd_moves.finish(Err(reason.to_owned())),
        }
    }
    coordinator.balancer.is_blocked.set(lacks_space(coordinator));
    if coordinator.balancer.is_blocked.get() {
        return None;
    }
    let is_under_pd = pd_moves.is_pd_in_charge(now);
    let proposal =
        coordinator.balancer.proposal.take().filter(|plan| !is_under_pd && !coordinator.merges.is_pinned(plan.region));
    if let Some(ticket) = proposal.and_then(|proposal| coordinator.regions.reserve(proposal.region, proposal.target)) {
        return Some((vec![ticket], Cause::Load));
    }
    let policy = coordinator.balancer.policy.borrow();
    let draining = coordinator.regions.reserve_draining(|region| {
        coordinator.balancer.is_blocked.set(true);
        !coordinator.merges.is_pinned(region) && !policy.is_cooling_down(now, region)
    });
    if let Some(ticket) = draining {
        return Some((vec![ticket], Cause::Drain));
    }
    let is_single = coordinator.balancer.is_failing.get();
    let group = coordinator.regions.reserve_balancing(policy.is_node_idle(), is_single, |region, target| {
        coordinator.balancer.is_blocked.set(true);
        let stays = coordinator.merges.is_pinned(region) || (is_under_pd && !policy.is_idle(region));
        if stays { None } else { policy.migration_cost(now, region, target) }
    });
    (!group.is_empty()).then_some((group, Cause::Count))
}

/// Reserves the migration for one of PD's moves. Returns `None` if the region is on that core already.
fn reserve_move(coordinator: &Coordinator, next: &corepb::Move) -> Result<Option<MigrationTicket>, &'static str> {
    let region = RegionId(next.region_id);
    let source = coordinator.shard_of(region).ok_or("the region has no peer on this store")?;
    let core = u16::try_from(next.to_core).ok().map(CoreId);
    if coordinator.host().is_ok_and(|host| Some(host.core_of(source)) == core) {
        return Ok(None);
    }
    let target = core.and_then(|core| coordinator.balancer.policy.borrow().idlest_shard(core));
    let target = target.ok_or("the core has no shard that accepts regions")?;
    if lacks_space(coordinator) {
        return Err("the disk is full");
    }
    if coordinator.merges.is_pinned(region) {
        return Err("the region is being merged");
    }
    let ticket = coordinator.regions.reserve(region, target);
    ticket.map(Some).ok_or("the region is migrating or receiving a snapshot")
}

/// A migration writes a second copy of the region, so it would stall halfway on a full disk.
fn lacks_space(coordinator: &Coordinator) -> bool {
    coordinator.host().is_ok_and(|host| host.node.resources.disk.usage() > DiskUsage::AlmostFull)
}

/// Returns the regions that have failed to leave a draining shard.
pub(crate) fn drain_failures(coordinator: &Coordinator) -> Vec<FailedMigration> {
    let cores = coordinator.host().map_or(usize::MAX, |host| host.node.mailboxes.len());
    let mut failures = coordinator.balancer.failures.borrow_mut();
    failures
        .current(|region| coordinator.shard_of(region))
        .filter(|last| last.shard as usize >= cores)
        .cloned()
        .collect()
}

/// Runs migrations, one group at a time.
pub(crate) async fn run_migrations(coordinator: Rc<Coordinator>) {
    let balancer = &coordinator.balancer;
    loop {
        let Some((group, cause)) = next_migrations(&coordinator) else {
            let woken = coordinator.balancer.wake.notified();
            if balancer.is_blocked.get() {
                let _ = executor::timeout(BALANCE_PERIOD, woken).await;
            } else {
                woken.await;
            }
            continue;
        };
        if group.len() > 1 {
            base::rare::reached("group of migrations");
        }
        balancer.is_failing.set(true);
        if join_all(group.iter().map(|ticket| run_migration(&coordinator, ticket, cause))).await.contains(&None) {
            return;
        }
    }
}

/// Runs a reserved migration and records its result. Returns `None` during shutdown.
async fn run_migration(coordinator: &Coordinator, ticket: &MigrationTicket, cause: Cause) -> Option<()> {
    let (balancer, result) = (&coordinator.balancer, migrate(coordinator, ticket, false).await?);
    if cause == Cause::Operator {
        balancer.pd_moves.borrow_mut().finish(result.as_ref().copied().map_err(ToString::to_string));
    }
    match result {
        Ok(()) => {
            tracing::debug!(?ticket, ?cause, "migrated a region");
            balancer.is_failing.set(false);
            balancer.moves_total[cause as usize].update(|total| total + 1);
            balancer.policy.borrow_mut().record_migration(executor::now(), ticket.region);
        }
        // Right after a start, no peer knows its leader.
        Err(error)
            if cause == Cause::Drain && !matches!(error, MigrationError::Region(RegionError::NotLeader { .. })) =>
        {
            tracing::info!(region = %ticket.region, shard = %ticket.source, %error, "a region cannot leave its draining shard yet");
            let pause = DRAIN_RETRY_DELAY * balancer.failures.borrow_mut().record(ticket, &error, true);
            balancer.policy.borrow_mut().start_cooldown(executor::now(), ticket.region, pause);
            executor::sleep(FAILURE_BACKOFF).await;
        }
        Err(error) => {
            tracing::debug!(?ticket, %error, "failed to migrate a region");
            let factor = balancer.failures.borrow_mut().record(ticket, &error, false);
            balancer.policy.borrow_mut().record_failure(executor::now(), ticket.region, factor);
            executor::sleep(FAILURE_BACKOFF).await;
        }
    }
    Some(())
}

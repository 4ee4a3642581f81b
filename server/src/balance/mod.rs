//! Balances regions across the cores by migrating them between shards, one at a time.
//!
//! Region counts are evened out immediately. Load is sampled periodically and passed to [`BalancePolicy`]. A migration
//! that the policy proposes waits for the one in progress.

mod policy;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::metrics::Samples;
use base::{CoreId, ShardId};
use futures_util::FutureExt as _;
pub use policy::{BalanceConfig, BalancePolicy, MigrationPlan};
use shard::MigrationTicket;
use shard::{DiskUsage, RegionLoad, ShardMessage, reply};

use crate::coordinator::Coordinator;

/// How often region counts are checked if nothing wakes the balancer.
const BALANCE_PERIOD: Duration = Duration::from_secs(1);
/// The pause after a failed migration.
const FAILURE_BACKOFF: Duration = Duration::from_millis(100);

/// The balancer's state and counters.
#[derive(Default)]
pub(crate) struct Balancer {
    policy: RefCell<BalancePolicy>,
    proposal: Cell<Option<MigrationPlan>>,
    /// Completed migrations, by cause: load or region count.
    by_load_total: Cell<u64>,
    by_count_total: Cell<u64>,
}

impl Balancer {
    /// Registers the shards that take part in migrations, each with its core.
    pub(crate) fn init(&self, config: BalanceConfig, shard_cores: impl IntoIterator<Item = (ShardId, CoreId)>) {
        *self.policy.borrow_mut() = BalancePolicy::new(config, shard_cores);
    }
}

base::metrics! {
    pub(crate) const BALANCER_METRICS("basalt_region_", ["core"]) = |counts: Balancer| {
        Counter moves_total["why"] "Migrations between shards, to balance the `load` or the `number` of regions."
            = Samples::labelled([(["load"], counts.by_load_total.get()), (["number"], counts.by_count_total.get())]);
    }
}

impl Coordinator {
    /// Reserves the migration proposed for load, or else one that evens out region counts. The flag is true for load.
    fn next_migration(&self) -> Option<(MigrationTicket, bool)> {
        if self.host().is_ok_and(|host| host.node.resources.disk.usage() > DiskUsage::AlmostFull) {
            // A migration writes a second copy of the region, so it would stall halfway on a full disk.
            return None;
        }
        let mut region_map = self.region_map.borrow_mut();
        let proposal = self.balancer.proposal.take().filter(|proposal| !self.is_pinned(proposal.region));
        if let Some(ticket) = proposal.and_then(|proposal| region_map.reserve(proposal.region, proposal.target)) {
            return Some((ticket, true));
        }
        let (policy, now) = (self.balancer.policy.borrow(), executor::now());
        let ticket = region_map.next_balancing_migration(|region, target| {
            if self.is_pinned(region) { None } else { policy.migration_cost(now, region, target) }
        });
        Some((ticket?, false))
    }

    /// Returns the load of each region since the last call, or `None` if the node is shutting down.
    async fn take_loads(&self) -> Option<Vec<RegionLoad>> {
        let host = self.host().ok()?;
        let request = |core| {
            let (reply, response) = reply();
            host.control(CoreId(core), ShardMessage::TakeLoad { reply });
            response
        };
        let responses: Vec<_> = (0..host.node.mailboxes.len()).map(|core| request(core as u16)).collect();
        let mut loads = Vec::new();
        for response in responses {
            loads.extend(response.wait().await?);
        }
        Some(loads)
    }

    fn check_load(&self, loads: &[RegionLoad]) {
        let may_migrate = |region| !self.is_pinned(region) && !self.region_map.borrow().is_migrating(region);
        let proposal = self.balancer.policy.borrow_mut().run_round(executor::now(), loads, may_migrate);
        if let Some(proposal) = proposal {
            tracing::info!(
                region = proposal.region.0,
                shard = proposal.target.0,
                "scheduling a migration from an overloaded core"
            );
            self.balancer.proposal.set(Some(proposal));
            self.wake_balancer.notify();
        }
    }
}

/// Samples the load of all cores once per `interval`. Does nothing if `interval` is zero or the node has one core.
pub(crate) async fn watch_load(coordinator: Rc<Coordinator>, interval: Duration) {
    let cores = coordinator.host().map_or(0, |host| host.node.mailboxes.len());
    if interval.is_zero() || cores < 2 {
        return;
    }
    loop {
        executor::sleep(interval).await;
        let Some(loads) = coordinator.take_loads().await else { return };
        coordinator.check_load(&loads);
    }
}

/// Runs migrations, one at a time.
pub(crate) async fn run_migrations(coordinator: Rc<Coordinator>) {
    loop {
        let Some((ticket, is_for_load)) = coordinator.next_migration() else {
            futures_util::select_biased! {
                () = coordinator.wake_balancer.notified().fuse() => {}
                () = executor::sleep(BALANCE_PERIOD).fuse() => {}
            }
            continue;
        };
        match coordinator.migrate(&ticket, false).await {
            Some(Ok(())) => {
                tracing::debug!(?ticket, is_for_load, "migrated a region");
                let balancer = &coordinator.balancer;
                let counter = if is_for_load { &balancer.by_load_total } else { &balancer.by_count_total };
                counter.set(counter.get() + 1);
                balancer.policy.borrow_mut().record_migration(executor::now(), ticket.region);
            }
            Some(Err(error)) => {
                tracing::debug!(?ticket, %error, "failed to migrate a region");
                coordinator.balancer.policy.borrow_mut().record_failure(executor::now(), ticket.region);
                executor::sleep(FAILURE_BACKOFF).await;
            }
            None => return,
        }
    }
}

//! Balances regions across the cores by migrating them between shards, one at a time.
//!
//! Region counts are evened out immediately. Load is sampled periodically and passed to the policy, [`Spread`]. A
//! migration that the policy proposes waits for the one in progress.

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, ShardId};
use futures_util::FutureExt as _;
use shard::directory::MoveTicket;
use shard::spread::{Spread, SpreadConfig, Wish};
use shard::{Control, DiskUsage, RegionWork, reply};

use crate::coordinator::Coordinator;

/// How often region counts are checked if nothing wakes the balancer.
const BALANCE_PERIOD: Duration = Duration::from_secs(1);
/// The pause after a failed migration.
//RENAME FAILED_PAUSE FAILURE_BACKOFF
const FAILED_PAUSE: Duration = Duration::from_millis(100);

/// The balancer's state and counters.
#[derive(Default)]
//RENAME Balancing Balancer
pub(crate) struct Balancing {
    //RENAME spread policy
    spread: RefCell<Spread>,
    //RENAME wish proposal
    wish: Cell<Option<Wish>>,
    /// Completed migrations, by cause: load or region count.
    by_load_total: Cell<u64>,
    //RENAME by_number_total by_count_total
    by_number_total: Cell<u64>,
}

impl Balancing {
    /// Registers the shards that take part in migrations, each with its core.
    //RENAME begin init
    pub(crate) fn begin(&self, config: SpreadConfig, shard_cores: impl IntoIterator<Item = (ShardId, CoreId)>) {
        *self.spread.borrow_mut() = Spread::new(config, shard_cores);
    }

    pub(crate) fn metrics_text(&self, out: &mut String) {
        for (why, counter) in [("load", &self.by_load_total), ("number", &self.by_number_total)] {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "basalt_region_moves_total{{core=\"0\",why=\"{why}\"}} {}", counter.get());
        }
    }
}

impl Coordinator {
    /// Reserves the migration proposed for load, or else one that evens out region counts. The flag is true for load.
    //RENAME next_move next_migration
    fn next_move(&self) -> Option<(MoveTicket, bool)> {
        if self.host().is_ok_and(|host| host.node.disk.usage() > DiskUsage::AlmostFull) {
            // A migration needs free space for a second copy, and stalls halfway without it.
            return None;
        }
        let mut region_map = self.directory.borrow_mut();
        let proposal = self.balancing.wish.take().filter(|proposal| !self.is_pinned(proposal.region));
        if let Some(ticket) = proposal.and_then(|proposal| region_map.reserve(proposal.region, proposal.target)) {
            return Some((ticket, true));
        }
        let (policy, now) = (self.balancing.spread.borrow(), executor::now());
        let ticket = region_map.next_balancing_move(|region, target| {
            if self.is_pinned(region) { None } else { policy.price(now, region, target) }
        });
        Some((ticket?, false))
    }

    /// Returns the load of each region since the last call, or `None` if the node is shutting down.
    //RENAME take_work take_loads
    async fn take_work(&self) -> Option<Vec<RegionWork>> {
        let host = self.host().ok()?;
        let request = |core| {
            let (reply, response) = reply();
            host.control(CoreId(core), Control::TakeWork { reply });
            response
        };
        let responses: Vec<_> = (0..host.node.mail.len()).map(|core| request(core as u16)).collect();
        let mut loads = Vec::new();
        for response in responses {
            loads.extend(response.wait().await?);
        }
        Some(loads)
    }

    //RENAME look_at_load check_load
    fn look_at_load(&self, loads: &[RegionWork]) {
        let may_migrate = |region| !self.is_pinned(region) && !self.directory.borrow().is_moving(region);
        let proposal = self.balancing.spread.borrow_mut().beat(executor::now(), loads, may_migrate);
        if let Some(proposal) = proposal {
            tracing::info!(
                region = proposal.region.0,
                shard = proposal.target.0,
                "scheduling a migration from an overloaded core"
            );
            self.balancing.wish.set(Some(proposal));
            self.wake_balancer.notify();
        }
    }
}

/// Samples the load of all cores once per `interval`. Does nothing if `interval` is zero or the node has one core.
pub(crate) async fn watch_load(coordinator: Rc<Coordinator>, interval: Duration) {
    let cores = coordinator.host().map_or(0, |host| host.node.mail.len());
    if interval.is_zero() || cores < 2 {
        return;
    }
    loop {
        executor::sleep(interval).await;
        let Some(loads) = coordinator.take_work().await else { return };
        coordinator.look_at_load(&loads);
    }
}

/// Runs migrations, one at a time.
//RENAME carry_out_moves run_migrations
pub(crate) async fn carry_out_moves(coordinator: Rc<Coordinator>) {
    loop {
        let Some((ticket, is_for_load)) = coordinator.next_move() else {
            futures_util::select_biased! {
                () = coordinator.wake_balancer.notified().fuse() => {}
                () = executor::sleep(BALANCE_PERIOD).fuse() => {}
            }
            continue;
        };
        match coordinator.carry_out(&ticket, false).await {
            Some(Ok(())) => {
                tracing::debug!(?ticket, is_for_load, "migrated a region");
                let balancer = &coordinator.balancing;
                let counter = if is_for_load { &balancer.by_load_total } else { &balancer.by_number_total };
                counter.set(counter.get() + 1);
                balancer.spread.borrow_mut().moves(executor::now(), ticket.region);
            }
            Some(Err(error)) => {
                tracing::debug!(?ticket, %error, "failed to migrate a region");
                coordinator.balancing.spread.borrow_mut().stays(executor::now(), ticket.region);
                executor::sleep(FAILED_PAUSE).await;
            }
            None => return,
        }
    }
}

//! Core 0's part in spreading regions over the cores: by number at once, by load after a while, one move at a time.
//!
//! What the cores have to do is asked once a beat; [`Spread`](shard::spread::Spread) decides. What it wishes waits
//! for the move that is under way.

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

/// How often the number of regions is looked at when nobody asks for it.
const BALANCE_PERIOD: Duration = Duration::from_secs(1);
/// The wait after a move that did not come about.
const FAILED_PAUSE: Duration = Duration::from_millis(100);

/// What is known of load, and what was done about it.
#[derive(Default)]
pub(crate) struct Balancing {
    spread: RefCell<Spread>,
    wish: Cell<Option<Wish>>,
    /// Moves that were carried out because of load, and because of number.
    by_load_total: Cell<u64>,
    by_number_total: Cell<u64>,
}

impl Balancing {
    /// The shards that take part in moves, with their cores.
    pub(crate) fn begin(&self, config: SpreadConfig, homes: impl IntoIterator<Item = (ShardId, CoreId)>) {
        *self.spread.borrow_mut() = Spread::new(config, homes);
    }

    pub(crate) fn metrics_text(&self, out: &mut String) {
        for (why, counter) in [("load", &self.by_load_total), ("number", &self.by_number_total)] {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "basalt_region_moves_total{{core=\"0\",why=\"{why}\"}} {}", counter.get());
        }
    }
}

impl Coordinator {
    /// The move that is wished for because of load, else the next one that evens out numbers; and whether it is the first.
    fn next_move(&self) -> Option<(MoveTicket, bool)> {
        if self.host().is_ok_and(|host| host.node.disk.usage() > DiskUsage::AlmostFull) {
            // A move takes room for a second copy, and stands still halfway without it.
            return None;
        }
        let mut directory = self.directory.borrow_mut();
        let wish = self.balancing.wish.take().filter(|wish| !self.is_pinned(wish.region));
        if let Some(ticket) = wish.and_then(|wish| directory.reserve(wish.region, wish.target)) {
            return Some((ticket, true));
        }
        let (spread, now) = (self.balancing.spread.borrow(), executor::now());
        let ticket = directory.next_balancing_move(|region, target| {
            if self.is_pinned(region) { None } else { spread.price(now, region, target) }
        });
        Some((ticket?, false))
    }

    /// What all regions have cost since the last call; nothing if the node is closing.
    async fn take_work(&self) -> Option<Vec<RegionWork>> {
        let host = self.host().ok()?;
        let ask = |core| {
            let (reply, answer) = reply();
            host.control(CoreId(core), Control::TakeWork { reply });
            answer
        };
        let answers: Vec<_> = (0..host.node.mail.len()).map(|core| ask(core as u16)).collect();
        let mut counted = Vec::new();
        for answer in answers {
            counted.extend(answer.wait().await?);
        }
        Some(counted)
    }

    fn look_at_load(&self, counted: &[RegionWork]) {
        let may_move = |region| !self.is_pinned(region) && !self.directory.borrow().is_moving(region);
        let wish = self.balancing.spread.borrow_mut().beat(executor::now(), counted, may_move);
        if let Some(wish) = wish {
            tracing::info!(
                region = wish.region.0,
                shard = wish.target.0,
                "a region is to leave a core that has too much"
            );
            self.balancing.wish.set(Some(wish));
            self.wake_balancer.notify();
        }
    }
}

/// Asks the cores what they have to do, once a beat; never if that is zero, or if there is only one core.
pub(crate) async fn watch_load(coordinator: Rc<Coordinator>, beat: Duration) {
    let cores = coordinator.host().map_or(0, |host| host.node.mail.len());
    if beat.is_zero() || cores < 2 {
        return;
    }
    loop {
        executor::sleep(beat).await;
        let Some(counted) = coordinator.take_work().await else { return };
        coordinator.look_at_load(&counted);
    }
}

/// Carries out moves, one at a time.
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
                tracing::debug!(?ticket, is_for_load, "region moved");
                let balancing = &coordinator.balancing;
                let counter = if is_for_load { &balancing.by_load_total } else { &balancing.by_number_total };
                counter.set(counter.get() + 1);
                balancing.spread.borrow_mut().moves(executor::now(), ticket.region);
            }
            Some(Err(error)) => {
                tracing::debug!(?ticket, %error, "region stays");
                coordinator.balancing.spread.borrow_mut().stays(executor::now(), ticket.region);
                executor::sleep(FAILED_PAUSE).await;
            }
            None => return,
        }
    }
}

//! Keeps bulk writes from queueing in the inbox, where every small write would wait for all of them.
//!
//! While a shard has small writes, its bulk writes wait here. The next one enters the inbox once the turn of the earlier
//! ones has ended, so a small write waits for about one of them. Connections take turns, so a bulk write waits for one
//! of each other connection.

use std::cell::Cell;
use std::rc::Rc;

use executor::Notify;

use crate::state::latches::{LatchGuard, LatchSet, Latches};
use crate::types::Origin;

/// Bulk writes use the lane for this many turns after a small write.
const SHARED_TURNS: u32 = 16;

#[derive(Default)]
pub(crate) struct BulkLane {
    /// A connection's latch belongs to its first write, which alone waits for `order`.
    connections: Rc<Latches>,
    /// Its one latch belongs to the first write in the lane.
    order: Rc<Latches>,
    shared_turns: Cell<u32>,
    /// The bytes that have left the lane for the next turn, and for the running one.
    queued: Cell<usize>,
    running: Cell<usize>,
    turn_ended: Notify,
}

/// The head of the lane.
pub(crate) struct Place {
    _order: LatchGuard,
    _connection: LatchGuard,
}

impl BulkLane {
    pub(crate) fn note_small_write(&self) {
        self.shared_turns.set(SHARED_TURNS);
    }

    /// Returns whether a bulk write must use the lane.
    pub(crate) fn is_in_use(&self) -> bool {
        self.shared_turns.get() > 0 || !self.connections.is_empty()
    }

    /// Waits until the write is the first, and less than `bytes_max` is ahead of it.
    pub(crate) async fn enter(&self, origin: Origin, bytes_max: usize) -> Place {
        let connection = self.connections.acquire(LatchSet::of([format!("{:?}{}", origin.host, origin.port)])).await;
        let place = Place { _order: self.order.acquire(LatchSet::of([b""])).await, _connection: connection };
        while self.queued.get() + self.running.get() >= bytes_max {
            base::rare::reached("bulk write gives way to small ones");
            self.turn_ended.notified().await;
        }
        place
    }

    /// Records that the write at `_place` has put `bytes` into the inbox.
    pub(crate) fn leave(&self, _place: Place, bytes: usize) {
        self.queued.update(|queued| queued + bytes);
    }

    pub(crate) fn start_turn(&self) {
        self.running.set(self.queued.take());
    }

    /// A turn may also take later writes. If none is left, no further turn need follow.
    pub(crate) fn end_turn(&self, has_writes_left: bool) {
        self.shared_turns.update(|turns| turns.saturating_sub(1));
        self.running.set(0);
        if !has_writes_left {
            self.queued.set(0);
        }
        if !self.order.is_empty() {
            self.turn_ended.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn the_lane_applies_only_for_some_turns_after_a_small_write() {
        let lane = BulkLane::default();
        lane.note_small_write();
        for _ in 0..SHARED_TURNS {
            assert!(lane.is_in_use());
            lane.end_turn(false);
        }
        assert!(!lane.is_in_use());
    }

    #[test]
    fn bulk_writes_wait_in_order_for_the_turn_of_the_earlier_ones() {
        let lane = BulkLane::default();
        for _ in 0..2 {
            lane.leave(lane.enter(Origin::default(), 100).now_or_never().expect("there is room"), 60);
        }
        let [mut first, cancelled, mut last] = [(); 3].map(|()| Box::pin(lane.enter(Origin::default(), 100)));
        lane.end_turn(true);
        assert!((&mut first).now_or_never().is_none(), "the earlier writes are still in the inbox");
        assert!(cancelled.now_or_never().is_none());
        lane.start_turn();
        lane.end_turn(true);
        assert!((&mut last).now_or_never().is_none());
        lane.leave(first.now_or_never().expect("their turn has ended"), 100);
        assert!((&mut last).now_or_never().is_none());
        lane.end_turn(false);
        assert!(last.now_or_never().is_some(), "the running turn has taken the first write too");
    }

    #[test]
    fn a_write_waits_for_one_write_of_a_connection_that_has_many() {
        let lane = BulkLane::default();
        let enter = |port| Box::pin(lane.enter(Origin { port, ..Origin::default() }, 100));
        let first = enter(1).now_or_never().expect("the lane is empty");
        let [mut second, mut third, mut other] = [1, 1, 2].map(enter);
        let are_waiting = [&mut second, &mut third, &mut other].map(|write| write.now_or_never().is_none());
        assert_eq!(are_waiting, [true; 3]);
        lane.leave(first, 1);
        assert!((&mut second).now_or_never().is_none());
        lane.leave(other.now_or_never().expect("it is the other connection's turn"), 1);
        assert!(second.now_or_never().is_some());
    }
}

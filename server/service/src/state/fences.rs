//! Gives a range delete its place among the writes of its range.
//!
//! A write has a *pass* from its read or its timestamp until it is proposed. A range delete keeps new writes out, waits
//! for the earlier passes of its region, and is proposed with a timestamp between the two. Transactional commands wait at
//! a *fence* around the range until the delete is applied. Raw writes wait for their region's turn until it is proposed.
//!
//! Transactional commands and raw writes of API V1 keep their passes until they are applied, so that a range delete can
//! also search for their keys.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{RegionId, keys};
use bytes::Bytes;
use executor::Notify;
use mvcc::txn::TimeStamp;
use shard::RegionError;

/// Regions share slots, so that a pass costs no lookup.
const SLOTS: usize = 1021;
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The fences and passes of one core.
#[derive(smart_default::SmartDefault)]
pub(crate) struct Fences {
    /// Passes are clones of these.
    #[default((0..SLOTS).map(|_| RefCell::default()).collect())]
    slots: Vec<RefCell<Rc<()>>>,
    /// The earlier contents of slots, which may still have passes.
    retired: RefCell<Vec<(usize, Weak<()>)>>,
    closed: RefCell<Vec<Rc<Closed>>>,
    opened: Notify,
}

/// Keeps the range deletes that begin later behind a write, until it is dropped.
pub(crate) struct Pass {
    _slot: Rc<()>,
}

struct Closed {
    start: Bytes,
    end: Bytes,
    /// The delete gets a higher timestamp.
    floor: TimeStamp,
}

/// Opens its range when it is dropped.
pub(crate) struct Fence<'a> {
    fences: &'a Fences,
    range: Rc<Closed>,
}

fn slot_of(region: RegionId) -> usize {
    region.0 as usize % SLOTS
}

async fn bounded(wait: impl Future<Output = ()>, reason: &str) -> Result<(), RegionError> {
    let busy = |_| RegionError::ServerIsBusy { reason: reason.into(), backoff_ms: 100 };
    executor::timeout(WAIT_MAX, wait).await.map_err(busy)
}

impl Fences {
    /// Returns a pass, whatever ranges are closed.
    pub(crate) fn pass(&self, region: RegionId) -> Pass {
        Pass { _slot: self.slots[slot_of(region)].borrow().clone() }
    }

    /// Returns a pass once the present fences around the `encoded` keys are gone. Later deletes wait for it.
    pub(crate) async fn enter(&self, region: RegionId, encoded: &[Bytes]) -> Result<Pass, RegionError> {
        let pass = self.pass(region);
        self.wait_for(|start, end| encoded.iter().any(|key| keys::contains(start, end, key))).await?;
        Ok(pass)
    }

    /// Returns whether any range is closed.
    pub(crate) fn has_closed(&self) -> bool {
        !self.closed.borrow().is_empty()
    }

    /// Waits for the deletes that are running now in the chosen ranges.
    pub(crate) async fn wait_for(&self, is_chosen: impl Fn(&[u8], &[u8]) -> bool) -> Result<(), RegionError> {
        let chosen = |range: &Rc<Closed>| is_chosen(&range.start, &range.end).then(|| Rc::downgrade(range));
        let running: Vec<_> = self.closed.borrow().iter().filter_map(chosen).collect();
        if running.is_empty() {
            return Ok(());
        }
        let wait = async {
            while running.iter().any(|range| range.strong_count() > 0) {
                self.opened.notified().await;
            }
        };
        Box::pin(bounded(wait, "the range is being deleted")).await
    }

    /// Closes an encoded range. No await may lie between this call and [`drain`](Self::drain).
    pub(crate) fn close(&self, (start, end): (Bytes, Bytes), floor: TimeStamp) -> Fence<'_> {
        let range = Rc::new(Closed { start, end, floor });
        self.closed.borrow_mut().push(range.clone());
        Fence { fences: self, range }
    }

    /// Waits until the region's present passes are gone.
    pub(crate) async fn drain(&self, region: RegionId) -> Result<(), RegionError> {
        let (slot, mut retired) = (slot_of(region), self.retired.take());
        retired.push((slot, Rc::downgrade(&self.slots[slot].take())));
        retired.retain(|(_, passes)| passes.strong_count() > 0);
        self.retired.replace(retired.clone());
        let wait = async {
            while retired.iter().any(|(other, passes)| *other == slot && passes.strong_count() > 0) {
                executor::sleep(POLL_INTERVAL).await;
            }
        };
        bounded(wait, "earlier writes are queued").await
    }

    /// Returns a timestamp below those of the deletes that are running in `[start, end)`, if there are any.
    pub(crate) fn floor(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        let closed = self.closed.borrow();
        closed
            .iter()
            .filter(|range| keys::overlaps(&range.start, &range.end, start, end))
            .map(|range| range.floor)
            .min()
    }
}

impl Drop for Fence<'_> {
    fn drop(&mut self) {
        self.fences.closed.borrow_mut().retain(|other| !Rc::ptr_eq(other, &self.range));
        self.fences.opened.notify();
    }
}

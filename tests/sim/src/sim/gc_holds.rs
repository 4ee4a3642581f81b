//! Keeps the safe point below the timestamps that clients still write at, as TiDB's sessions and `br` do.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

/// The holds of a run.
#[derive(Default)]
pub(super) struct GcHolds {
    holds: RefCell<Vec<Weak<Cell<u64>>>>,
    /// The lowest hold that never ends.
    kept: Rc<Cell<Option<u64>>>,
    safe_point: Cell<u64>,
}

/// Holds the safe point until it is dropped.
pub(super) struct GcHold {
    ts: Rc<Cell<u64>>,
    kept: Rc<Cell<Option<u64>>>,
}

impl GcHolds {
    /// Holds the safe point where it is.
    pub(super) fn hold(&self) -> GcHold {
        let (ts, mut holds) = (Rc::new(self.safe_point.clone()), self.holds.borrow_mut());
        holds.retain(|hold| hold.strong_count() > 0);
        holds.push(Rc::downgrade(&ts));
        GcHold { ts, kept: self.kept.clone() }
    }

    /// Returns the next safe point, which is `target` unless a hold is lower.
    pub(super) fn advance(&self, target: u64) -> u64 {
        let holds = self.holds.borrow();
        let held = holds.iter().filter_map(Weak::upgrade).map(|ts| ts.get()).chain(self.kept.get());
        let next = held.fold(target, u64::min);
        self.safe_point.set(self.safe_point.get().max(next));
        next
    }

    /// Returns the highest safe point that PD may have.
    pub(super) fn safe_point(&self) -> u64 {
        self.safe_point.get()
    }
}

impl GcHold {
    /// Lets the safe point advance to `ts`.
    pub(super) fn raise(&self, ts: u64) {
        self.ts.set(ts);
    }

    /// Holds for the rest of the run, for a write that may still arrive.
    pub(super) fn keep(self) {
        self.kept.set(Some(self.kept.get().unwrap_or(u64::MAX).min(self.ts.get())));
    }
}

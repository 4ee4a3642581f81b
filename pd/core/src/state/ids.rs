//! Allocates unique ids from a durably reserved window.

/// Ids up to `end` are durably reserved, and `last` is the last one allocated.
#[derive(Debug)]
pub(super) struct Window {
    last: u64,
    end: u64,
}

impl Window {
    /// Resumes after a persisted `end`, skipping the rest of the previous window.
    pub(super) fn resume(end: u64) -> Window {
        Window { last: end, end }
    }

    /// Returns the last id that was allocated or skipped.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Skips the ids up to `to`. Returns the new end if the window grew.
    pub(super) fn skip(&mut self, to: u64, step: u64) -> Option<u64> {
        self.allocate(to.saturating_sub(self.last), step).1
    }

    /// Allocates `count` consecutive ids. Returns the last one, and the new end if the window grew by `step`s.
    pub(super) fn allocate(&mut self, count: u64, step: u64) -> (u64, Option<u64>) {
        self.last = self.last.checked_add(count).expect("2^64 ids are never used up");
        let missing = self.last.saturating_sub(self.end);
        if missing == 0 {
            return (self.last, None);
        }
        self.end = self.end.checked_add(missing.div_ceil(step) * step).expect("2^64 ids are never used up");
        (self.last, Some(self.end))
    }
}

//! The values that raw keys with a single writer may hold.
//!
//! An attempt with an unknown outcome may take effect at any later time, but only once. After a read has returned its
//! value, the next acknowledged write replaces that value for good.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use bytes::Bytes;

use crate::client::{CallResult, Outcome};

/// `None` means deleted or never written.
type Value = Option<Bytes>;

#[derive(Debug)]
struct Expected {
    /// The last acknowledged value, and the values in doubt that reads have returned since.
    current: BTreeSet<Value>,
    /// The number of attempts that may still take effect, by their value.
    in_doubt: BTreeMap<Value, u32>,
}

impl Default for Expected {
    fn default() -> Expected {
        Expected { current: [None].into(), in_doubt: BTreeMap::new() }
    }
}

impl Expected {
    fn possible(&self) -> impl Iterator<Item = &Value> {
        self.current.iter().chain(self.in_doubt.iter().filter(|(_, attempts)| **attempts > 0).map(|(value, _)| value))
    }
}

#[derive(Default)]
pub(super) struct RawModel {
    keys: RefCell<BTreeMap<Bytes, Expected>>,
    /// Values with a short TTL. Clocks differ, so one node may still return what another has expired.
    expiring: RefCell<BTreeSet<Bytes>>,
    /// Whether all clocks have passed the short TTLs.
    has_expired: Cell<bool>,
}

impl RawModel {
    pub(super) fn record(&self, key: Bytes, value: Value, outcome: &Outcome<()>) {
        let mut keys = self.keys.borrow_mut();
        let expected = keys.entry(key).or_default();
        if outcome.unknown_attempts > 0 {
            *expected.in_doubt.entry(value.clone()).or_default() += outcome.unknown_attempts;
        }
        if outcome.result == CallResult::Done(()) {
            expected.current = [value].into();
        }
    }

    /// Returns the values that `key` may have now.
    pub(super) fn possible(&self, key: &Bytes) -> BTreeSet<Value> {
        self.keys.borrow_mut().entry(key.clone()).or_default().possible().cloned().collect()
    }

    /// Records the deletion with which a restore begins to replace `key`.
    pub(super) fn record_clearing(&self, key: Bytes, is_done: bool) {
        let mut keys = self.keys.borrow_mut();
        let expected = keys.entry(key).or_default();
        if is_done {
            expected.current = [None].into();
        } else {
            expected.current.insert(None);
            expected.in_doubt.insert(None, u32::MAX / 2);
        }
    }

    /// Records the restore of a backup that has one of `saved` for `key`. Up to `late` of its ingests may still arrive.
    pub(super) fn record_restore(&self, key: Bytes, saved: BTreeSet<Value>, is_done: bool, late: u32) {
        let mut keys = self.keys.borrow_mut();
        let expected = keys.entry(key).or_default();
        for value in saved.iter().filter(|value| value.is_some()) {
            let attempts = expected.in_doubt.entry(value.clone()).or_default();
            *attempts = attempts.saturating_add(late);
            expected.current.insert(value.clone());
        }
        let is_in_backup = |value: &Value| value.as_ref().is_some_and(|value| !self.expiring.borrow().contains(value));
        if is_done && saved.iter().all(is_in_backup) {
            expected.current = saved;
        }
    }

    /// Allows `value` to disappear.
    pub(super) fn let_expire(&self, value: &Bytes) {
        self.expiring.borrow_mut().insert(value.clone());
    }

    /// Returns whether `value` may disappear.
    pub(super) fn may_expire(&self, value: &Bytes) -> bool {
        self.expiring.borrow().contains(value)
    }

    /// Requires all values that may disappear to be gone.
    pub(super) fn expire(&self) {
        self.has_expired.set(true);
    }

    /// Returns the keys in `range` that the model knows.
    pub(super) fn written(&self, range: impl RangeBounds<Bytes>) -> BTreeSet<Bytes> {
        self.keys.borrow().range(range).map(|(key, _)| key.clone()).collect()
    }

    /// Records the result of a read.
    ///
    /// # Errors
    /// Describes a value that the key cannot have.
    pub(super) fn observe(&self, key: &Bytes, found: Option<&Bytes>) -> Result<(), String> {
        let (mut keys, found) = (self.keys.borrow_mut(), found.cloned());
        let expected = keys.entry(key.clone()).or_default();
        let expires = |value: &Value| value.as_ref().is_some_and(|value| self.expiring.borrow().contains(value));
        if self.has_expired.get() && expires(&found) {
            return Err(format!("{key:?} is {found:?} after the end of its TTL"));
        }
        if expected.current.contains(&found) || (found.is_none() && expected.possible().any(expires)) {
            return Ok(());
        }
        let Some(attempts @ 1..) = expected.in_doubt.get_mut(&found) else {
            return Err(format!("{key:?} is {found:?}, expected {expected:?}"));
        };
        *attempts -= 1;
        expected.current.insert(found);
        Ok(())
    }
}

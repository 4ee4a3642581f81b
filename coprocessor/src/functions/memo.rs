//! Keeps the latest compiled pattern, so that a constant one is compiled once per plan.

use std::cell::{Ref, RefCell};

/// The result of compiling a pattern with a byte of options.
#[derive(smart_default::SmartDefault)]
pub(super) struct Memo<T>(RefCell<Option<(Vec<u8>, u8, T)>>);

impl<T> Memo<T> {
    /// Returns the compiled pattern. Calls `compile` unless the previous call had the same pattern and options.
    ///
    /// # Panics
    /// If the result of the previous call is still in use.
    pub(super) fn get(&self, pattern: &[u8], options: u8, compile: impl FnOnce() -> T) -> Ref<'_, T> {
        if !self.0.borrow().as_ref().is_some_and(|latest| latest.0 == pattern && latest.1 == options) {
            self.0.replace(Some((pattern.to_vec(), options, compile())));
        }
        Ref::map(self.0.borrow(), |latest| &latest.as_ref().expect("a pattern has been compiled").2)
    }
}

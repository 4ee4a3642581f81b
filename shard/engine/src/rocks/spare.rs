//! A slot that keeps one value between its uses.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// It starts closed, and a closed slot keeps nothing.
#[derive(smart_default::SmartDefault)]
pub(super) struct Spare<T>(Mutex<Option<Option<T>>>);

impl<T> Spare<T> {
    pub(super) fn set_open(&self, is_open: bool) {
        *self.lock() = is_open.then_some(None);
    }

    pub(super) fn take_if_open(&self) -> Option<Option<T>> {
        self.lock().as_mut().map(Option::take)
    }

    pub(super) fn put(&self, value: T) {
        if let Some(slot) = self.lock().as_mut() {
            *slot = Some(value);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Option<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! Stops an evaluation from another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Error, Result, code};

/// A flag that evaluation checks between functions, and within those that may take long. The default is never set.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Option<Arc<AtomicBool>>);

impl Interrupt {
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if self.0.as_ref().is_some_and(|is_set| is_set.load(Ordering::Relaxed)) {
            return Err(Error::sql(code::QUERY_INTERRUPTED, "Query execution was interrupted"));
        }
        Ok(())
    }
}

/// Sets its [`Interrupt`]s when it is dropped.
#[derive(Default)]
pub struct InterruptOnDrop(Arc<AtomicBool>);

impl InterruptOnDrop {
    /// Returns a flag for [`Task::set_interrupt`](crate::Task::set_interrupt).
    pub fn flag(&self) -> Interrupt {
        Interrupt(Some(self.0.clone()))
    }
}

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

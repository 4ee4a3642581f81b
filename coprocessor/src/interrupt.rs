//! Stops an evaluation from another thread.

use std::sync::Arc;

use base::Cancellation;

use crate::{Error, Result, code};

/// A flag that evaluation checks between functions, and within those that may take long. The default is never set.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(pub Option<Cancellation>, pub Option<Arc<dyn Observer>>);

/// Follows a long evaluation on its thread.
pub trait Observer: std::fmt::Debug + Send + Sync {
    /// Is called at each check of an [`Interrupt`], so it must be cheap.
    fn observe(&self);
}

impl Interrupt {
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if let Some(observer) = &self.1 {
            observer.observe();
        }
        if self.0.as_ref().is_some_and(Cancellation::is_cancelled) {
            return Err(Error::sql(code::QUERY_INTERRUPTED, "Query execution was interrupted"));
        }
        Ok(())
    }
}

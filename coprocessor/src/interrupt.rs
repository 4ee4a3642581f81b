//! Stops an evaluation from another thread.

use base::Cancellation;

use crate::{Error, Result, code};

/// A flag that evaluation checks between functions, and within those that may take long. The default is never set.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(pub Option<Cancellation>);

impl Interrupt {
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if self.0.as_ref().is_some_and(Cancellation::is_cancelled) {
            return Err(Error::sql(code::QUERY_INTERRUPTED, "Query execution was interrupted"));
        }
        Ok(())
    }
}

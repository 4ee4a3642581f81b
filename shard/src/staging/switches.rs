//! The node-wide switches that import tools set. Each expires by itself, because the tool may have died.

use std::sync::Mutex;
use std::time::Duration;

use base::Instant;

use crate::staging::store::lock;

/// The import mode ends this long after it was last requested. Tools repeat their request every five minutes.
const IMPORT_MODE_TTL: Duration = Duration::from_secs(600);

/// The import mode, and the suspension of imports.
#[derive(Debug, Default)]
pub struct ImportSwitches {
    import_mode_until: Mutex<Instant>,
    suspended_until: Mutex<Instant>,
}

impl ImportSwitches {
    /// Enters, renews or leaves the import mode.
    pub fn set_import_mode(&self, is_on: bool) {
        *lock(&self.import_mode_until) = if is_on { executor::now() + IMPORT_MODE_TTL } else { Instant::default() };
    }

    /// Returns whether the node is in import mode, in which imports go on while compactions lag.
    pub fn is_import_mode(&self) -> bool {
        executor::now() < *lock(&self.import_mode_until)
    }

    /// Suspends ingestions for `duration`, or resumes them if it is zero. Returns whether they were suspended.
    pub fn suspend(&self, duration: Duration) -> bool {
        let now = executor::now();
        let until = if duration.is_zero() { Instant::default() } else { now + duration };
        now < std::mem::replace(&mut lock(&self.suspended_until), until)
    }

    /// Returns whether ingestions are suspended.
    pub fn is_suspended(&self) -> bool {
        executor::now() < *lock(&self.suspended_until)
    }
}

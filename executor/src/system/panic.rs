//! Aborts the process when a core, pool or log thread panics.

use std::cell::Cell;
use std::sync::Once;

thread_local! {
    /// Whether a panic on this thread aborts the process.
    pub(crate) static ABORT_ON_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Installs a panic hook that prints and logs the panic, and then aborts if the thread has [`ABORT_ON_PANIC`] set.
pub(crate) fn abort_on_panic() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous(panic);
            if ABORT_ON_PANIC.try_with(Cell::get).unwrap_or(false) {
                tracing::error!(%panic, "a core panicked; aborting the process");
                std::process::abort();
            }
        }));
    });
}

//! Makes a panic on a core, pool or log thread end the process.

use std::cell::Cell;
use std::sync::Once;

thread_local! {
    /// Whether a panic of this thread ends the process.
    pub(crate) static FATAL: Cell<bool> = const { Cell::new(false) };
}

/// Lets a panic of a core, helper or log thread end the process, after it has been printed and logged.
pub(crate) fn abort_on_panic() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            before(panic);
            if FATAL.try_with(Cell::get).unwrap_or(false) {
                tracing::error!(%panic, "a core panicked: the process ends");
                std::process::abort();
            }
        }));
    });
}

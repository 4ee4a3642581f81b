//! Shared test utilities.

use std::future::Future;

use executor::{CoresConfig, IoChoice, LocalFuture, preflight};

/// Returns whether this machine supports the backend, and prints the reason if it does not.
pub(crate) fn available(io: IoChoice) -> bool {
    match preflight(io, None) {
        Ok(_) => true,
        Err(error) => {
            test_support::skip(error);
            false
        }
    }
}

/// Runs a future on one core with the given backend.
pub(crate) fn on<F: Future<Output = ()> + 'static>(io: IoChoice, test: impl FnOnce() -> F + Send + 'static) {
    if available(io) {
        executor::run_one(io, test);
    }
}

/// Runs `main` on several cores with the given backend. A panic aborts the test process.
pub(crate) fn on_cores(
    io: IoChoice,
    cores: usize,
    main: impl Fn(base::CoreId) -> LocalFuture<()> + Send + Sync + 'static,
) {
    if available(io) {
        let config = CoresConfig { cores, io, name: "test".to_owned(), seed: 1, ..CoresConfig::default() };
        executor::run_cores(config, main).expect("the cores start");
    }
}

/// The real backends, as `--io` names them.
pub(crate) const BACKENDS: [IoChoice; 4] = [IoChoice::Uring, IoChoice::UringBasic, IoChoice::Glommio, IoChoice::Epoll];

/// Generates a test per async function and backend: `uring::name`, `epoll::name` and so on.
macro_rules! on_all {
    (@ $module:ident, $io:ident, $($name:ident),*) => {
        mod $module {
            $(#[test] fn $name() { crate::support::on(executor::IoChoice::$io, super::$name); })*
        }
    };
    ($($name:ident),* $(,)?) => {
        on_all!(@ uring, Uring, $($name),*);
        on_all!(@ uring_basic, UringBasic, $($name),*);
        on_all!(@ glommio, Glommio, $($name),*);
        on_all!(@ epoll, Epoll, $($name),*);
    };
}
pub(crate) use on_all;

/// Like `on_all`, for functions that take an `IoChoice`.
macro_rules! with_all {
    (@ $module:ident, $io:ident, $($name:ident),*) => {
        mod $module {
            $(#[test] fn $name() { super::$name(executor::IoChoice::$io); })*
        }
    };
    ($($name:ident),* $(,)?) => {
        with_all!(@ with_uring, Uring, $($name),*);
        with_all!(@ with_uring_basic, UringBasic, $($name),*);
        with_all!(@ with_glommio, Glommio, $($name),*);
        with_all!(@ with_epoll, Epoll, $($name),*);
    };
}
pub(crate) use with_all;

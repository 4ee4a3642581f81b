//! Runs blocking storage calls on threads of their own, so that a slow disk or server holds neither a core nor a thread
//! of the blocking pool.
//!
//! One thread drives a tokio runtime's sockets and timers. The calls run on that runtime's blocking threads. Results
//! return through a mailbox, because the wakers of some executor backends must not leave their thread.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use executor::Class;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;
pub(crate) use tokio::time::sleep;

use crate::{Error, ErrorKind, Result, sim};

/// The most calls that run at once. Others wait in order.
const CALLS_MAX: usize = 32;

/// Threads beyond those of the calls, for the DNS lookups that the calls wait for.
const RESOLVER_THREADS: usize = 4;

const THREAD_NAME: &str = "external-storage";

static RUNTIME: OnceLock<Handle> = OnceLock::new();

static CALLS: Semaphore = Semaphore::const_new(CALLS_MAX);

thread_local! {
    /// Alive while a task waits for this thread's call.
    static CALLER: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Returns whether nothing waits for this thread's call. It should then leave its place to others instead of retrying.
pub(crate) fn is_abandoned() -> bool {
    CALLER.with_borrow(|caller| caller.as_ref().is_some_and(|caller| caller.strong_count() == 0))
}

/// Runs `call` on a storage thread. Once submitted, it runs even if the future is dropped.
pub(crate) async fn run<T: Send + 'static>(call: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    if sim::is_active() {
        return sim::run(call).await;
    }
    let runtime = match RUNTIME.get() {
        Some(runtime) => runtime,
        // A thread inherits its parent's affinity and priority, so the parent must not be a pinned core.
        None => executor::blocking(Class::Background, || executor::with_low_priority(start)).await?,
    };
    let (sender, mut receiver) = executor::mailbox(1);
    let caller = Arc::new(());
    submit(runtime, Arc::downgrade(&caller), move || drop(sender.try_send(call())));
    receiver.recv().await.unwrap_or_else(|| Err(Error::new(ErrorKind::Unavailable, "a storage thread panicked")))
}

/// Waits for a future that needs the tokio runtime. Only for calls on a storage thread.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}

/// Waits for a future on a thread and a runtime of its own, which end with it. Returns `None` after `timeout`.
///
/// It needs no core, so it works at a process's start. The future must share no connection with other calls.
pub(crate) fn run_alone<T: Send>(timeout: Duration, future: impl Future<Output = T> + Send) -> Result<Option<T>> {
    let run = move || {
        let runtime = Builder::new_current_thread().enable_all().thread_name(THREAD_NAME).build()?;
        let output = runtime.block_on(async { tokio::time::timeout(timeout, future).await.ok() });
        // Dropping the runtime would wait for a DNS lookup that hangs.
        runtime.shutdown_background();
        Ok(output)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(THREAD_NAME.into()).spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "a storage thread panicked")))
    })
}

fn submit(runtime: &Handle, caller: Weak<()>, call: impl FnOnce() + Send + 'static) {
    runtime.spawn(async move {
        let permit = CALLS.acquire().await;
        tokio::task::spawn_blocking(move || {
            CALLER.set(Some(caller));
            call();
            drop(permit);
        });
    });
}

fn start() -> Result<&'static Handle> {
    static STARTING: Mutex<()> = Mutex::new(());
    let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let mut builder = Builder::new_current_thread();
    builder.enable_all().thread_name(THREAD_NAME).max_blocking_threads(CALLS_MAX + RESOLVER_THREADS);
    let runtime = builder.build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name(THREAD_NAME.into())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(RUNTIME.get_or_init(|| handle))
}

/// A value that is used and dropped only on storage threads, because both may block.
pub(crate) struct Remote<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Remote<T> {
    pub(crate) fn new(value: T) -> Remote<T> {
        Remote(Some(value))
    }

    /// Runs `call` on the value. If it fails, the value is dropped before this returns, and later calls fail too. They
    /// also fail after a cancelled call, whose effect is unknown.
    pub(crate) async fn run<R: Send + 'static>(
        &mut self,
        call: impl FnOnce(&mut T) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        let mut value = std::mem::replace(self, Remote(None));
        let (value, output) = run(move || {
            let mut inner = value.0.take().ok_or_else(|| Error::invalid("an earlier call failed or was cancelled"))?;
            let output = call(&mut inner)?;
            Ok((Remote::new(inner), output))
        })
        .await?;
        *self = value;
        Ok(output)
    }
}

impl<T: Send + 'static> Drop for Remote<T> {
    fn drop(&mut self) {
        if let (Some(value), Some(runtime)) = (self.0.take(), RUNTIME.get()) {
            submit(runtime, Weak::new(), move || drop(value));
        }
    }
}

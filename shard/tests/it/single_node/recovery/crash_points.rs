//! Counts a node's durable steps, and crashes its engines before a chosen step.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::Prng;
use engine::{EncodedBatch, Engine, EngineError, EngineHook, WriteError, WriteMode};

thread_local! {
    /// How long the next flush goes on after it has taken the memtables.
    pub(super) static NEXT_FLUSH_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Counts the steps of one run: engine writes, flushes, ingests, SST builds, and log writes and syncs.
pub(crate) struct Steps {
    engine: AtomicU64,
    disk: AtomicU64,
    crash_before: u64,
    /// One in this many engine writes is accompanied by a flush. 0 means never.
    flush_one_in: u64,
    prng: Mutex<Prng>,
    /// Callbacks that drop the engines.
    closers: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Steps {
    /// Creates a counter for a run that crashes before step `crash_before`, counted from 0.
    pub(crate) fn new(crash_before: u64, flush_one_in: u64, seed: u64) -> Arc<Steps> {
        Arc::new(Steps {
            engine: AtomicU64::new(0),
            disk: AtomicU64::new(0),
            crash_before,
            flush_one_in,
            prng: Mutex::new(Prng::new(seed)),
            closers: Mutex::default(),
        })
    }

    /// Returns the number of steps so far.
    pub(crate) fn count(&self) -> u64 {
        self.engine.load(Ordering::Relaxed) + self.disk.load(Ordering::Relaxed)
    }

    /// Returns whether the run has reached its crash point.
    pub(crate) fn has_crashed(&self) -> bool {
        self.count() >= self.crash_before
    }

    /// Drops the engines as a process exit would, even if handles to them remain.
    pub(crate) fn drop_engines(&self) {
        let closers = std::mem::take(&mut *self.closers.lock().expect("no closer panics"));
        closers.into_iter().for_each(|close| close());
    }

    /// Records the number of disk writes and syncs in this run so far.
    pub(crate) fn set_disk_steps(&self, steps: u64) {
        self.disk.store(steps, Ordering::Relaxed);
    }

    fn step(&self) -> Result<(), EngineError> {
        if self.has_crashed() {
            return Err(EngineError::Closed);
        }
        self.engine.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether to flush along with the next write, and whether to flush before it.
    fn draw_flush(&self) -> (bool, bool) {
        let mut prng = self.prng.lock().expect("no call panics while it holds the PRNG");
        (prng.one_in(self.flush_one_in), prng.one_in(2))
    }
}

/// An engine hook that counts durable steps and fails them from the crash point on.
pub(crate) struct CrashHook {
    inner: Arc<Mutex<Option<Engine>>>,
    steps: Arc<Steps>,
}

impl CrashHook {
    /// Wraps `engine` in a hook that counts its steps in `steps`.
    pub(crate) fn wrap(engine: Engine, steps: Arc<Steps>) -> Engine {
        let inner = Arc::new(Mutex::new(Some(engine)));
        let slot = inner.clone();
        let close = move || drop(slot.lock().expect("no call panics while it holds the engine").take());
        steps.closers.lock().expect("no closer panics").push(Box::new(close));
        Engine::Hooked(Arc::new(CrashHook { inner, steps }))
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.steps.step()?;
        self.engine().flush()
    }
}

impl EngineHook for CrashHook {
    fn engine(&self) -> Engine {
        let inner = self.inner.lock().expect("no call panics while it holds the engine");
        inner.clone().expect("nothing runs after the process is killed")
    }

    fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        let (flush, before) = self.steps.draw_flush();
        if flush && before {
            self.flush()?;
        }
        self.steps.step()?;
        self.engine().write(batch, mode)?;
        if flush && !before {
            self.flush()?;
        }
        Ok(())
    }

    fn before_durable_change(&self) -> Result<(), EngineError> {
        if let Some(time) = NEXT_FLUSH_TIME.take() {
            executor::sim::sleep_in_job(std::iter::once(time));
        }
        self.steps.step()
    }
}

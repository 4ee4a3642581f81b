//! An engine whose every durable step is counted, and which dies before one of them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use base::Prng;
use engine::{EncodedBatch, Engine, EngineError, EngineHook, WriteError, WriteMode};

/// Counts the steps of one life: engine writes, flushes, ingests, table files, writes and syncs of the log. The life
/// is over before the step with the number it was given.
pub(crate) struct Steps {
    engine: AtomicU64,
    disk: AtomicU64,
    end_before: u64,
    /// An engine write comes with a flush once in so many times; never if 0.
    flush_one_in: u64,
    whims: Mutex<Prng>,
    /// Lets go of the engines.
    closers: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Steps {
    /// A life that ends before step `end_before`, counted from 0.
    pub(crate) fn new(end_before: u64, flush_one_in: u64, seed: u64) -> Arc<Steps> {
        Arc::new(Steps {
            engine: AtomicU64::new(0),
            disk: AtomicU64::new(0),
            end_before,
            flush_one_in,
            whims: Mutex::new(Prng::new(seed)),
            closers: Mutex::default(),
        })
    }

    /// Steps so far.
    pub(crate) fn count(&self) -> u64 {
        self.engine.load(Ordering::Relaxed) + self.disk.load(Ordering::Relaxed)
    }

    /// Whether the life has come to its end.
    pub(crate) fn over(&self) -> bool {
        self.count() >= self.end_before
    }

    /// The process has ended: its engines go with it, whoever still holds a handle.
    pub(crate) fn end(&self) {
        let closers = std::mem::take(&mut *self.closers.lock().expect("no closer panics"));
        closers.into_iter().for_each(|close| close());
    }

    /// What the disk did in this life so far.
    pub(crate) fn note_disk(&self, steps: u64) {
        self.disk.store(steps, Ordering::Relaxed);
    }

    fn step(&self) -> Result<(), EngineError> {
        if self.over() {
            return Err(EngineError::Closed);
        }
        self.engine.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Whether a write comes with a flush, and whether before it.
    fn flushes(&self) -> (bool, bool) {
        let mut whims = self.whims.lock().expect("no call panics while it holds them");
        (whims.one_in(self.flush_one_in), whims.one_in(2))
    }
}

/// See the module.
pub(crate) struct Killable {
    inner: Arc<Mutex<Option<Engine>>>,
    steps: Arc<Steps>,
}

impl Killable {
    /// Puts `engine` behind a hook that counts in `steps`.
    pub(crate) fn wrap(engine: Engine, steps: Arc<Steps>) -> Engine {
        let inner = Arc::new(Mutex::new(Some(engine)));
        let held = inner.clone();
        let close = move || drop(held.lock().expect("no call panics while it holds the engine").take());
        steps.closers.lock().expect("no closer panics").push(Box::new(close));
        Engine::Hooked(Arc::new(Killable { inner, steps }))
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.steps.step()?;
        self.engine().flush()
    }
}

impl EngineHook for Killable {
    fn engine(&self) -> Engine {
        let inner = self.inner.lock().expect("no call panics while it holds the engine");
        inner.clone().expect("nothing runs after the end of the process")
    }

    fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        let (flush, before) = self.steps.flushes();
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
        self.steps.step()
    }
}

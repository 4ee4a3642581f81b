//! Detects the pauses in which a hypervisor stops the generator's machine. They add to the latencies,
//! and are reported beside them.
//!
//! A thread sleeps again and again, and counts each wake-up that is late. Time in which it was runnable is no pause, so a
//! machine that is merely busy shows none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use procfs::process::Schedstat;
use procfs::{CurrentSI as _, FromRead as _, KernelStats};

const SLEEP: Duration = Duration::from_millis(1);
/// The shortest delay that counts.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The pauses in a measurement. JSON field names are a stable format.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(crate) struct Pauses {
    pub(crate) count: u64,
    /// Their share of the time.
    pub(crate) share: f64,
    pub(crate) longest_micros: f64,
    /// The share of the CPUs' time that the hypervisor reports to have taken.
    pub(crate) steal_share: f64,
}

/// Watches until it is finished or dropped.
pub(crate) struct PauseWatcher {
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<Pauses>>,
}

impl PauseWatcher {
    pub(crate) fn start() -> Result<PauseWatcher> {
        let is_done = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_done);
        let thread = thread::Builder::new().name("pauses".into()).spawn(move || watch(&flag));
        Ok(PauseWatcher { is_done, thread: Some(thread.context("failed to start a thread")?) })
    }

    pub(crate) fn finish(mut self) -> Pauses {
        self.is_done.store(true, Ordering::Relaxed);
        self.thread.take().expect("only this takes the thread").join().expect("the watcher does not panic")
    }
}

impl Drop for PauseWatcher {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

fn watch(is_done: &AtomicBool) -> Pauses {
    let (started, (stolen_before, _)) = (Instant::now(), stolen_seconds());
    let (mut pauses, mut total, mut last) = (Pauses::default(), Duration::ZERO, (started, runnable_time()));
    while !is_done.load(Ordering::Relaxed) {
        thread::sleep(SLEEP);
        let now = (Instant::now(), runnable_time());
        let late = (now.0 - last.0).saturating_sub(SLEEP + now.1.saturating_sub(last.1));
        if late >= PAUSE_MIN {
            (pauses.count, total) = (pauses.count + 1, total + late);
            pauses.longest_micros = pauses.longest_micros.max(late.as_secs_f64() * 1e6);
        }
        last = now;
    }
    let (elapsed, (stolen, cpus)) = (started.elapsed().as_secs_f64(), stolen_seconds());
    Pauses { share: total.as_secs_f64() / elapsed, steal_share: (stolen - stolen_before) / cpus / elapsed, ..pauses }
}

/// Returns how long this thread has waited for a CPU.
fn runnable_time() -> Duration {
    Duration::from_nanos(Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.run_delay))
}

/// Returns the steal time of all CPUs, and their number.
fn stolen_seconds() -> (f64, f64) {
    KernelStats::current().map_or((0.0, 1.0), |stats| {
        (stats.total.steal.unwrap_or(0) as f64 / procfs::ticks_per_second() as f64, stats.cpu_time.len().max(1) as f64)
    })
}

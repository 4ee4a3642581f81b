//! The `process_*` metrics that Prometheus's client libraries define, and the process's count of unknown fields.
//!
//! They are read on the core, so that a blocked pool cannot delay a scrape. None of the reads touches a disk. A
//! simulated process has no such metrics, because its run must depend only on the seed.

use std::sync::LazyLock;

use base::metrics::{Family, Samples, Value};
use procfs::FromRead as _;
use procfs::process::{LimitValue, Limits, Stat};

/// Read once, because it follows steps of the wall clock, and alerts take a changed start time for a restart.
static BOOT_SECONDS: LazyLock<Option<u64>> = LazyLock::new(|| procfs::boot_time_secs().ok());
static MEMORY_BYTES: LazyLock<u64> = LazyLock::new(executor::memory_bytes);

base::metrics! {
    const STAT("process_", []) = |stat: Stat| {
        Gauge resident_memory_bytes "Resident memory." = stat.rss * procfs::page_size();
        Gauge virtual_memory_bytes "Virtual memory." = stat.vsize;
        Gauge start_time_seconds "The Unix time at which the process started."
            = BOOT_SECONDS.map(|boot| boot + stat.starttime / procfs::ticks_per_second());
        Gauge threads "Threads of the process." = stat.num_threads.unsigned_abs();
    }
}

base::metrics! {
    const USAGE("process_", []) = |_: ()| {
        Counter cpu_seconds_total "User and system CPU time of all threads."
            = cpu_seconds().map(|seconds| Samples::from(Value::Float(seconds))).unwrap_or_default();
        Gauge open_fds "Open file descriptors. Absent before Linux 6.2." = open_files();
        Gauge max_fds "The limit on open file descriptors." = open_files_limit();
    }
}

base::metrics! {
    const PROTOCOL("basalt_", []) = |_: ()| {
        Counter unknown_fields_total "Fields of requests that this release does not know, and has ignored."
            = proto::unknown_fields();
    }
}

/// Returns the declarations of the metrics.
pub fn metric_families() -> Vec<Family> {
    [STAT.describe(), USAGE.describe(), PROTOCOL.describe()].concat()
}

/// Reads the metrics. Without `/proc`, only the CPU time is known.
pub fn read_metrics() -> Vec<Family> {
    if is_simulated() {
        return Vec::new();
    }
    let stat = Stat::from_file("/proc/self/stat").map(|stat| STAT.read(&stat, &[]));
    [stat.unwrap_or_default(), USAGE.read(&(), &[]), PROTOCOL.read(&(), &[])].concat()
}

/// Returns the machine's memory, or the cgroup's limit if that is lower, as of the first call.
pub fn memory_quota_bytes() -> Option<u64> {
    (!is_simulated()).then(|| *MEMORY_BYTES)
}

fn is_simulated() -> bool {
    executor::io_kind() == executor::IoKind::Sim
}

/// `/proc` counts in steps of 10 ms, which are too coarse for a short benchmark.
fn cpu_seconds() -> Option<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    (result == 0).then(|| time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

/// Older kernels report the size 0. Listing the directory instead would hold the core for too long.
fn open_files() -> Option<u64> {
    std::fs::metadata("/proc/self/fd").ok().map(|directory| directory.len()).filter(|count| *count > 0)
}

fn open_files_limit() -> Option<u64> {
    match Limits::from_file("/proc/self/limits").ok()?.max_open_files.soft_limit {
        LimitValue::Value(limit) => Some(limit),
        LimitValue::Unlimited => None,
    }
}

//! Process statistics from `/proc`: CPU time, context switches, system calls, I/O and memory. See proc(5).

use anyhow::{Context as _, Result};
use procfs::process::{Process, Schedstat};
use procfs::{CpuTime, CurrentSI as _, FromRead as _, KernelStats};

/// Counters of one process, their difference, or the sum of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::AddAssign)]
pub(crate) struct ProcSample {
    /// User CPU time, with a resolution of 10 ms.
    pub(crate) user_nanos: u64,
    /// System CPU time, with a resolution of 10 ms.
    pub(crate) system_nanos: u64,
    /// Exact CPU time of all live threads; 0 if the kernel has no scheduler statistics.
    pub(crate) run_nanos: u64,
    /// Voluntary and involuntary.
    pub(crate) context_switches: u64,
    /// Calls of the `read` and `write` families. This is a lower bound: it excludes `recv` and io_uring.
    pub(crate) io_calls: u64,
    /// Bytes submitted to the storage layer.
    pub(crate) device_bytes: u64,
    /// Bytes fetched from the storage layer.
    pub(crate) device_read_bytes: u64,
    pub(crate) resident_bytes: u64,
    pub(crate) threads: u64,
}

impl ProcSample {
    /// Reads the counters of process `pid`. Unreadable counters are 0.
    pub(crate) fn read(pid: u32) -> Result<ProcSample> {
        let opened = Process::new(pid.cast_signed()).and_then(|process| Ok((process.stat()?, process)));
        let (stat, process) = opened.with_context(|| format!("failed to read the statistics of process {pid}"))?;
        let mut sample = ProcSample {
            user_nanos: ticks_to_nanos(stat.utime),
            system_nanos: ticks_to_nanos(stat.stime),
            resident_bytes: process.status().ok().and_then(|status| status.vmrss).unwrap_or(0) * 1024,
            ..ProcSample::default()
        };
        if let Ok(io) = process.io() {
            (sample.io_calls, sample.device_bytes) = (io.syscr + io.syscw, io.write_bytes);
            sample.device_read_bytes = io.read_bytes;
        }
        for task in process.tasks().into_iter().flatten().flatten() {
            sample.run_nanos += task.schedstat().map_or(0, |stat| stat.sum_exec_runtime);
            if let Ok(status) = task.status() {
                sample.context_switches += status.voluntary_ctxt_switches.unwrap_or(0);
                sample.context_switches += status.nonvoluntary_ctxt_switches.unwrap_or(0);
            }
            sample.threads += 1;
        }
        Ok(sample)
    }

    /// Returns the increase since `earlier`. Memory and thread count keep their current values.
    pub(crate) fn since(&self, earlier: &ProcSample) -> ProcSample {
        ProcSample {
            user_nanos: self.user_nanos.saturating_sub(earlier.user_nanos),
            system_nanos: self.system_nanos.saturating_sub(earlier.system_nanos),
            run_nanos: self.run_nanos.saturating_sub(earlier.run_nanos),
            context_switches: self.context_switches.saturating_sub(earlier.context_switches),
            io_calls: self.io_calls.saturating_sub(earlier.io_calls),
            device_bytes: self.device_bytes.saturating_sub(earlier.device_bytes),
            device_read_bytes: self.device_read_bytes.saturating_sub(earlier.device_read_bytes),
            ..*self
        }
    }

    /// Returns the exact CPU time if available, or else the tick-based time.
    pub(crate) fn cpu_nanos(&self) -> u64 {
        match self.run_nanos {
            0 => self.user_nanos + self.system_nanos,
            exact => exact,
        }
    }

    /// Returns the fraction of CPU time spent in the kernel.
    pub(crate) fn system_share(&self) -> f64 {
        self.system_nanos as f64 / (self.user_nanos + self.system_nanos).max(1) as f64
    }
}

/// Returns the CPU time of a process, or 0 if it has exited. Much cheaper than [`ProcSample::read`]: two system calls.
pub(crate) fn process_cpu_nanos(pid: u32) -> u64 {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both pointers refer to valid local variables.
    unsafe {
        if libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0 {
            libc::clock_gettime(clock, &raw mut time);
        }
    }
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the CPU time of the calling thread.
pub(crate) fn thread_cpu_nanos() -> u64 {
    Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.sum_exec_runtime)
}

/// Returns the busy CPU time of the whole machine since boot, including steal time.
pub(crate) fn machine_cpu_nanos() -> u64 {
    KernelStats::current().map_or(0, |stats| ticks_to_nanos(busy_ticks(&stats.total)))
}

fn busy_ticks(cpu: &CpuTime) -> u64 {
    cpu.user + cpu.nice + cpu.system + [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum::<u64>()
}

fn ticks_to_nanos(ticks: u64) -> u64 {
    ticks * (1_000_000_000 / procfs::ticks_per_second())
}

#[cfg(test)]
mod tests {
    use super::*;
    use procfs::FromReadSI as _;

    #[test]
    fn exact_cpu_time_is_preferred() {
        let coarse = ProcSample { user_nanos: 10, system_nanos: 20, ..ProcSample::default() };
        assert_eq!((coarse.cpu_nanos(), coarse.system_share()), (30, 2.0 / 3.0));
        let exact = ProcSample { run_nanos: 33, ..coarse };
        assert_eq!(exact.cpu_nanos(), 33);
        assert_eq!(exact.since(&coarse).cpu_nanos(), 33);
    }

    #[test]
    fn samples_are_summed_over_processes() {
        let one = ProcSample { run_nanos: 1, device_bytes: 2, threads: 3, ..ProcSample::default() };
        let mut sum = one;
        sum += one;
        assert_eq!(sum, ProcSample { run_nanos: 2, device_bytes: 4, threads: 6, ..ProcSample::default() });
    }

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let stat = "cpu  10 1 5 1000 50 2 3 4 0 0\ncpu0 1 1 1 1 1\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = KernelStats::from_read(stat.as_bytes(), procfs::current_system_info()).expect("valid statistics");
        assert_eq!(busy_ticks(&stats.total), 25);
    }

    #[test]
    fn this_process_can_be_read() {
        let sample = ProcSample::read(std::process::id()).expect("alive");
        assert!(sample.resident_bytes > 0 && sample.threads > 0 && machine_cpu_nanos() > 0);
        assert!(ProcSample::read(u32::MAX).is_err());
    }
}

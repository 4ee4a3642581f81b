//! Process statistics from `/proc`: CPU time, context switches, system calls, I/O and memory. See proc(5).

use std::fs;
use std::path::Path;

/// The kernel's unit of CPU time in /proc for every architecture that we run on: 1/100 s.
const TICK_NANOS: u64 = 10_000_000;

/// Counters of one process, their difference, or the sum of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProcSample {
    /// User CPU time, with a resolution of 10 ms.
    pub(crate) user_nanos: u64,
    /// System CPU time, with a resolution of 10 ms.
    pub(crate) system_nanos: u64,
    /// Exact CPU time of all live threads; 0 if the kernel has no scheduler statistics.
    pub(crate) run_nanos: u64,
    pub(crate) switches_voluntary: u64,
    /// Involuntary context switches.
    pub(crate) switches_involuntary: u64,
    /// `read`-family calls. This is a lower bound: it excludes `recv` and io_uring.
    pub(crate) read_calls: u64,
    /// `write`-family calls, also a lower bound.
    pub(crate) write_calls: u64,
    /// Bytes submitted to the storage layer.
    pub(crate) device_bytes: u64,
    pub(crate) resident_bytes: u64,
    pub(crate) threads: u64,
}

impl ProcSample {
    /// Reads the counters of process `pid`. Unreadable counters are 0.
    ///
    /// # Errors
    /// Fails if the process does not exist.
    pub(crate) fn read(pid: u32) -> Result<ProcSample, String> {
        let dir = Path::new("/proc").join(pid.to_string());
        let text = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let mut sample = ProcSample::default();
        if !sample.add_stat(&text("stat")) {
            return Err(format!("process {pid} has exited"));
        }
        sample.add_io(&text("io"));
        sample.resident_bytes = field(&text("status"), "VmRSS:") * 1024;
        for task in fs::read_dir(dir.join("task")).into_iter().flatten().flatten() {
            let text = |name: &str| fs::read_to_string(task.path().join(name)).unwrap_or_default();
            sample.run_nanos += first_number(&text("schedstat"));
            sample.add_switches(&text("status"));
            sample.threads += 1;
        }
        Ok(sample)
    }

    /// Adds the counters of another process.
    pub(crate) fn add(&mut self, other: &ProcSample) {
        self.user_nanos += other.user_nanos;
        self.system_nanos += other.system_nanos;
        self.run_nanos += other.run_nanos;
        self.switches_voluntary += other.switches_voluntary;
        self.switches_involuntary += other.switches_involuntary;
        self.read_calls += other.read_calls;
        self.write_calls += other.write_calls;
        self.device_bytes += other.device_bytes;
        self.resident_bytes += other.resident_bytes;
        self.threads += other.threads;
    }

    /// Returns the increase since `earlier`. Memory and thread count keep their current values.
    pub(crate) fn since(&self, earlier: &ProcSample) -> ProcSample {
        ProcSample {
            user_nanos: self.user_nanos.saturating_sub(earlier.user_nanos),
            system_nanos: self.system_nanos.saturating_sub(earlier.system_nanos),
            run_nanos: self.run_nanos.saturating_sub(earlier.run_nanos),
            switches_voluntary: self.switches_voluntary.saturating_sub(earlier.switches_voluntary),
            switches_involuntary: self.switches_involuntary.saturating_sub(earlier.switches_involuntary),
            read_calls: self.read_calls.saturating_sub(earlier.read_calls),
            write_calls: self.write_calls.saturating_sub(earlier.write_calls),
            device_bytes: self.device_bytes.saturating_sub(earlier.device_bytes),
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

    /// Fields 14 and 15 of `stat`. The name before them may hold spaces, so counting begins at its last bracket.
    fn add_stat(&mut self, stat: &str) -> bool {
        let Some((_, rest)) = stat.rsplit_once(')') else {
            return false;
        };
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let ticks = |index: usize| fields.get(index).map_or(0, |field| first_number(field));
        self.user_nanos += ticks(11) * TICK_NANOS;
        self.system_nanos += ticks(12) * TICK_NANOS;
        fields.len() > 12
    }

    fn add_io(&mut self, io: &str) {
        self.read_calls += field(io, "syscr:");
        self.write_calls += field(io, "syscw:");
        self.device_bytes += field(io, "write_bytes:");
    }

    fn add_switches(&mut self, status: &str) {
        self.switches_voluntary += field(status, "voluntary_ctxt_switches:");
        self.switches_involuntary += field(status, "nonvoluntary_ctxt_switches:");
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
    first_number(&fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default())
}

/// Returns the busy CPU time of the whole machine since boot, including steal time.
pub(crate) fn machine_cpu_nanos() -> u64 {
    machine_busy(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

/// user, nice, system, irq, softirq and steal of the line `cpu`: all but idle and waiting.
fn machine_busy(stat: &str) -> u64 {
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<u64> = line.split_ascii_whitespace().skip(1).map(first_number).collect();
    let busy = [0, 1, 2, 5, 6, 7].iter().filter_map(|index| ticks.get(*index));
    busy.sum::<u64>() * TICK_NANOS
}

/// The number after `name` at the beginning of a line; 0 if there is none.
fn field(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.map_or(0, first_number)
}

fn first_number(text: &str) -> u64 {
    let word = text.split_ascii_whitespace().next();
    word.and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_read_past_a_name_with_brackets_and_spaces() {
        let mut sample = ProcSample::default();
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194304 102 0 0 0 7 3 0 0 20 0 9 0 54 31 35";
        assert!(sample.add_stat(stat));
        assert_eq!(sample.user_nanos, 70_000_000);
        assert_eq!(sample.system_nanos, 30_000_000);
        assert!((sample.system_share() - 0.3).abs() < 1e-9);
        assert!(!ProcSample::default().add_stat(""));
    }

    #[test]
    fn voluntary_switches_are_not_taken_for_the_others() {
        let mut sample = ProcSample::default();
        sample.add_switches("Name:\tx\nvoluntary_ctxt_switches:\t12\nnonvoluntary_ctxt_switches:\t5\n");
        assert_eq!((sample.switches_voluntary, sample.switches_involuntary), (12, 5));
    }

    #[test]
    fn cancelled_bytes_are_not_taken_for_written_ones() {
        let mut sample = ProcSample::default();
        sample.add_io("rchar: 9\nsyscr: 12\nsyscw: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n");
        assert_eq!((sample.read_calls, sample.write_calls, sample.device_bytes), (12, 1, 4096));
    }

    #[test]
    fn exact_cpu_time_is_preferred() {
        let coarse = ProcSample { user_nanos: 10, system_nanos: 20, ..ProcSample::default() };
        assert_eq!(coarse.cpu_nanos(), 30);
        let exact = ProcSample { run_nanos: 33, ..coarse };
        assert_eq!(exact.cpu_nanos(), 33);
        assert_eq!(exact.since(&coarse).cpu_nanos(), 33);
    }

    #[test]
    fn samples_are_summed_over_processes() {
        let one = ProcSample { run_nanos: 1, device_bytes: 2, threads: 3, ..ProcSample::default() };
        let mut sum = one;
        sum.add(&one);
        assert_eq!(sum, ProcSample { run_nanos: 2, device_bytes: 4, threads: 6, ..ProcSample::default() });
    }

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let stat = "cpu  10 1 5 1000 50 2 3 4 0 0\ncpu0 1 1 1 1 1\n";
        assert_eq!(machine_busy(stat), 25 * TICK_NANOS);
        assert_eq!(machine_busy(""), 0);
    }

    #[test]
    fn this_process_can_be_read() {
        let sample = ProcSample::read(std::process::id()).expect("alive");
        assert!(sample.resident_bytes > 0 && sample.threads > 0);
        assert!(ProcSample::read(u32::MAX).is_err());
    }
}

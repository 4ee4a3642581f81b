//! Which CPUs this process may use, and which thread runs where.

use std::io;

/// A set of CPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CpuSet(Vec<usize>);

impl CpuSet {
    /// The CPUs that the calling thread may run on: its affinity mask, which the kernel keeps inside the cpuset of
    /// its control group.
    pub(crate) fn allowed() -> CpuSet {
        // SAFETY: all-zero is a valid, empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        // SAFETY: `set` is a valid place of the given size for the result.
        let result = unsafe { libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set) };
        if result != 0 {
            // More CPUs than the set holds (1024): ask the crate that knows how to size it.
            let cores = core_affinity::get_core_ids().unwrap_or_default();
            return CpuSet(cores.into_iter().map(|core| core.id).collect());
        }
        // SAFETY: each number is below the size of the set.
        CpuSet((0..libc::CPU_SETSIZE as usize).filter(|cpu| unsafe { libc::CPU_ISSET(*cpu, &set) }).collect())
    }

    /// The CPUs, ascending.
    pub(crate) fn cpus(&self) -> &[usize] {
        &self.0
    }

    /// The set without `others`.
    pub(crate) fn without(&self, others: &[usize]) -> CpuSet {
        CpuSet(self.0.iter().copied().filter(|cpu| !others.contains(cpu)).collect())
    }

    /// The set in the kernel's form.
    pub(crate) fn mask(&self) -> libc::cpu_set_t {
        // SAFETY: all-zero is a valid, empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        for cpu in self.0.iter().filter(|cpu| **cpu < libc::CPU_SETSIZE as usize) {
            // SAFETY: `cpu` is below the size of the set.
            unsafe { libc::CPU_SET(*cpu, &mut set) };
        }
        set
    }

    /// Lets the calling thread run on exactly this set.
    pub(crate) fn apply(&self) -> io::Result<()> {
        let set = self.mask();
        // SAFETY: `set` is initialized and of the given size.
        match unsafe { libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Pins the calling thread to one CPU.
pub(crate) fn pin(cpu: usize) -> io::Result<()> {
    CpuSet(vec![cpu]).apply()
}

/// How much less of a busy CPU a thread behind the cores gets: about a third of what a core's own does (`nice(2)`).
const BEHIND: libc::c_int = 5;

/// Runs `work` on a thread of its own, which gives way to the cores where they share a CPU. So do all threads that `work` starts:
/// they inherit its priority, as they do its CPUs. Blocks until `work` ends: for helpers.
///
/// With equal shares a compaction or two took half of the only CPU from a core that needed more: reads at half load had a p99
/// of 20 to 60 ms beside scans, and have 6 (2026-12).
///
/// # Panics
/// If `work` does.
pub fn behind_cores<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let lowered = || {
        // SAFETY: no memory is involved. On Linux it is about this thread alone.
        unsafe { libc::nice(BEHIND) };
        work()
    };
    let ended = std::thread::scope(|scope| scope.spawn(lowered).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lets a core run that waits for the calling helper's CPU. For long work, every tenth of a millisecond or so: the kernel would
/// leave it the CPU for milliseconds at a time, and half of it in all. Beside a core that is never idle the work goes on with what it
/// does between two calls for each of the core's time slices.
///
/// Cost: a system call.
pub fn give_way() {
    std::thread::yield_now();
}

/// Tells the kernel that the calling thread works only for moments, so that it need not wait for the end of a busy core's time slice
/// when it wakes. It gets no more of the CPU by that. Linux 6.12 and later (`sched_setattr(2)`); older ones ignore it.
pub(crate) fn ask_for_short_slices() -> io::Result<()> {
    /// The shortest that there is.
    const SLICE_NANOS: u64 = 100_000;
    let done = |result| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: all-zero is valid for a struct of numbers.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: `attributes` is a valid place of the given size for the result.
    done(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) })?;
    attributes.sched_runtime = SLICE_NANOS;
    // SAFETY: the kernel has filled `attributes`, their size included, and only reads them.
    done(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) })
}

/// Where the threads of a process run.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The CPU of each core; empty if the cores are not pinned.
    pub(crate) cores: Vec<usize>,
    /// Where helpers and log threads run: on CPUs without a core if there are enough, else anywhere allowed. Enough is one for
    /// every two cores, and at least two: these threads do all flushes, compactions and reads from disk.
    pub(crate) helpers: CpuSet,
}

impl Plan {
    /// Gives each of `cores` cores a CPU of `allowed`, if there are enough and `pin` asks for it.
    pub(crate) fn new(allowed: &CpuSet, cores: usize, pin: bool) -> Plan {
        if !pin || cores > allowed.cpus().len() {
            return Plan { cores: Vec::new(), helpers: allowed.clone() };
        }
        let pinned = allowed.cpus()[..cores].to_vec();
        let spare = allowed.without(&pinned);
        let helpers = if spare.cpus().len() < cores.div_ceil(2).max(2) { allowed.clone() } else { spare };
        Plan { cores: pinned, helpers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_get_cpus_of_the_mask_and_helpers_the_rest() {
        let plan = Plan::new(&CpuSet(vec![2, 5, 7, 8]), 2, true);
        assert_eq!(plan.cores, [2, 5]);
        assert_eq!(plan.helpers, CpuSet(vec![7, 8]));
    }

    #[test]
    fn other_threads_are_not_confined_to_too_few_cpus() {
        for (cpus, cores) in [(2, 1), (32, 31), (32, 24)] {
            let allowed = CpuSet((0..cpus).collect());
            assert_eq!(Plan::new(&allowed, cores, true).helpers, allowed, "{cores} of {cpus}");
        }
    }

    #[test]
    fn without_spare_cpus_helpers_run_anywhere() {
        let plan = Plan::new(&CpuSet(vec![2, 5]), 2, true);
        assert_eq!(plan.cores, [2, 5]);
        assert_eq!(plan.helpers, CpuSet(vec![2, 5]));
    }

    #[test]
    fn more_cores_than_cpus_are_not_pinned() {
        let plan = Plan::new(&CpuSet(vec![2, 5]), 3, true);
        assert!(plan.cores.is_empty());
        assert!(Plan::new(&CpuSet(vec![2, 5]), 1, false).cores.is_empty());
    }

    #[test]
    fn threads_behind_the_cores_start_others_there() {
        // SAFETY: no memory is involved.
        let nice = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let own = nice();
        let theirs = behind_cores(|| std::thread::spawn(nice).join().expect("no panic"));
        assert_eq!((theirs, nice()), ((own + BEHIND).min(19), own));
    }

    #[test]
    fn a_pinned_thread_runs_on_its_cpu_alone() {
        let allowed = CpuSet::allowed();
        let cpu = *allowed.cpus().last().expect("a running thread has a CPU");
        let seen = std::thread::spawn(move || pin(cpu).map(|()| CpuSet::allowed())).join().expect("no panic");
        assert_eq!(seen.expect("allowed"), CpuSet(vec![cpu]));
        assert_eq!(CpuSet::allowed(), allowed);
    }
}

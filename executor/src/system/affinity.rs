//! CPU affinity and scheduling priority of threads.

use std::io;

use crate::system::topology;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CpuSet(Vec<usize>);

impl CpuSet {
    /// Returns the calling thread's affinity mask, which the kernel keeps within the cgroup's cpuset.
    pub(crate) fn allowed() -> CpuSet {
        // SAFETY: all-zero is a valid, empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        // SAFETY: `set` is valid for writes of the given size.
        let result = unsafe { libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set) };
        if result != 0 {
            // The machine has more CPUs than `cpu_set_t` holds (1024). Fall back to `core_affinity`.
            let cores = core_affinity::get_core_ids().unwrap_or_default();
            return CpuSet(cores.into_iter().map(|core| core.id).collect());
        }
        // SAFETY: each number is below the size of the set.
        CpuSet((0..libc::CPU_SETSIZE as usize).filter(|cpu| unsafe { libc::CPU_ISSET(*cpu, &set) }).collect())
    }

    /// Puts the CPUs that suit cores best first.
    pub(crate) fn by_preference(&self) -> CpuSet {
        CpuSet(topology::by_preference(topology::CPU_DIRECTORY.as_ref(), &self.0))
    }

    pub(crate) fn cpus(&self) -> &[usize] {
        &self.0
    }

    pub(crate) fn without(&self, others: &[usize]) -> CpuSet {
        CpuSet(self.0.iter().copied().filter(|cpu| !others.contains(cpu)).collect())
    }

    /// Converts the set to the kernel's representation.
    pub(crate) fn mask(&self) -> libc::cpu_set_t {
        // SAFETY: all-zero is a valid, empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        for cpu in self.0.iter().filter(|cpu| **cpu < libc::CPU_SETSIZE as usize) {
            // SAFETY: `cpu` is below the size of the set.
            unsafe { libc::CPU_SET(*cpu, &mut set) };
        }
        set
    }

    /// Sets the calling thread's affinity to this set.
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

/// Added to the nice value of a low-priority thread, which then gets about a third of a core thread's CPU weight.
const NICE_INCREMENT: libc::c_int = 5;

/// Runs `work` on a new thread with a lower priority than the cores. Threads that `work` spawns inherit that priority
/// and the CPU affinity. Blocks until `work` returns, so call it from the blocking pool.
///
/// At equal priority, compactions take half of a CPU that they share with a busy core. With reads at half load and
/// concurrent scans, that raises the reads' p99 latency from 6 ms to between 20 and 60 ms.
///
/// # Panics
/// Panics if `work` panics.
pub fn with_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let lowered = || {
        // SAFETY: the call takes no pointer. On Linux it affects only this thread.
        unsafe { libc::nice(NICE_INCREMENT) };
        work()
    };
    let result = std::thread::scope(|scope| scope.spawn(lowered).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Yields the calling pool thread's CPU to a core that is waiting for it. Long jobs should call this about every 100
/// µs; otherwise the kernel lets them run for milliseconds at a time and gives them half of the CPU. If the core on
/// that CPU is never idle, the job runs from one call to the next only once per time slice of the core.
///
/// Costs one system call.
pub fn yield_cpu() {
    std::thread::yield_now();
}

/// Blocks the calling thread in real time. It is for a library's own threads, never for a core.
pub fn sleep_thread(duration: std::time::Duration) {
    std::thread::sleep(duration);
}

/// Returns the kernel's name for the calling thread, which Rust need not have started.
pub fn thread_name() -> String {
    let mut name = [0_u8; 16];
    // SAFETY: the kernel writes at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    String::from_utf8_lossy(&name).trim_end_matches('\0').to_owned()
}

/// Requests a short time slice for the calling thread, so that on waking it can preempt a busy core. Its CPU share does
/// not change. Needs Linux 6.12 (`sched_setattr(2)`); older kernels ignore the request.
pub(crate) fn request_short_time_slice() -> io::Result<()> {
    /// The kernel's minimum.
    const SLICE_NANOS: u64 = 100_000;
    let check = |result| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: all-zero is valid for a struct of integers.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: `attributes` is valid for writes of the given size.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) })?;
    attributes.sched_runtime = SLICE_NANOS;
    // SAFETY: the kernel has initialized `attributes`, including its size field, and only reads it.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) })
}

/// The assignment of a process's threads to CPUs.
#[derive(Debug)]
pub(crate) struct CpuPlan {
    /// The CPU of each core; empty if the cores are not pinned.
    pub(crate) cores: Vec<usize>,
    /// The CPUs for pool and log threads, which do all flushes, compactions and disk reads. These are the spare CPUs,
    /// to which no core is pinned, if there are at least two of them and at least half as many as cores. Otherwise they
    /// are all allowed CPUs.
    pub(crate) pool: CpuSet,
}

impl CpuPlan {
    /// Assigns each core a CPU from `allowed`, if `pin` is set and there are enough CPUs.
    pub(crate) fn new(allowed: &CpuSet, cores: usize, pin: bool) -> CpuPlan {
        if !pin || cores > allowed.cpus().len() {
            return CpuPlan { cores: Vec::new(), pool: allowed.clone() };
        }
        let pinned = allowed.cpus()[..cores].to_vec();
        let spare = allowed.without(&pinned);
        let pool = if spare.cpus().len() < cores.div_ceil(2).max(2) { allowed.clone() } else { spare };
        CpuPlan { cores: pinned, pool }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_get_the_first_cpus_and_the_pool_the_rest() {
        let plan = CpuPlan::new(&CpuSet(vec![2, 5, 7, 8]), 2, true);
        assert_eq!(plan.cores, [2, 5]);
        assert_eq!(plan.pool, CpuSet(vec![7, 8]));
    }

    #[test]
    fn other_threads_are_not_confined_to_too_few_cpus() {
        for (cpus, cores) in [(2, 1), (32, 31), (32, 24)] {
            let allowed = CpuSet((0..cpus).collect());
            assert_eq!(CpuPlan::new(&allowed, cores, true).pool, allowed, "{cores} of {cpus}");
        }
    }

    #[test]
    fn pool_uses_all_cpus_if_none_is_spare() {
        let plan = CpuPlan::new(&CpuSet(vec![2, 5]), 2, true);
        assert_eq!(plan.cores, [2, 5]);
        assert_eq!(plan.pool, CpuSet(vec![2, 5]));
    }

    #[test]
    fn more_cores_than_cpus_are_not_pinned() {
        let plan = CpuPlan::new(&CpuSet(vec![2, 5]), 3, true);
        assert!(plan.cores.is_empty());
        assert!(CpuPlan::new(&CpuSet(vec![2, 5]), 1, false).cores.is_empty());
    }

    #[test]
    fn spawned_threads_inherit_low_priority() {
        // SAFETY: the call takes no pointer.
        let nice = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let own = nice();
        let inherited = with_low_priority(|| std::thread::spawn(nice).join().expect("no panic"));
        assert_eq!((inherited, nice()), ((own + NICE_INCREMENT).min(19), own));
    }

    #[test]
    fn pinning_affects_only_the_calling_thread() {
        let allowed = CpuSet::allowed();
        let cpu = *allowed.cpus().last().expect("a running thread has a CPU");
        let seen = std::thread::spawn(move || pin(cpu).map(|()| CpuSet::allowed())).join().expect("no panic");
        assert_eq!(seen.expect("allowed"), CpuSet(vec![cpu]));
        assert_eq!(CpuSet::allowed(), allowed);
    }
}

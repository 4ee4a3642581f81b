//! The CPU, memory and file limits of the process, and the number of cores that fit within them.

use anyhow::{Result, bail};

/// Maximum number of cores.
const CORES_MAX: usize = 1024;
/// Minimum memory budget per core, unless `--cores` sets the number of cores.
const CORE_BYTES: u64 = 192 << 20;
/// Memory that an idle core uses.
pub(super) const IDLE_CORE_BYTES: u64 = 8 << 20;

/// The resource limits of a process.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// Number of CPUs in the affinity mask.
    pub allowed_cpus: usize,
    /// Number of CPUs that the process can keep busy. A cgroup quota can make it less than `allowed_cpus`.
    pub usable_cpus: usize,
    /// The machine's memory, or the cgroup's limit.
    pub memory_bytes: u64,
    /// Maximum number of open files.
    pub open_files: u64,
}

impl Machine {
    /// Reads the limits of this process. Raises the soft limit of open files to the hard limit.
    pub fn detect() -> Machine {
        Machine {
            allowed_cpus: executor::allowed_cpus(),
            usable_cpus: executor::usable_cpus(),
            memory_bytes: executor::memory_bytes(),
            open_files: executor::raise_open_files_limit(),
        }
    }

    /// Returns the default memory budget: 75% of the memory, as in TiKV. The rest is left to the page cache.
    pub fn default_budget_bytes(&self) -> u64 {
        (self.memory_bytes / 4 * 3) >> 20 << 20
    }

    /// Returns whether `cores` cores may be pinned. The CPUs are shared with other processes under a quota, and
    /// probably also if the node uses less than half of them. Several such nodes would all pin to the same CPUs.
    pub fn has_exclusive_cpus(&self, cores: usize) -> bool {
        self.usable_cpus == self.allowed_cpus && cores >= self.allowed_cpus.div_ceil(2)
    }

    /// Returns the number of cores for the value of `--cores`, where 0 means automatic. One CPU in eight is then left for
    /// compactions and the kernel, unless the data directory already has a shard for it.
    pub(super) fn cores(&self, wanted: usize, budget_bytes: u64, stored_shards: usize) -> Result<usize> {
        if wanted == 0 {
            let cpus = stored_shards.clamp(self.usable_cpus - self.usable_cpus / 8, self.usable_cpus);
            return Ok(cpus.min((budget_bytes / CORE_BYTES) as usize).clamp(1, CORES_MAX));
        }
        let max = CORES_MAX.min((self.memory_bytes / IDLE_CORE_BYTES) as usize);
        if wanted > max {
            bail!(
                "--cores is {wanted}, but the maximum is {max}; this process has {} CPUs and {}MiB of memory",
                self.usable_cpus,
                self.memory_bytes >> 20
            );
        }
        Ok(wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_leaves_cpus_for_background_work() {
        for (cpus, stored_shards, cores) in [(1, 0, 1), (7, 0, 7), (8, 0, 7), (32, 4, 28), (32, 32, 32), (8, 32, 8)] {
            let machine = Machine { allowed_cpus: cpus, usable_cpus: cpus, memory_bytes: 1 << 40, open_files: 1024 };
            assert_eq!(machine.cores(0, 1 << 39, stored_shards).ok(), Some(cores));
        }
    }
}

//! What the process may use of its machine, and how many cores fit into that.

use anyhow::{Result, bail};

/// Most cores of a node. Each is a shard, and a data directory keeps its shards for ever.
const CORES_MAX: usize = 1024;
/// Memory budget that each core has at least, unless `--cores` asks for more of them.
const CORE_BYTES: u64 = 192 << 20;
/// Memory that a core takes when it is idle.
pub(super) const IDLE_CORE_BYTES: u64 = 8 << 20;

/// The limits of a process.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// CPUs of its affinity mask.
    pub allowed_cpus: usize,
    /// CPUs that it can keep busy: fewer than the allowed ones under a cgroup's quota.
    pub usable_cpus: usize,
    /// The machine's memory, or the cgroup's limit.
    pub memory_bytes: u64,
    /// Files that it may have open.
    pub open_files: u64,
}

impl Machine {
    /// The limits of this process. Raises its soft limit of open files to the hard one.
    pub fn detect() -> Machine {
        Machine {
            allowed_cpus: executor::allowed_cpus(),
            usable_cpus: executor::usable_cpus(),
            memory_bytes: executor::memory_bytes(),
            open_files: executor::open_files_max(),
        }
    }

    /// The budget without `memory-usage-limit`: three quarters of the memory, as in TiKV. The rest is for the page cache.
    pub fn default_budget_bytes(&self) -> u64 {
        (self.memory_bytes / 4 * 3) >> 20 << 20
    }

    /// Whether `cores` cores may be pinned. Under a quota the CPUs are shared with other processes. So they probably are if the node
    /// takes less than half of them, and all such nodes would choose the same ones.
    pub fn has_exclusive_cpus(&self, cores: usize) -> bool {
        self.usable_cpus == self.allowed_cpus && cores >= self.allowed_cpus.div_ceil(2)
    }

    /// The number of cores for `--cores wanted`.
    pub(super) fn cores(&self, wanted: usize, budget_bytes: u64) -> Result<usize> {
        if wanted == 0 {
            return Ok(self.usable_cpus.min((budget_bytes / CORE_BYTES) as usize).clamp(1, CORES_MAX));
        }
        let most = CORES_MAX.min((self.memory_bytes / IDLE_CORE_BYTES) as usize);
        if wanted > most {
            bail!(
                "--cores is {wanted}, but at most {most} can run here; this process has {} CPUs and {}MiB of memory",
                self.usable_cpus,
                self.memory_bytes >> 20
            );
        }
        Ok(wanted)
    }
}

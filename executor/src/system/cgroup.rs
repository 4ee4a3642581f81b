//! CPU and memory limits of the process's control groups, v1 and v2.
//!
//! A limit may be set on the process's group or on any ancestor, such as a systemd slice or a Kubernetes pod. The
//! lowest applies.

use std::path::{Path, PathBuf};

/// The control groups of a process.
pub(crate) struct Cgroups {
    /// The text of `/proc/self/cgroup`.
    memberships: String,
    /// The text of `/proc/self/mountinfo`.
    mounts: String,
}

impl Cgroups {
    /// Reads the cgroups of this process. Without `/proc`, no limits are found.
    pub(crate) fn current() -> Cgroups {
        let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        Cgroups { memberships: read("/proc/self/cgroup"), mounts: read("/proc/self/mountinfo") }
    }

    /// Returns the memory limit in bytes. `memory.high` counts, because the kernel throttles a process above it.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        let files = ["memory.max", "memory.high", "memory.limit_in_bytes"];
        let directories = self.directories("memory");
        directories.iter().flat_map(|dir| files.iter().filter_map(|file| read_number(dir, file, 0))).min()
    }

    /// Returns the CPU quota in whole CPUs, at least 1. Rounds down, because exceeding the quota throttles all threads.
    pub(crate) fn cpus(&self) -> Option<usize> {
        let quota = |dir: &PathBuf| {
            let v2 = read_number(dir, "cpu.max", 0).zip(read_number(dir, "cpu.max", 1));
            let v1 = || read_number(dir, "cpu.cfs_quota_us", 0).zip(read_number(dir, "cpu.cfs_period_us", 0));
            let (quota, period) = v2.or_else(v1)?;
            usize::try_from(quota.checked_div(period)?.max(1)).ok()
        };
        self.directories("cpu").iter().filter_map(quota).min()
    }

    /// Returns the directories of the process's group and its visible ancestors, in each hierarchy that may have
    /// `controller`.
    fn directories(&self, controller: &str) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for line in self.mounts.lines() {
            let Some((mount, filesystem)) = line.split_once(" - ") else { continue };
            let (mount, filesystem): (Vec<_>, Vec<_>) = (mount.split(' ').collect(), filesystem.split(' ').collect());
            let [_, _, _, root, point, ..] = mount[..] else { continue };
            let group = match filesystem[..] {
                ["cgroup2", ..] => self.group(""),
                ["cgroup", _, options] if list_contains(options, controller) => self.group(controller),
                _ => None,
            };
            let Some(group) = group else { continue };
            let point = PathBuf::from(unescape(point));
            // In a container the mount's root is the container's group, not the root of the hierarchy.
            let below = Path::new(group).strip_prefix(unescape(root)).unwrap_or(Path::new(""));
            directories.extend(below.ancestors().map(|ancestor| point.join(ancestor)));
        }
        directories
    }

    /// Returns the path of the process's group in the hierarchy of `controller`. The empty name selects v2.
    fn group(&self, controller: &str) -> Option<&str> {
        self.memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            list_contains(controllers, controller).then_some(path)
        })
    }
}

fn list_contains(list: &str, name: &str) -> bool {
    list.split(',').any(|item| item == name)
}

/// Decodes the octal escapes of spaces and backslashes in `mountinfo`. systemd unit names often contain backslashes.
fn unescape(path: &str) -> String {
    path.replace("\\040", " ").replace("\\134", "\\")
}

/// Parses the word at `index` of a file. Returns `None` for `max` and `-1`, which mean "no limit".
fn read_number(dir: &Path, file: &str, index: usize) -> Option<u64> {
    std::fs::read_to_string(dir.join(file)).ok()?.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the CPU and memory limits. `files` are created in a temporary directory, which replaces `@` in `mounts`.
    fn limits(memberships: &str, mounts: &str, files: &[(&str, &str)]) -> (Option<usize>, Option<u64>) {
        let dir = tempfile::tempdir().expect("a directory");
        for (path, text) in files {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, text).expect("written");
        }
        let mounts = mounts.replace('@', &dir.path().display().to_string());
        let cgroups = Cgroups { memberships: memberships.into(), mounts };
        (cgroups.cpus(), cgroups.memory_bytes())
    }

    const V2: &str = "30 1 0:26 / @ rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn the_lowest_limit_of_a_unit_and_its_slice_counts() {
        let files = [
            ("db.slice/cpu.max", "250000 100000\n"),
            ("db.slice/memory.max", "9000\n"),
            ("db.slice/basalt.service/cpu.max", "max 100000\n"),
            ("db.slice/basalt.service/memory.max", "max\n"),
            ("db.slice/basalt.service/memory.high", "7000\n"),
            ("db.slice/other.service/memory.max", "1\n"),
        ];
        assert_eq!(limits("0::/db.slice/basalt.service\n", V2, &files), (Some(2), Some(7000)));
    }

    #[test]
    fn fractional_quota_is_one_cpu_and_max_is_unlimited() {
        assert_eq!(limits("0::/\n", V2, &[("cpu.max", "50000 100000"), ("memory.max", "max")]), (Some(1), None));
        assert_eq!(limits("", "", &[]), (None, None));
    }

    #[test]
    fn v1_limits_are_found_below_the_root_of_a_containers_mount() {
        let mounts = "31 1 0:27 /pod\\134x2d1 @/cpu ro - cgroup cgroup rw,cpu,cpuacct\n\
                      32 1 0:28 /pod\\134x2d1 @/memory ro - cgroup cgroup rw,memory\n";
        let memberships = "5:cpuset:/elsewhere\n4:memory:/pod\\x2d1/node\n3:cpu,cpuacct:/pod\\x2d1/node\n";
        let files = [
            ("cpu/cpu.cfs_quota_us", "400000"),
            ("cpu/cpu.cfs_period_us", "100000"),
            ("cpu/node/cpu.cfs_quota_us", "-1"),
            ("cpu/node/cpu.cfs_period_us", "100000"),
            ("memory/memory.limit_in_bytes", "9223372036854771712"),
            ("memory/node/memory.limit_in_bytes", "5000"),
        ];
        assert_eq!(limits(memberships, mounts, &files), (Some(4), Some(5000)));
    }
}

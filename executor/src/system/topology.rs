//! The order in which cores take the machine's CPUs.

use std::collections::BTreeMap;
use std::path::Path;

/// Where the kernel describes the CPUs.
pub(crate) const CPU_DIRECTORY: &str = "/sys/devices/system/cpu";

/// Returns the NUMA node of `cpu`, and the list of hardware threads that share its physical core.
fn locate(directory: &Path, cpu: usize) -> Option<(u32, String)> {
    let directory = directory.join(format!("cpu{cpu}"));
    let node_of = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok();
    let node = directory.read_dir().ok()?.flatten().find_map(node_of).unwrap_or(0);
    Some((node, std::fs::read_to_string(directory.join("topology/thread_siblings_list")).ok()?))
}

/// Orders `cpus` so that no two share a physical core while one is unused, and so that any prefix spans few NUMA nodes:
/// most requests cross cores, which costs more between nodes.
pub(crate) fn by_preference(directory: &Path, cpus: &[usize]) -> Vec<usize> {
    let mut threads = BTreeMap::<String, u32>::new();
    let rank = |cpu: &usize| {
        let Some((node, siblings)) = locate(directory, *cpu) else { return (0, 0, *cpu) };
        (*threads.entry(siblings).and_modify(|earlier| *earlier += 1).or_default(), node, *cpu)
    };
    let mut ranked: Vec<_> = cpus.iter().map(rank).collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, cpu)| cpu).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_cores_come_first_node_by_node() {
        let root = tempfile::tempdir().expect("a directory");
        assert_eq!(by_preference(root.path(), &[1, 2, 5]), [1, 2, 5], "without a description");
        // Neighbouring CPUs share a physical core, and the cores alternate between two sockets.
        for cpu in 0..8 {
            let directory = root.path().join(format!("cpu{cpu}"));
            for name in ["topology".to_owned(), format!("node{}", cpu / 2 % 2)] {
                std::fs::create_dir_all(directory.join(name)).expect("created");
            }
            let siblings = format!("{}-{}\n", cpu & !1, cpu | 1);
            std::fs::write(directory.join("topology/thread_siblings_list"), siblings).expect("written");
        }
        assert_eq!(by_preference(root.path(), &[0, 1, 2, 3, 4, 5, 6, 7]), [0, 4, 2, 6, 1, 5, 3, 7]);
        assert_eq!(by_preference(root.path(), &[1, 2, 3, 7]), [1, 2, 7, 3]);
    }
}

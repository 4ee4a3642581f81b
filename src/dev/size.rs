//! Which nodes and PD members a local cluster starts.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use basalt::cli::DevArgs;

const NODES_MAX: usize = 1000;

pub(super) struct Size {
    /// The numbers of the nodes.
    pub(super) nodes: Vec<usize>,
    pub(super) pds: u16,
    pub(super) stored_nodes: usize,
    /// The IDs of the stores that have a directory.
    pub(super) stored_stores: BTreeSet<u64>,
}

impl Size {
    /// Follows the flags, or else the data directory. Warns if the flags leave a part of the cluster out.
    pub(super) fn of(args: &DevArgs) -> Result<Size> {
        ensure!(args.nodes.is_none_or(|nodes| nodes <= NODES_MAX), "--nodes can be at most {NODES_MAX}");
        // One member's directory may have been lost, but a copy such as `pd-99` must not count.
        let exists = |index: u16| args.data_dir.join(member_name(index.into())).is_dir();
        let pds = (0..u16::MAX - 1).find(|count| !exists(*count) && !exists(count + 1)).unwrap_or(0);
        let (stored, stored_stores) = stored_nodes(&args.data_dir);
        let nodes = match args.nodes {
            None if !stored.is_empty() => stored.clone(),
            count => (1..=count.unwrap_or(1)).collect(),
        };
        let size = Size { nodes, pds: args.pds.unwrap_or(pds.max(1)), stored_nodes: stored.len(), stored_stores };
        let started = stored.iter().filter(|number| size.nodes.contains(number)).count();
        for (flag, started, stored) in [("--nodes", started, stored.len()), ("--pds", size.pds.into(), pds.into())] {
            if started < stored {
                tracing::warn!("{flag} starts {started} of {stored}, so a quorum may be missing; omit it to start all");
            }
        }
        Ok(size)
    }
}

/// Returns the numbers of the nodes' directories, in order, and their store IDs. Leaves out a copy, which has the ID of an
/// earlier one.
fn stored_nodes(data_dir: &Path) -> (Vec<usize>, BTreeSet<u64>) {
    let names = data_dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
    let numbers: BTreeSet<usize> =
        names.filter_map(|name| name.to_str()?.strip_prefix("node-")?.parse().ok()).collect();
    let store_id = |dir: &Path| {
        serde_json::from_slice::<serde_json::Value>(&std::fs::read(dir.join("node.json")).ok()?).ok()?["store_id"]
            .as_u64()
    };
    let mut stores = BTreeSet::new();
    let is_original = |number: &usize| {
        let dir = data_dir.join(node_name(*number));
        dir.is_dir() && store_id(&dir).is_none_or(|id| stores.insert(id))
    };
    (numbers.into_iter().filter(is_original).collect(), stores)
}

pub(super) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

pub(super) fn member_name(index: usize) -> String {
    if index == 0 { "pd".to_owned() } else { format!("pd-{}", index + 1) }
}

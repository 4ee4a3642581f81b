//! How many nodes and PD members a local cluster starts.

use basalt::cli::DevArgs;

#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) pds: u16,
    pub(super) stored_nodes: usize,
}

impl Size {
    /// Follows the flags, or else the data directory. Warns if the flags leave a part of the cluster out.
    pub(super) fn of(args: &DevArgs) -> Size {
        // One directory may have been lost, but a copy such as `node-99` must not count.
        let count = |name: fn(usize) -> String| {
            let exists = |number: u16| args.data_dir.join(name(number.into())).is_dir();
            (0..u16::MAX - 2).find(|count| !exists(count + 1) && !exists(count + 2)).unwrap_or(0)
        };
        let (nodes, pds) = (count(node_name), count(|number| member_name(number - 1)));
        let size = Size {
            nodes: args.nodes.unwrap_or(nodes.max(1).into()),
            pds: args.pds.unwrap_or(pds.max(1)),
            stored_nodes: nodes.into(),
        };
        for (flag, started, stored) in [("--nodes", size.nodes, nodes), ("--pds", size.pds.into(), pds)] {
            if started < usize::from(stored) {
                tracing::warn!("{flag} starts {started} of {stored}, so a quorum may be missing; omit it to start all");
            }
        }
        size
    }
}

pub(super) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

pub(super) fn member_name(index: usize) -> String {
    if index == 0 { "pd".to_owned() } else { format!("pd-{}", index + 1) }
}

//! The list-append checker of Elle (Kingsbury and Alvaro, VLDB 2020), which finds cycles in the dependency graph of
//! transactions. Each element is appended once, so a list reveals its own version order.
//!
//! Transaction B depends on A if B overwrote A's version (a ww edge from A to B), read A's version (wr), or overwrote a
//! version that A read (rw, an anti-dependency).
//!
//! Snapshot isolation allows only cycles with two consecutive rw edges (Cerone and Gotsman, 2018). Such a cycle is
//! write skew, which the checker reports without failing.

use std::collections::{BTreeMap, BTreeSet};

/// The reads and appends of one transaction.
#[derive(Clone, Debug, Default)]
pub struct Appender {
    /// A description for error messages.
    pub name: String,
    /// Whether the transaction committed.
    pub is_committed: bool,
    /// The elements that the transaction read, by list number. Excludes its own appends.
    pub reads: BTreeMap<usize, Vec<u64>>,
    /// The elements that the transaction appended, in order, by list number.
    pub appends: BTreeMap<usize, Vec<u64>>,
}

/// A dependency from one transaction to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    /// ww: the target overwrote the source's version.
    WriteWrite,
    /// wr: the target read the source's version.
    WriteRead,
    /// rw (anti-dependency): the target overwrote the version that the source read.
    ReadWrite,
}

/// The outgoing edges of each transaction, as (target, kind). Transactions are indexes into the history.
type Graph = BTreeMap<usize, BTreeSet<(usize, Edge)>>;

/// Checks a history. Returns whether it contains write skew.
///
/// # Errors
/// The anomaly's name from Adya's thesis, and the transactions involved. G0 is a cycle of ww edges, and G1c of ww and
/// wr edges. G1a is a read of an aborted write, and G1b of an intermediate one. Any other forbidden cycle is reported
/// as G-single.
pub fn check(txns: &[Appender]) -> Result<bool, String> {
    let orders = version_orders(txns)?;
    let graph = graph(txns, &orders)?;
    let show = |cycle: &[usize]| cycle.iter().map(|at| txns[*at].name.clone()).collect::<Vec<_>>().join("; ");
    for (name, edges) in [("G0", &[Edge::WriteWrite][..]), ("G1c", &[Edge::WriteWrite, Edge::WriteRead])] {
        let subgraph = graph.iter().map(|(from, to)| {
            let to = to.iter().filter(|(_, edge)| edges.contains(edge)).map(|(to, _)| *to).collect();
            (*from, to)
        });
        if let Some(cycle) = find_cycle(&subgraph.collect()) {
            return Err(format!("{name}: {}", show(&cycle)));
        }
    }
    if let Some(cycle) = find_cycle(&composed(&graph)) {
        return Err(format!("G-single: {}", format_cycle(txns, &graph, &cycle)));
    }
    let all = graph.iter().map(|(from, to)| (*from, to.iter().map(|(to, _)| *to).collect()));
    Ok(find_cycle(&all.collect()).is_some())
}

/// Returns the version order of each list. Every read of a list must be a prefix of the longest one.
fn version_orders(txns: &[Appender]) -> Result<BTreeMap<usize, Vec<u64>>, String> {
    let mut orders: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for txn in txns.iter().filter(|txn| txn.is_committed) {
        for (list, seen) in &txn.reads {
            let appended = txn.appends.get(list).into_iter().flatten();
            let longest = orders.entry(*list).or_default();
            let all: Vec<u64> = seen.iter().chain(appended).copied().collect();
            if all.len() > longest.len() {
                *longest = all;
            }
        }
    }
    for txn in txns {
        for (list, seen) in &txn.reads {
            let appended = txn.appends.get(list).filter(|_| txn.is_committed).into_iter().flatten();
            let all: Vec<u64> = seen.iter().chain(appended).copied().collect();
            // An aborted transaction may be the list's only reader, so the entry may not exist yet.
            let order = orders.entry(*list).or_default();
            if !order.starts_with(&all) {
                return Err(format!("list {list} is {all:?} for {}, and {order:?} for others", txn.name));
            }
        }
    }
    Ok(orders)
}

fn graph(txns: &[Appender], orders: &BTreeMap<usize, Vec<u64>>) -> Result<Graph, String> {
    let mut writers: BTreeMap<(usize, u64), usize> = BTreeMap::new();
    for (at, txn) in txns.iter().enumerate() {
        for (list, elements) in &txn.appends {
            writers.extend(elements.iter().map(|element| ((*list, *element), at)));
        }
    }
    let mut graph = Graph::new();
    let mut add = |from: usize, to: usize, edge: Edge| {
        if from != to {
            graph.entry(from).or_default().insert((to, edge));
        }
    };
    for (list, order) in orders {
        for element in order {
            let writer = writers.get(&(*list, *element));
            match writer.map(|writer| &txns[*writer]) {
                None => return Err(format!("list {list} has {element}, which was never appended")),
                Some(writer) if !writer.is_committed => {
                    return Err(format!("G1a: list {list} has {element} of {}, which was aborted", writer.name));
                }
                Some(_) => {}
            }
        }
        for pair in order.windows(2) {
            add(writers[&(*list, pair[0])], writers[&(*list, pair[1])], Edge::WriteWrite);
        }
    }
    for (at, txn) in txns.iter().enumerate().filter(|(_, txn)| txn.is_committed) {
        for (list, seen) in &txn.reads {
            let order = &orders[list];
            if let Some(last) = seen.last() {
                let writer = writers[&(*list, *last)];
                if writer != at && txns[writer].appends[list].last() != Some(last) {
                    return Err(format!(
                        "G1b: {} read {last} of list {list}, an intermediate state of {}",
                        txn.name, txns[writer].name
                    ));
                }
                add(writer, at, Edge::WriteRead);
            }
            if let Some(next) = order.get(seen.len()) {
                add(at, writers[&(*list, *next)], Edge::ReadWrite);
            }
        }
    }
    Ok(graph)
}

/// Formats a cycle of the `composed` graph, with the original edges that make up each of its steps.
fn format_cycle(txns: &[Appender], graph: &Graph, cycle: &[usize]) -> String {
    let empty = BTreeSet::new();
    let mut out = String::new();
    for (at, from) in cycle.iter().enumerate() {
        let to = cycle[(at + 1) % cycle.len()];
        let edges = graph.get(from).unwrap_or(&empty);
        let direct = edges.iter().find(|(next, edge)| *next == to && *edge != Edge::ReadWrite);
        // Whether `via` has an rw edge to `to`: it read a list without seeing the element that `to` appended next.
        let has_missed = |via: &&(usize, Edge)| graph.get(&via.0).unwrap_or(&empty).contains(&(to, Edge::ReadWrite));
        let label = match (direct, edges.iter().filter(|(_, edge)| *edge != Edge::ReadWrite).find(has_missed)) {
            (Some((_, edge)), _) => format!("{edge:?}"),
            (None, Some((via, edge))) => format!("{edge:?}, {}, ReadWrite", txns[*via].name),
            (None, None) => String::new(),
        };
        out += &format!("{} -[{label}]-> ", txns[*from].name);
    }
    out
}

/// Returns the graph in which each step is a ww or wr edge, optionally followed by one rw edge. No path in it has two
/// consecutive rw edges, so each of its cycles violates snapshot isolation.
fn composed(graph: &Graph) -> BTreeMap<usize, Vec<usize>> {
    let empty = BTreeSet::new();
    let mut out = BTreeMap::new();
    for (from, edges) in graph {
        let mut to = Vec::new();
        for (via, _) in edges.iter().filter(|(_, edge)| *edge != Edge::ReadWrite) {
            to.push(*via);
            // The rw edges of `via`, which lead to transactions whose appends `via` did not see.
            let missed = graph.get(via).unwrap_or(&empty).iter().filter(|(_, edge)| *edge == Edge::ReadWrite);
            to.extend(missed.map(|(to, _)| *to));
        }
        out.insert(*from, to);
    }
    out
}

/// Returns the nodes of one cycle, if any, found by depth-first search.
fn find_cycle(graph: &BTreeMap<usize, Vec<usize>>) -> Option<Vec<usize>> {
    let mut done: BTreeSet<usize> = BTreeSet::new();
    for start in graph.keys() {
        // Each entry is a node and the index of its next edge to follow.
        let mut path: Vec<(usize, usize)> = vec![(*start, 0)];
        let mut on_path: BTreeSet<usize> = [*start].into();
        while let Some((at, next)) = path.last_mut() {
            let to = graph.get(at).and_then(|to| to.get(*next)).copied();
            *next += 1;
            match to {
                None => {
                    on_path.remove(at);
                    done.insert(*at);
                    path.pop();
                }
                Some(to) if on_path.contains(&to) => {
                    let from = path.iter().position(|(at, _)| *at == to).unwrap_or(0);
                    return Some(path[from..].iter().map(|(at, _)| *at).collect());
                }
                Some(to) if !done.contains(&to) => {
                    on_path.insert(to);
                    path.push((to, 0));
                }
                Some(_) => {}
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(name: &str, reads: &[(usize, &[u64])], appends: &[(usize, &[u64])]) -> Appender {
        let lists = |all: &[(usize, &[u64])]| all.iter().map(|(list, all)| (*list, all.to_vec())).collect();
        Appender { name: name.into(), is_committed: true, reads: lists(reads), appends: lists(appends) }
    }

    fn error(txns: &[Appender]) -> String {
        check(txns).expect_err("an anomaly")
    }

    #[test]
    fn serial_history_has_no_anomaly() {
        let txns = [
            txn("a", &[(0, &[])], &[(0, &[1, 2])]),
            txn("b", &[(0, &[1, 2]), (1, &[])], &[(1, &[3])]),
            txn("c", &[(0, &[1, 2]), (1, &[3])], &[]),
        ];
        assert_eq!(check(&txns), Ok(false));
    }

    #[test]
    fn write_skew_is_allowed_and_found() {
        let txns = [
            txn("a", &[(0, &[]), (1, &[])], &[(0, &[1])]),
            txn("b", &[(0, &[]), (1, &[])], &[(1, &[2])]),
            txn("c", &[(0, &[1]), (1, &[2])], &[]),
        ];
        assert_eq!(check(&txns), Ok(true));
    }

    #[test]
    fn writes_in_two_orders_are_g0() {
        let txns = [
            txn("a", &[], &[(0, &[1]), (1, &[2])]),
            txn("b", &[], &[(0, &[3]), (1, &[4])]),
            txn("c", &[(0, &[1, 3]), (1, &[4, 2])], &[]),
        ];
        assert!(error(&txns).starts_with("G0"));
    }

    #[test]
    fn aborted_read_is_g1a() {
        let mut txns = [txn("a", &[], &[(0, &[1])]), txn("b", &[(0, &[1])], &[])];
        txns[0].is_committed = false;
        assert!(error(&txns).starts_with("G1a"));
    }

    #[test]
    fn intermediate_read_is_g1b() {
        let txns =
            [txn("a", &[(0, &[])], &[(0, &[1, 2])]), txn("b", &[(0, &[1])], &[]), txn("c", &[(0, &[1, 2])], &[])];
        assert!(error(&txns).starts_with("G1b"));
    }

    #[test]
    fn circular_information_flow_is_g1c() {
        let txns = [txn("a", &[(1, &[2])], &[(0, &[1])]), txn("b", &[(0, &[1])], &[(1, &[2])])];
        assert!(error(&txns).starts_with("G1c"));
    }

    #[test]
    fn read_skew_is_g_single() {
        let txns = [
            txn("a", &[], &[(0, &[1]), (1, &[2])]),
            txn("b", &[(0, &[1]), (1, &[])], &[]),
            txn("c", &[(0, &[1]), (1, &[2])], &[]),
        ];
        assert!(error(&txns).starts_with("G-single"));
    }

    #[test]
    fn a_long_fork_is_found() {
        let txns = [
            txn("a", &[], &[(0, &[1])]),
            txn("b", &[], &[(1, &[2])]),
            txn("c", &[(0, &[1]), (1, &[])], &[]),
            txn("d", &[(0, &[]), (1, &[2])], &[]),
            txn("e", &[(0, &[1]), (1, &[2])], &[]),
        ];
        assert!(error(&txns).starts_with("G-single"));
    }

    #[test]
    fn incompatible_orders_and_unknown_elements_are_found() {
        let lost = [txn("a", &[(0, &[])], &[(0, &[1])]), txn("b", &[(0, &[])], &[(0, &[2])])];
        assert!(error(&lost).contains("for others"), "one append is lost");
        let two = [
            txn("a", &[], &[(0, &[1])]),
            txn("b", &[], &[(0, &[2])]),
            txn("c", &[(0, &[1])], &[]),
            txn("d", &[(0, &[2])], &[]),
        ];
        assert!(error(&two).contains("for others"), "two orders");
        assert!(error(&[txn("a", &[(0, &[7])], &[])]).contains("never appended"));
    }
}

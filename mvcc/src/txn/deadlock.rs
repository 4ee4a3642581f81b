//! The wait-for graph for deadlock detection.
//!
//! ```text
//!  A ──k1──▶ B ──k2──▶ C          if C waits for A on k3, the three transactions deadlock
//! ```
//!
//! An edge expires after a TTL, in case its waiter is lost and never removes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::Instant;
use bytes::Bytes;

use super::TimeStamp;

/// The maximum number of edges. Above it the oldest transaction's edges are dropped, and its deadlocks end by timeout.
const WAITS_MAX: usize = 100_000;

/// An edge of the graph: one transaction waits for another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The waiting transaction.
    pub txn: TimeStamp,
    /// The transaction that holds the lock.
    pub holder: TimeStamp,
    /// The user key.
    pub key: Bytes,
    /// The waiter's resource group tag, which is reported to clients.
    pub tag: Bytes,
}

/// Returns the hash that identifies a user key in deadlock messages. Clients expect FarmHash's Fingerprint64.
pub fn key_hash(key: &[u8]) -> u64 {
    farmhash::fingerprint64(key)
}

/// The edges of one transaction: the start time and tag, by holder and key.
type Edges = BTreeMap<(TimeStamp, Bytes), (Instant, Bytes)>;

/// A wait-for graph.
#[derive(Debug)]
pub struct WaitGraph {
    waits: BTreeMap<TimeStamp, Edges>,
    count: usize,
    ttl: Duration,
}

impl WaitGraph {
    /// Creates an empty graph. `ttl` is the longest time that a transaction waits.
    pub fn new(ttl: Duration) -> WaitGraph {
        WaitGraph { waits: BTreeMap::new(), count: 0, ttl }
    }

    /// Changes the longest time that a transaction waits.
    pub fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    /// Adds an edge, unless it would close a cycle. In that case returns the edges from the holder back to the waiter.
    ///
    /// Cost: visits each edge that is reachable from the holder once.
    pub fn wait(&mut self, now: Instant, wait: Wait) -> Option<Vec<Wait>> {
        if let Some(cycle) = self.path(now, wait.holder, wait.txn) {
            return Some(cycle);
        }
        if self.count >= WAITS_MAX {
            self.remove_expired(now);
        }
        if self.count >= WAITS_MAX
            && let Some(oldest) = self.waits.keys().next().copied()
        {
            self.clean_up(oldest);
        }
        let edges = self.waits.entry(wait.txn).or_default();
        if edges.insert((wait.holder, wait.key), (now, wait.tag)).is_none() {
            self.count += 1;
        }
        None
    }

    /// Removes an edge.
    pub fn clean_up_wait_for(&mut self, txn: TimeStamp, holder: TimeStamp, key: &Bytes) {
        let Some(edges) = self.waits.get_mut(&txn) else { return };
        if edges.remove(&(holder, key.clone())).is_some() {
            self.count -= 1;
        }
        if edges.is_empty() {
            self.waits.remove(&txn);
        }
    }

    /// Removes all edges that start at `txn`.
    pub fn clean_up(&mut self, txn: TimeStamp) {
        self.count -= self.waits.remove(&txn).map_or(0, |edges| edges.len());
    }

    /// Returns the number of edges.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether the graph has no edges.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the shortest path from `from` to `to`.
    fn path(&self, now: Instant, from: TimeStamp, to: TimeStamp) -> Option<Vec<Wait>> {
        let mut incoming: BTreeMap<TimeStamp, Wait> = BTreeMap::new();
        let mut seen = BTreeSet::from([from]);
        let mut queue = VecDeque::from([from]);
        while let Some(txn) = queue.pop_front() {
            if txn == to {
                return Some(Self::trace_back(&mut incoming, from, to));
            }
            for ((holder, key), (since, tag)) in self.waits.get(&txn).into_iter().flatten() {
                if now.since(*since) <= self.ttl && seen.insert(*holder) {
                    incoming.insert(*holder, Wait { txn, holder: *holder, key: key.clone(), tag: tag.clone() });
                    queue.push_back(*holder);
                }
            }
        }
        None
    }

    fn trace_back(incoming: &mut BTreeMap<TimeStamp, Wait>, from: TimeStamp, to: TimeStamp) -> Vec<Wait> {
        let mut path = Vec::new();
        let mut current = to;
        while current != from
            && let Some(wait) = incoming.remove(&current)
        {
            current = wait.txn;
            path.push(wait);
        }
        path.reverse();
        path
    }

    fn remove_expired(&mut self, now: Instant) {
        let ttl = self.ttl;
        for edges in self.waits.values_mut() {
            let before = edges.len();
            edges.retain(|_, (since, _)| now.since(*since) <= ttl);
            self.count -= before - edges.len();
        }
        self.waits.retain(|_, edges| !edges.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(txn: u64, holder: u64, key: &'static str) -> Wait {
        Wait { txn: TimeStamp(txn), holder: TimeStamp(holder), key: key.into(), tag: Bytes::new() }
    }

    fn graph() -> WaitGraph {
        WaitGraph::new(Duration::from_secs(1))
    }

    #[test]
    fn mutual_wait_is_a_deadlock() {
        let mut graph = graph();
        assert_eq!(graph.wait(Instant(0), wait(1, 2, "k2")), None);
        assert_eq!(graph.wait(Instant(0), wait(2, 1, "k1")), Some(vec![wait(1, 2, "k2")]));
        // The second edge was not added.
        assert_eq!(graph.len(), 1);
    }

    #[test]
    fn key_hash_is_farmhash() {
        // FarmHash returns its constant k2 for empty input.
        assert_eq!(key_hash(b""), 0x9ae1_6a3b_2f90_404f);
        assert_ne!(key_hash(b"a"), key_hash(b"b"));
    }

    #[test]
    fn long_cycle_is_reported_in_order() {
        let mut graph = graph();
        for txn in 1..10 {
            assert_eq!(graph.wait(Instant(0), wait(txn, txn + 1, "k")), None);
        }
        let cycle = graph.wait(Instant(0), wait(10, 1, "k")).expect("a cycle");
        assert_eq!(cycle, (1..10).map(|txn| wait(txn, txn + 1, "k")).collect::<Vec<_>>());
    }

    #[test]
    fn removed_edge_closes_no_cycle() {
        let mut graph = graph();
        graph.wait(Instant(0), wait(1, 2, "a"));
        graph.wait(Instant(0), wait(1, 2, "b"));
        graph.clean_up_wait_for(TimeStamp(1), TimeStamp(2), &"a".into());
        assert!(graph.wait(Instant(0), wait(2, 1, "c")).is_some(), "the edge for key b remains");
        graph.clean_up_wait_for(TimeStamp(1), TimeStamp(2), &"b".into());
        assert_eq!(graph.wait(Instant(0), wait(2, 1, "c")), None);
        graph.clean_up(TimeStamp(2));
        assert!(graph.is_empty());
    }

    #[test]
    fn edge_expires_after_ttl() {
        let mut graph = graph();
        graph.wait(Instant(0), wait(1, 2, "a"));
        assert!(graph.wait(Instant(1_000_000_000), wait(2, 1, "b")).is_some());
        assert_eq!(graph.wait(Instant(1_000_000_001), wait(2, 1, "b")), None);
    }

    #[test]
    fn self_wait_is_a_deadlock() {
        assert_eq!(graph().wait(Instant(0), wait(1, 1, "a")), Some(Vec::new()));
    }
}

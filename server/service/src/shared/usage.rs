//! What requests have used, and the labels under which that is counted.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;

/// The work of some requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The time on a core, and the CPU time in the blocking pool.
    pub cpu_nanos: u64,
    /// The requests that were answered.
    pub requests: u64,
    /// The keys that reads have found.
    pub read_keys: u64,
    /// The size of what reads have found.
    pub read_bytes: u64,
    /// The keys of the proposed writes.
    pub write_keys: u64,
    /// The size of the proposed writes.
    pub write_bytes: u64,
    /// The size of the encoded requests.
    pub request_bytes: u64,
    /// The size of the encoded responses.
    pub response_bytes: u64,
}

impl Usage {
    #[inline]
    pub(crate) fn add(&mut self, other: &Usage) {
        self.cpu_nanos += other.cpu_nanos;
        self.requests += other.requests;
        self.read_keys += other.read_keys;
        self.read_bytes += other.read_bytes;
        self.write_keys += other.write_keys;
        self.write_bytes += other.write_bytes;
        self.request_bytes += other.request_bytes;
        self.response_bytes += other.response_bytes;
    }

    /// Returns the share of `part` among `total` requests. The shares of adjacent parts add up exactly.
    pub(crate) fn share(&self, part: std::ops::Range<u64>, total: u64) -> Usage {
        let share = |sum: u64| sum * part.end / total - sum * part.start / total;
        Usage {
            cpu_nanos: share(self.cpu_nanos),
            requests: share(self.requests),
            read_keys: share(self.read_keys),
            read_bytes: share(self.read_bytes),
            write_keys: share(self.write_keys),
            write_bytes: share(self.write_bytes),
            request_bytes: share(self.request_bytes),
            response_bytes: share(self.response_bytes),
        }
    }
}

/// What tells the senders of requests apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Label {
    /// The keyspace of the request's first key, under API V2.
    pub keyspace: Option<u32>,
    /// The number that [`Metering::user_id`](super::Metering::user_id) has assigned.
    pub(crate) user: u32,
    /// The client's address. `None` for the node's own requests.
    pub host: Option<IpAddr>,
    /// The client's port, or 0 if the request has a tag.
    pub port: u16,
    /// The command's name, or empty if the request has a tag.
    pub command: &'static str,
    /// `resource_group_tag`.
    pub tag: Bytes,
    /// `request_source`.
    pub source: Bytes,
    /// The name of the resource group.
    pub group: Bytes,
}

/// The usage by `K`, and that of the keys which were too light to be kept.
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub(crate) struct Ranking<K> {
    pub(crate) entries: BTreeMap<K, Usage>,
    pub(crate) rest: Usage,
}

impl<K: Ord + Clone> Ranking<K> {
    pub(crate) fn add(&mut self, key: K, usage: &Usage) {
        self.entries.entry(key).or_default().add(usage);
    }

    pub(crate) fn merge(&mut self, other: &Ranking<K>) {
        other.entries.iter().for_each(|(key, usage)| self.add(key.clone(), usage));
        self.rest.add(&other.rest);
    }

    /// Keeps the `count` keys with the most CPU time, and adds the others to the rest.
    pub(crate) fn trim(&mut self, count: usize) {
        keep_heaviest(&mut self.entries, count, |usage| usage, &mut self.rest);
    }
}

/// Keeps the `count` entries with the most CPU time, and adds the usage of the others to `rest`.
pub(crate) fn keep_heaviest<K: Ord, V>(
    entries: &mut BTreeMap<K, V>,
    count: usize,
    usage: impl Fn(&V) -> &Usage,
    rest: &mut Usage,
) {
    if entries.len() <= count {
        return;
    }
    let mut ranks: Vec<_> = entries.values().map(|value| std::cmp::Reverse(usage(value).cpu_nanos)).zip(0..).collect();
    let (first_dropped, mut position) = (*ranks.select_nth_unstable(count).1, 0_usize);
    entries.retain(|_, value| {
        let is_kept = (std::cmp::Reverse(usage(value).cpu_nanos), position) < first_dropped;
        position += 1;
        if !is_kept {
            rest.add(usage(value));
        }
        is_kept
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trimming_keeps_the_heaviest_and_loses_nothing() {
        let mut ranking = Ranking::default();
        for (key, cpu_nanos) in [("a", 5), ("b", 9), ("c", 5), ("d", 1), ("e", 5)] {
            ranking.add(key, &Usage { cpu_nanos, requests: 1, ..Usage::default() });
        }
        ranking.trim(3);
        assert_eq!(ranking.entries.keys().copied().collect::<Vec<_>>(), ["a", "b", "c"]);
        assert_eq!((ranking.rest.cpu_nanos, ranking.rest.requests), (6, 2));
        ranking.trim(0);
        assert_eq!((ranking.entries.len(), ranking.rest.cpu_nanos), (0, 25));
    }

    #[test]
    fn shares_add_up() {
        let (whole, mut sum) =
            (Usage { cpu_nanos: 1000, requests: 7, read_keys: 5, ..Usage::default() }, Usage::default());
        for part in [0..1, 1..3, 3..7] {
            let share = whole.share(part.clone(), 7);
            assert_eq!(share.requests, part.end - part.start);
            sum.add(&share);
        }
        assert_eq!(sum, whole);
    }
}

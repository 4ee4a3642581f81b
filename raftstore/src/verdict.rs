//! What may happen to replicas that hold different versions of their data. PD and the nodes apply the same rules.
//!
//! A verdict names a key range and stores, so it also holds for the parts of a split. At most one version is *trusted*:
//! its replicas lead, and are copied. All other replicas are *kept* as they are, until an administrator discards them.

use base::keys::{ends_before, overlaps};
use bytes::Bytes;
use proto::metapb::Region;

/// The stores of one key range, by their version of its data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The encoded start and end. An empty end is unbounded.
    pub range: (Bytes, Bytes),
    /// The stores that are known to have the trusted version.
    pub trusted: Vec<u64>,
    /// The stores with another version, which must survive.
    pub kept: Vec<u64>,
    /// The stores whose data an administrator has given up.
    pub discarded: Vec<u64>,
    /// No other version was ever trusted, so a replica on a store that is not listed is a copy of the trusted one.
    pub trusts_copies: bool,
}

impl Verdict {
    fn trusted_in(&self, region: &Region) -> impl Iterator<Item = u64> {
        region.peers.iter().map(|peer| peer.store_id).filter(|store| self.trusted.contains(store))
    }

    fn is_outvoted(&self, region: &Region, store: u64) -> bool {
        let is_copy = self.trusts_copies && !self.kept.contains(&store) && !self.discarded.contains(&store);
        !is_copy && !self.trusted.contains(&store) && self.trusted_in(region).next().is_some()
    }
}

/// The verdicts of a cluster. A region obeys all that overlap it. A query costs a binary search.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// Ascending by start, each with the highest end so far.
    by_start: Vec<(Verdict, Bytes)>,
}

impl FromIterator<Verdict> for Verdicts {
    fn from_iter<I: IntoIterator<Item = Verdict>>(verdicts: I) -> Verdicts {
        let mut verdicts = Vec::from_iter(verdicts);
        verdicts.sort_by(|a, b| a.range.cmp(&b.range));
        let mut by_start: Vec<(Verdict, Bytes)> = Vec::new();
        for verdict in verdicts {
            let earlier = by_start.last().map(|(_, end)| end).filter(|end| ends_before(&verdict.range.1, end));
            let end = earlier.unwrap_or(&verdict.range.1).clone();
            by_start.push((verdict, end));
        }
        Verdicts { by_start }
    }
}

impl Verdicts {
    fn of(&self, region: &Region) -> impl Iterator<Item = &Verdict> {
        let first = self.by_start.partition_point(|(_, end)| !end.is_empty() && *end <= region.start_key);
        self.by_start[first..]
            .iter()
            .map(|(verdict, _)| verdict)
            .take_while(|verdict| region.end_key.is_empty() || verdict.range.0 < region.end_key)
            .filter(|verdict| overlaps(&verdict.range.0, &verdict.range.1, &region.start_key, &region.end_key))
    }

    /// Returns whether any verdict applies. The region must then not merge, which could leave no replica that is good
    /// throughout.
    pub fn covers(&self, region: &Region) -> bool {
        self.of(region).next().is_some()
    }

    /// Returns whether the replica on `store` lacks the trusted version, which another replica has.
    pub fn is_outvoted(&self, region: &Region, store: u64) -> bool {
        self.of(region).any(|verdict| verdict.is_outvoted(region, store))
    }

    /// Returns whether nothing may replace the data of the replica on `store`.
    pub fn is_kept(&self, region: &Region, store: u64) -> bool {
        self.of(region).any(|verdict| verdict.kept.contains(&store))
    }

    /// Returns whether a Raft snapshot may go from one store to another.
    pub fn allows_snapshot(&self, region: &Region, from: u64, to: u64) -> bool {
        !self.is_outvoted(region, from) && !self.is_kept(region, to)
    }

    /// Returns whether every version is known to survive the removal of the replicas on `stores`.
    pub fn allows_removal(&self, region: &Region, stores: &[u64]) -> bool {
        self.of(region).all(|verdict| {
            let removes = |listed: &[u64]| stores.iter().any(|store| listed.contains(store));
            let keeps_trusted = verdict.trusted_in(region).any(|store| !stores.contains(&store));
            !removes(&verdict.kept) && (keeps_trusted || !removes(&verdict.trusted))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::Peer;

    fn on(stores: &[u64]) -> Region {
        let peers = stores.iter().map(|store| Peer { store_id: *store, ..Peer::default() }).collect();
        Region { peers, ..Region::default() }
    }

    #[test]
    fn both_versions_survive_and_only_the_trusted_one_is_copied() {
        let verdict = Verdict { trusted: vec![1, 2], kept: vec![3], trusts_copies: true, ..Verdict::default() };
        let (verdicts, region) = (Verdicts::from_iter([verdict.clone()]), on(&[1, 2, 3, 4]));
        for (from, to, is_allowed) in [(1, 2, true), (4, 1, true), (1, 3, false), (3, 1, false), (3, 4, false)] {
            assert_eq!(verdicts.allows_snapshot(&region, from, to), is_allowed, "{from} to {to}");
        }
        assert!(verdicts.allows_snapshot(&on(&[3, 4]), 3, 4), "no other replica can send");
        assert!(verdicts.allows_removal(&region, &[1, 4]));
        assert!(!verdicts.allows_removal(&region, &[1, 2]) && !verdicts.allows_removal(&region, &[3]));

        let verdicts =
            Verdicts::from_iter([Verdict { kept: vec![], discarded: vec![3], trusts_copies: false, ..verdict }]);
        assert!(verdicts.allows_snapshot(&region, 1, 3) && verdicts.allows_removal(&region, &[3]));
        assert!(verdicts.is_outvoted(&region, 3) && verdicts.is_outvoted(&region, 4));
    }

    #[test]
    fn a_region_obeys_the_verdicts_that_overlap_it() {
        let ranges = [("x", ""), ("b", "m"), ("c", "d")];
        let verdicts = ranges.map(|(start, end)| Verdict { range: (start.into(), end.into()), ..Verdict::default() });
        let verdicts = Verdicts::from_iter(verdicts);
        for (start, end, count) in [("", "b", 0), ("", "", 3), ("d", "e", 1), ("m", "x", 0), ("y", "z", 1)] {
            let region = Region { start_key: start.into(), end_key: end.into(), ..Region::default() };
            assert_eq!(verdicts.of(&region).count(), count, "{start}..{end}");
        }
    }
}

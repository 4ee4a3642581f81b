//! Every version of a table's rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The values that a row may have. `None` means absent.
pub(super) type Values = BTreeSet<Option<Bytes>>;

#[derive(Debug)]
struct Version {
    /// Several if the version is a copy of one that was in doubt.
    values: Values,
    /// If false, the version may be missing, or appear later.
    is_certain: bool,
}

/// Versions by key and commit timestamp.
#[derive(Debug, Default)]
pub(super) struct Rows(BTreeMap<Bytes, BTreeMap<u64, Version>>);

impl Rows {
    pub(super) fn record(&mut self, key: Bytes, commit_ts: u64, values: Values, is_certain: bool) {
        self.0.entry(key).or_default().insert(commit_ts, Version { values, is_certain });
    }

    /// Returns what a read of `key` at `ts` may find.
    pub(super) fn at(&self, key: &Bytes, ts: u64) -> Values {
        let mut values = Values::new();
        for (_, version) in self.0.get(key).into_iter().flat_map(|versions| versions.range(..=ts).rev()) {
            values.extend(version.values.iter().cloned());
            if version.is_certain {
                return values;
            }
        }
        values.insert(None);
        values
    }

    /// # Panics
    /// If `key` cannot have the value `found` at `ts`.
    pub(super) fn check(&self, reader: &str, key: &Bytes, ts: u64, found: Option<Bytes>) {
        let (expected, versions) = (self.at(key, ts), self.0.get(key));
        assert!(
            expected.contains(&found),
            "{reader}: {key:?} is {found:?} at {ts}, expected {expected:?} of {versions:?}"
        );
    }
}

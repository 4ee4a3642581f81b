//! Random versions of a few keys, with their stored form and the values that a read finds.

use std::collections::BTreeMap;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::RawMode;
use mvcc::txn::{SHORT_VALUE_BYTES_MAX, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Modify};
use test_plans::Store;

pub(crate) const SEEDS: u64 = 300;
/// Every version is below this timestamp.
pub(crate) const TS_END: u64 = 100;

#[derive(Clone)]
pub(crate) struct Version {
    pub(crate) key: Bytes,
    /// The transaction has started just before.
    pub(crate) commit_ts: u64,
    pub(crate) kind: WriteKind,
    pub(crate) value: Bytes,
    pub(crate) expires: u64,
}

/// The versions of each key ascend.
pub(crate) struct History {
    pub(crate) is_raw: bool,
    pub(crate) versions: Vec<Version>,
}

/// Some keys are prefixes of others, and some fill a group of the encoding.
pub(crate) fn random_key(prng: &mut Prng) -> Bytes {
    [&b"r"[..], &vec![prng.below(3) as u8 * 127; [0, 1, 7, 8][prng.below(4) as usize]]].concat().into()
}

impl History {
    /// Some keys have so many versions that a scan seeks past them.
    pub(crate) fn random(prng: &mut Prng) -> History {
        use WriteKind::{Delete, Lock, Put, Rollback};
        let (is_raw, mut versions) = (prng.one_in(3), Vec::new());
        let keys: std::collections::BTreeSet<Bytes> = (0..8).map(|_| random_key(prng)).collect();
        for key in keys {
            let rarity = [1, 4, 30][prng.below(3) as usize];
            for commit_ts in (2..TS_END).step_by(2) {
                let kind = [Put, Put, Delete, Lock, Rollback][prng.below(if is_raw { 3 } else { 5 }) as usize];
                let length = [0, 3, SHORT_VALUE_BYTES_MAX + 1][prng.below(3) as usize];
                let (value, expires) = (vec![commit_ts as u8; length].into(), u64::from(is_raw) * prng.below(3));
                if prng.one_in(rarity) {
                    versions.push(Version { key: key.clone(), commit_ts, kind, value, expires });
                }
            }
        }
        History { is_raw, versions }
    }

    pub(crate) fn up_to(&self, ts: u64) -> History {
        History { versions: self.versions.iter().filter(|version| version.commit_ts <= ts).cloned().collect(), ..*self }
    }

    /// Returns the Put that a read at `ts` finds for each key.
    pub(crate) fn visible(&self, ts: u64) -> Vec<Version> {
        let data = self.up_to(ts).versions.into_iter().filter(|version| version.kind.is_data());
        let newest: BTreeMap<Bytes, Version> = data.map(|version| (version.key.clone(), version)).collect();
        newest.into_values().filter(|version| version.kind == WriteKind::Put).collect()
    }

    pub(crate) fn store(&self) -> Store {
        let mut store = Store::default();
        for Version { key, commit_ts, kind, value, expires } in &self.versions {
            let (is_put, start_ts) = (*kind == WriteKind::Put, TimeStamp(commit_ts - 1));
            if self.is_raw {
                let value = if is_put { RawMode::V2.encode_value(value, *expires) } else { RawMode::tombstone() };
                store.apply(Modify::Put { cf: Cf::Default, key: stored_key(key, *commit_ts), value });
                continue;
            }
            let is_long = value.len() > SHORT_VALUE_BYTES_MAX;
            if is_put && is_long {
                store.apply(Modify::Put { cf: Cf::Default, key: stored_key(key, start_ts.0), value: value.clone() });
            }
            let record = WriteRecord::new(*kind, start_ts, (is_put && !is_long).then(|| value.clone()));
            store.apply(put_record(key, *commit_ts, &record));
        }
        store
    }
}

pub(crate) fn stored_key(user_key: &[u8], ts: u64) -> Bytes {
    key::versioned(&key::encode(user_key), TimeStamp(ts))
}

pub(crate) fn put_record(user_key: &[u8], commit_ts: u64, record: &WriteRecord) -> Modify {
    Modify::Put { cf: Cf::Write, key: stored_key(user_key, commit_ts), value: record.encode() }
}

/// Returns the Put of `k` at 10, whose GC fence names a version at 20.
pub(crate) fn fenced_put() -> Modify {
    let record = WriteRecord::new(WriteKind::Put, TimeStamp(9), Some("old".into()));
    put_record(b"k", 10, &WriteRecord { has_overlapped_rollback: true, gc_fence: Some(TimeStamp(20)), ..record })
}

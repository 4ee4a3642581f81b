//! An ordered map with etcd's revisions, leases and history. It holds PD's own records and backs the etcd API. It does
//! no I/O and reads no clock.
//!
//! Each [`KeySpace::commit`] takes one revision. A bounded history of events serves watches and reads at recent
//! revisions. Older revisions count as compacted.

mod change;
mod history;
mod lease;
mod range;

pub use change::{Change, MalformedChange, Record};
pub(crate) use change::{take_bytes, take_u64};
pub use history::{Event, EventBatch};
pub use lease::Leases;
pub use range::{RangeError, RangeQuery, RangeResult, SortBy, in_range};

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// One write of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Op {
    Put {
        key: Bytes,
        value: Bytes,
        /// The lease to attach the key to; 0 for none.
        lease: i64,
    },
    /// Deletes a key if it exists.
    Delete { key: Bytes },
}

impl Op {
    /// Creates a put without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Op {
        Op::Put { key: key.into(), value: value.into(), lease: 0 }
    }

    /// Creates a delete.
    pub fn delete(key: impl Into<Bytes>) -> Op {
        Op::Delete { key: key.into() }
    }
}

/// The revisioned key-value map: etcd's key space. It is unrelated to the keyspaces of API V2.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct KeySpace {
    map: BTreeMap<Bytes, Record>,
    /// The keys attached to each lease.
    leased: BTreeMap<i64, BTreeSet<Bytes>>,
    /// Starts at 1, as in etcd.
    #[default(1)]
    revision: i64,
    /// Events at or below this revision are compacted.
    compacted_revision: i64,
    history: VecDeque<Rc<Event>>,
    history_bytes: usize,
    /// The total size of the keys and values in `map`.
    bytes: usize,
}

impl KeySpace {
    /// Returns the newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the total size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Returns the record of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&Record> {
        self.map.get(key)
    }

    /// Returns the value of `key`.
    pub fn value(&self, key: &[u8]) -> Option<&Bytes> {
        self.map.get(key).map(|record| &record.value)
    }

    /// Returns the keys that start with `prefix`, in order.
    pub fn prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Record)> {
        self.map
            .range::<[u8], _>((std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns all keys, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Record)> {
        self.map.iter()
    }

    /// Returns the keys attached to `lease`.
    pub fn keys_of_lease(&self, lease: i64) -> impl Iterator<Item = &Bytes> {
        self.leased.get(&lease).into_iter().flatten()
    }

    /// Applies `ops` at one new revision and returns the changes. The revision does not advance if nothing changes.
    pub fn commit(&mut self, ops: Vec<Op>) -> Vec<Change> {
        self.commit_at(self.revision + 1, ops)
    }

    /// Applies `ops` at `revision`, which is the next revision, or the newest one to extend its commit.
    pub fn commit_at(&mut self, revision: i64, ops: Vec<Op>) -> Vec<Change> {
        assert!(revision == self.revision || revision == self.revision + 1, "revisions are consecutive");
        let mut changes = Vec::with_capacity(ops.len());
        for op in ops {
            match op {
                Op::Put { key, value, lease } => {
                    let old = self.map.get(&key);
                    let (create_revision, version) =
                        old.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
                    let record = Record { value, create_revision, mod_revision: revision, version, lease };
                    changes.push(Change::Put { key, record });
                }
                Op::Delete { key } if self.map.contains_key(&key) => changes.push(Change::Delete { key, revision }),
                Op::Delete { .. } => continue,
            }
            self.apply(changes.last().expect("an op was just turned into a change"));
        }
        changes
    }

    /// Applies a change. Changes of regions and leases are ignored.
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Put { key, record } => {
                let before = self.map.insert(key.clone(), record.clone());
                self.bytes += key.len() + record.value.len();
                self.unlink(key, before.as_ref());
                if record.lease != 0 {
                    self.leased.entry(record.lease).or_default().insert(key.clone());
                }
                let current = Some(record.clone());
                self.push_event(Event { key: key.clone(), revision: record.mod_revision, current, previous: before });
            }
            Change::Delete { key, revision } => {
                let before = self.map.remove(key);
                self.unlink(key, before.as_ref());
                self.push_event(Event { key: key.clone(), revision: *revision, current: None, previous: before });
            }
            Change::Revision(revision) => {
                self.revision = self.revision.max(*revision);
                self.forget(*revision);
            }
            Change::PutRegion { .. }
            | Change::DropRegion { .. }
            | Change::PutLease { .. }
            | Change::DropLease { .. } => {}
        }
    }

    /// Removes a replaced or deleted record from the byte count and the lease index.
    fn unlink(&mut self, key: &Bytes, before: Option<&Record>) {
        let Some(before) = before else { return };
        self.bytes -= key.len() + before.value.len();
        let current_lease = self.map.get(key).map_or(0, |record| record.lease);
        if before.lease != 0
            && before.lease != current_lease
            && let Some(keys) = self.leased.get_mut(&before.lease)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.leased.remove(&before.lease);
            }
        }
    }
}

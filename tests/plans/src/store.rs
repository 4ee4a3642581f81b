//! A read view of committed pairs.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::txn::{ReadOptions, Reader, SHORT_VALUE_BYTES_MAX, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Cursor, Modify, ReadError, ReadView};

/// The entries of all CFs. Collected pairs are committed at timestamp 2.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store([BTreeMap<Bytes, Bytes>; 4]);

impl FromIterator<(Vec<u8>, Vec<u8>)> for Store {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, Vec<u8>)>>(pairs: I) -> Store {
        let mut store = Store::default();
        for (name, value) in pairs {
            let (encoded, value) = (key::encode(&name), Bytes::from(value));
            let short = (value.len() <= SHORT_VALUE_BYTES_MAX).then(|| value.clone());
            if short.is_none() {
                store.0[Cf::Default.index()].insert(key::versioned(&encoded, TimeStamp(1)), value);
            }
            let record = WriteRecord::new(WriteKind::Put, TimeStamp(1), short);
            store.0[Cf::Write.index()].insert(key::versioned(&encoded, TimeStamp(2)), record.encode());
        }
        store
    }
}

impl Store {
    /// Makes a change.
    pub fn apply(&mut self, change: Modify) {
        let entries = &mut self.0[change.cf().index()];
        match change {
            Modify::Put { key, value, .. } => drop(entries.insert(key, value)),
            Modify::Delete { key, .. } => drop(entries.remove(&key)),
            Modify::DeleteRange { start, end, .. } => {
                entries.retain(|key, _| *key < start || (!end.is_empty() && *key >= end))
            }
        }
    }

    /// Returns the stored keys of a CF, in order.
    pub fn keys(&self, cf: Cf) -> impl Iterator<Item = &Bytes> {
        self.0[cf.index()].keys()
    }

    /// Returns the value of a user key.
    pub fn value(&self, name: &Bytes) -> Option<Bytes> {
        let options = ReadOptions { ts: TimeStamp(2), ..ReadOptions::default() };
        mvcc::txn::get(&Reader::new(self), name, &options).expect("the store is readable")
    }
}

impl ReadView for Store {
    type Cursor = Entries;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.0[cf.index()].get(key).cloned())
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Entries, ReadError> {
        let from = self.0[cf.index()].range(Bytes::copy_from_slice(lower)..);
        let inside = from.take_while(|(key, _)| upper.is_empty() || **key < *upper);
        Ok(Entries { entries: inside.map(|(key, value)| (key.clone(), value.clone())).collect(), gap: None })
    }
}

/// A cursor over a copy of a range's entries. It supports only one direction between two seeks.
#[derive(Debug)]
pub struct Entries {
    entries: Vec<(Bytes, Bytes)>,
    /// The number of entries below the cursor.
    gap: Option<usize>,
}

impl Cursor for Entries {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.gap = Some(self.entries.partition_point(|(stored, _)| **stored < *key));
        Ok(())
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.gap = Some(self.entries.partition_point(|(stored, _)| **stored <= *key));
        Ok(())
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        let gap = self.gap.get_or_insert(0);
        Ok(self.entries.get(*gap).cloned().inspect(|_| *gap += 1))
    }

    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        let gap = self.gap.get_or_insert(self.entries.len());
        Ok(self.entries[..*gap].last().cloned().inspect(|_| *gap -= 1))
    }
}

//! The history of a [`KeySpace`]: the events of its recent revisions.

use super::{Change, KeySpace, Record, in_range};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum number of events in the history. Upstream PD keeps one hour of history. This limit holds as much at nine
/// writes a second.
const HISTORY_EVENTS_MAX: usize = 32_768;
/// Maximum size of the keys and values in the history.
const HISTORY_BYTES_MAX: usize = 16 << 20;
/// An `EventBatch` ends at the next revision boundary once its keys and values have this size.
const BATCH_BYTES: usize = 512 << 10;

/// One change of a key, as watches report it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Event {
    pub key: Bytes,
    pub revision: i64,
    /// The key's new record; `None` if it was deleted.
    pub current: Option<Record>,
    pub previous: Option<Record>,
}

/// The events of a key range in consecutive, whole revisions.
#[derive(Debug)]
pub struct EventBatch {
    /// The events, oldest first.
    pub events: Vec<Rc<Event>>,
    /// The last revision that the batch covers.
    pub until: i64,
}

impl Event {
    fn bytes(&self) -> usize {
        let value = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len());
        self.key.len() + value(&self.current) + value(&self.previous)
    }

    fn to_change(&self) -> Change {
        let key = self.key.clone();
        match self.current.clone() {
            Some(record) => Change::Put { key, record },
            None => Change::Delete { key, revision: self.revision },
        }
    }
}

impl KeySpace {
    /// Returns the oldest revision that can be read or watched.
    pub fn compact_revision(&self) -> i64 {
        self.compacted_revision + 1
    }

    pub(super) fn push_event(&mut self, event: Event) {
        if event.revision < self.revision {
            // The event comes from replaying a copy of the state, whose records are not in revision order. The history
            // must be in order, so it restarts after the newest revision.
            self.forget(self.revision);
        }
        self.revision = self.revision.max(event.revision);
        if event.revision <= self.compacted_revision {
            return;
        }
        self.history_bytes += event.bytes();
        self.history.push_back(Rc::new(event));
        while self.history.len() > HISTORY_EVENTS_MAX || self.history_bytes > HISTORY_BYTES_MAX {
            let Some(oldest) = self.history.front() else { break };
            // Drop whole revisions only, or a watcher would take a partial revision for a complete one.
            self.forget(oldest.revision);
        }
    }

    /// Drops the events at or below `revision`.
    pub(super) fn forget(&mut self, revision: i64) {
        self.compacted_revision = self.compacted_revision.max(revision);
        while let Some(event) = self.history.pop_front_if(|event| event.revision <= revision) {
            self.history_bytes -= event.bytes();
        }
    }

    /// Returns the events in the revisions `(after, until]`, oldest first, or `None` if some are compacted.
    pub fn events(&self, after: i64, until: i64) -> Option<impl Iterator<Item = &Rc<Event>>> {
        (after >= self.compacted_revision).then(|| {
            let from = self.history.partition_point(|event| event.revision <= after);
            self.history.range(from..).take_while(move |event| event.revision <= until)
        })
    }

    /// Returns the next events in `[key, end)`, by etcd's range rules, after revision `after`, or `None` if some are
    /// compacted.
    pub fn next_events(&self, key: &[u8], end: &[u8], after: i64) -> Option<EventBatch> {
        let (mut events, mut bytes) = (Vec::<Rc<Event>>::new(), 0);
        for event in self.events(after, i64::MAX)?.filter(|event| in_range(&event.key, key, end)) {
            if bytes >= BATCH_BYTES && events.last().is_some_and(|last| last.revision < event.revision) {
                return Some(EventBatch { events, until: event.revision - 1 });
            }
            bytes += event.bytes();
            events.push(Rc::clone(event));
        }
        Some(EventBatch { events, until: self.revision.max(after) })
    }

    /// Returns changes that rebuild the map with its history: the records from before the history, then its events.
    pub fn to_changes(&self) -> impl Iterator<Item = Change> {
        let mut oldest: BTreeMap<&Bytes, Option<&Record>> = BTreeMap::new();
        for event in &self.history {
            oldest.entry(&event.key).or_insert(event.previous.as_ref());
        }
        let unchanged = self.map.iter().filter(|(_, record)| record.mod_revision <= self.compacted_revision);
        let replaced = oldest.into_iter().filter_map(|(key, record)| Some((key, record?)));
        let put = |(key, record): (&Bytes, &Record)| Change::Put { key: key.clone(), record: record.clone() };
        let events = self.history.iter().map(|event| event.to_change());
        [Change::Revision(self.compacted_revision)].into_iter().chain(unchanged.chain(replaced).map(put)).chain(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Op;
    use base::Prng;

    fn rebuilt(changes: impl Iterator<Item = Change>) -> KeySpace {
        let mut space = KeySpace::default();
        changes.for_each(|change| space.apply(&change));
        space
    }

    #[test]
    fn changes_rebuild_the_records_and_the_history() {
        let (mut prng, mut space) = (Prng::new(1), KeySpace::default());
        for step in 0..300 {
            let op = |_| {
                let key = Bytes::from(format!("{}", prng.below(8)));
                let put = Op::Put { key: key.clone(), value: format!("{step}").into(), lease: prng.below(3) as i64 };
                if prng.one_in(3) { Op::delete(key) } else { put }
            };
            space.commit((0..step % 3).map(op).collect());
            if prng.one_in(10) {
                space.apply(&Change::Revision(prng.below(space.revision as u64 + 1) as i64));
            }
            assert_eq!(format!("{:?}", rebuilt(space.to_changes())), format!("{space:?}"), "step {step}");
        }
    }

    #[test]
    fn a_copy_without_history_can_be_watched_from_the_next_revision() {
        let put = |key: &'static str, mod_revision| {
            let record = Record { value: Bytes::new(), create_revision: 2, mod_revision, version: 1, lease: 0 };
            Change::Put { key: key.into(), record }
        };
        let space = rebuilt([Change::Revision(9), put("a", 9), put("b", 4)].into_iter());
        assert_eq!((space.len(), space.revision(), space.compact_revision(), space.history.len()), (2, 9, 10, 0));
    }

    #[test]
    fn history_is_bounded_and_batches_hold_whole_revisions() {
        let (mut space, value) = (KeySpace::default(), Bytes::from(vec![0; 100 << 10]));
        for _ in 0..100 {
            space.commit(vec![Op::put("a", value.clone()), Op::put("b", value.clone())]);
        }
        assert!(space.history_bytes <= HISTORY_BYTES_MAX);
        assert!(space.next_events(b"a", b"c", space.compacted_revision - 1).is_none());
        let batch = space.next_events(b"a", b"c", space.compacted_revision).expect("not compacted");
        assert_eq!((batch.events.len(), batch.until), (4, space.compacted_revision + 2));
        (0..=HISTORY_EVENTS_MAX).for_each(|_| drop(space.commit(vec![Op::put("c", "")])));
        assert_eq!(space.history.len(), HISTORY_EVENTS_MAX);
    }
}

//! `MvccGetByKey` and `MvccGetByStartTs`: return everything that is stored for a key, for debugging.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::step::Step;
use crate::txn::peeked::Peeked;
use crate::txn::{KeyLocks, Lock, LockFilter, PessimisticLocks, Reader, TimeStamp, WriteRecord, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// Returns the lock, all write records and all long values of a key, newest first, as TiKV would store them.
///
/// Cost: one step per entry.
pub fn mvcc_by_key<V: ReadView>(reader: &Reader<'_, V>, user_key: &Bytes) -> Result<kv::MvccInfo, ReadError> {
    let encoded = key::encode(user_key);
    // The response holds one lock. For shared locks it is the oldest.
    let lock = reader.locks(&encoded)?.and_then(|locks| locks.into_locks().next());
    let mut info = kv::MvccInfo { lock: lock.as_ref().map(to_mvcc_lock), ..Default::default() };
    let mut versions = reader.versions(&encoded)?;
    versions.seek(TimeStamp::MAX)?;
    while let Some((commit_ts, mut record)) = versions.next()? {
        let start_ts = record.start_ts.0;
        info.values.extend(record.take_inline_value().map(|value| kv::MvccValue { start_ts, value }));
        info.writes.push(to_mvcc_write(commit_ts, record));
    }
    let mut cursor = reader.view().cursor(Cf::Default, &encoded, &key::after(&encoded))?;
    reader.count_seek();
    while let Some((stored_key, value)) = cursor.next_entry()? {
        reader.step()?;
        info.values.push(kv::MvccValue { start_ts: key::split(&stored_key)?.1.0, value });
    }
    info.values.sort_by_key(|value| std::cmp::Reverse(value.start_ts));
    Ok(info)
}

fn to_mvcc_lock(lock: &Lock) -> kv::MvccLock {
    let (last_change_ts, versions_to_last_change) = lock.last_change.to_parts();
    kv::MvccLock {
        r#type: if lock.is_shared { kv::Op::SharedLock } else { lock.kind.op() } as i32,
        start_ts: lock.start_ts.0,
        primary: lock.primary.clone(),
        short_value: lock.short_value.clone().unwrap_or_default(),
        ttl: lock.ttl_ms,
        for_update_ts: lock.for_update_ts.0,
        txn_size: lock.txn_size,
        use_async_commit: lock.use_async_commit,
        secondaries: lock.secondaries.clone(),
        rollback_ts: lock.rollback_ts.iter().map(|ts| ts.0).collect(),
        last_change_ts,
        versions_to_last_change,
    }
}

fn to_mvcc_write(commit_ts: TimeStamp, record: WriteRecord) -> kv::MvccWrite {
    let (last_change_ts, versions_to_last_change) = record.last_change.to_parts();
    kv::MvccWrite {
        r#type: record.kind.op() as i32,
        start_ts: record.start_ts.0,
        commit_ts: commit_ts.0,
        short_value: record.short_value.unwrap_or_default(),
        has_overlapped_rollback: record.has_overlapped_rollback,
        has_gc_fence: record.gc_fence.is_some(),
        gc_fence: record.gc_fence.unwrap_or_default().0,
        last_change_ts,
        versions_to_last_change,
    }
}

/// A resumable search of a region for a key that a transaction has locked or written. It holds no view.
#[derive(Clone, Debug)]
pub struct StartTsSearch {
    start_ts: TimeStamp,
    /// The CF being searched: first `Lock`, then `Write`. `Default` means that both are exhausted.
    cf: Cf,
    lower: Vec<u8>,
    region: (Vec<u8>, Vec<u8>),
    found: Option<Bytes>,
}

impl StartTsSearch {
    /// Creates a search of the region with these encoded bounds.
    pub fn new(start_ts: TimeStamp, region_start: &[u8], region_end: &[u8]) -> StartTsSearch {
        let region = (region_start.to_vec(), region_end.to_vec());
        StartTsSearch { start_ts, cf: Cf::Lock, lower: region.0.clone(), region, found: None }
    }

    /// Includes the in-memory pessimistic locks. Call it when taking the view, before the first step.
    ///
    /// # Errors
    /// If a key is malformed.
    pub fn include_pessimistic_locks(&mut self, in_memory: &PessimisticLocks) -> Result<(), ReadError> {
        let filter = LockFilter::OfTxns([self.start_ts].into());
        let locks = in_memory.in_range(&self.region.0, &self.region.1, &filter)?;
        self.found = locks.into_iter().next().map(|(key, _)| key);
        Ok(())
    }

    /// Reads between one and `entries` locks or write records.
    ///
    /// # Errors
    /// If the view fails. The next call resumes the search.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        if self.found.is_some() || self.cf == Cf::Default {
            return Ok(Step::Done);
        }
        let reader = Reader::new(view);
        let mut cursor = Peeked::new(view.cursor(self.cf, &self.lower, &self.region.1)?);
        cursor.seek(&reader, &self.lower)?;
        for _ in 0..entries.max(1) {
            let Some((stored_key, stored)) = cursor.entry.take() else {
                self.lower.clone_from(&self.region.0);
                self.cf = if self.cf == Cf::Lock { Cf::Write } else { Cf::Default };
                return Ok(if self.cf == Cf::Default { Step::Done } else { Step::More });
            };
            let (encoded, is_match) = match self.cf {
                Cf::Lock => (&stored_key[..], KeyLocks::decode(&stored)?.holders().contains(&self.start_ts)),
                _ => (key::split(&stored_key)?.0, WriteRecord::decode(&stored)?.start_ts == self.start_ts),
            };
            if is_match {
                self.found = Some(key::decode(encoded)?);
                return Ok(Step::Done);
            }
            self.lower = [&stored_key[..], &[0]].concat();
            if reader.work() > entries {
                break;
            }
            cursor.advance(&reader)?;
        }
        Ok(Step::More)
    }

    /// Returns the user key that was found.
    pub fn into_key(self) -> Option<Bytes> {
        self.found
    }
}

//! Searches a user's grant for an expired lock of a transaction whose primary is missing.
//!
//! In a large grant the search outlasts a request, so the client's retry continues it. Missing a lock is harmless: the
//! client is told that the primary may still arrive, and asks again.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Client, Error, Failure, Region};
use mvcc::txn::{TimeStamp, holder_infos};
use proto::kvrpcpb::{self as kv, LockInfo};

const LOCKS_PER_SCAN: u32 = 1024;
const POSITIONS_MAX: usize = 256;
/// A batched request has no deadline, and client-go abandons it after 30 s.
const TIME_PER_REQUEST: Duration = Duration::from_secs(10);

/// The stored key before which a search has found nothing.
type Position = Rc<RefCell<Bytes>>;

/// The positions of one core's unfinished searches by their hashes, least recently used first.
#[derive(Default)]
pub(crate) struct Positions(RefCell<VecDeque<(u64, Position)>>);

impl Positions {
    fn get_or_insert(&self, search: &Search) -> Position {
        let mut hasher = DefaultHasher::new();
        (search.start_ts, &search.primary).hash(&mut hasher);
        search.ranges.iter().for_each(|range| (&range.start, &range.end).hash(&mut hasher));
        let (hash, mut entries) = (hasher.finish(), self.0.borrow_mut());
        let old = entries.iter().position(|(other, _)| *other == hash).and_then(|index| entries.remove(index));
        let (_, position) = old.unwrap_or_default();
        if entries.len() == POSITIONS_MAX {
            entries.pop_front();
        }
        entries.push_back((hash, position.clone()));
        position
    }

    fn remove(&self, position: &Position) {
        self.0.borrow_mut().retain(|(_, other)| !Rc::ptr_eq(other, position));
    }
}

pub(crate) struct Search {
    /// User keys, in ascending order.
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) start_ts: u64,
    pub(crate) primary: Bytes,
}

impl Search {
    /// Returns the next lock, or `None` at the end of the grant or of the request's time.
    pub(crate) async fn resume(&self, client: &Client, positions: &Positions) -> Result<Option<LockInfo>, Error> {
        let (position, deadline) = (positions.get_or_insert(self), executor::now() + TIME_PER_REQUEST);
        let now = TimeStamp(client.timestamp().await?);
        for keys in &self.ranges {
            let rest = KeyRange { start: position.borrow().clone(), end: Bytes::new() };
            let Some(rest) = keys.encode().intersect(&rest) else { continue };
            let visit = async |region: &Region, part: &KeyRange| {
                Ok((self.scan(client, region, keys, now).await?, Bytes::copy_from_slice(&part.end)))
            };
            let mut regions = client.walk("find a lock", rest);
            while let Some((found, end)) = regions.next(&visit).await? {
                if found.is_some() {
                    return Ok(found);
                }
                if end.is_empty() {
                    break;
                }
                // Another request may be further ahead.
                position.replace_with(|old| end.max(old.clone()));
                if executor::now() >= deadline {
                    return Ok(None);
                }
            }
        }
        // A lock may have been written or may have expired behind the position, so the next search starts over.
        positions.remove(&position);
        Ok(None)
    }

    async fn scan(
        &self,
        client: &Client,
        region: &Region,
        keys: &KeyRange,
        now: TimeStamp,
    ) -> Attempt<Option<LockInfo>> {
        let age_ms = now.millis().saturating_sub(TimeStamp(self.start_ts).millis());
        let is_wanted = |lock: &&LockInfo| {
            lock.lock_version == self.start_ts && lock.primary_lock == self.primary && lock.lock_ttl < age_ms
        };
        let (start_key, end_key, max_version) = (keys.start.clone(), keys.end.clone(), self.start_ts);
        let mut scan = kv::ScanLockRequest { max_version, start_key, end_key, limit: LOCKS_PER_SCAN, context: None };
        loop {
            let page = client.send(region, &self.primary, scan.clone()).await?;
            if page.error.is_some() {
                return Err(Failure::Transient("a lock is being written".into()));
            }
            let holders = || page.locks.iter().flat_map(holder_infos);
            let found = holders().find(is_wanted);
            // The limit may have cut the holders of a shared lock short.
            let is_full = holders().count() >= scan.limit as usize;
            match page.locks.last().filter(|_| found.is_none()) {
                Some(_) if is_full && page.locks.len() == 1 => scan.limit *= 2,
                Some(last) if is_full => scan.start_key = last.key.clone(),
                Some(last) => scan.start_key = [&last.key[..], &[0]].concat().into(),
                None => return Ok(found.cloned()),
            }
        }
    }
}

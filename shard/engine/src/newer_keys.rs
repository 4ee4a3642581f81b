//! Lists the versions above a timestamp, without reading the SSTs that have none.

use base::keys;
use bytes::Bytes;
use mvcc::{Cf, ReadError};

use crate::rocks::RecentIter;
use crate::{EngineIter, EngineSnapshot, Tier};

/// A seek costs about as much as this many steps.
const STEPS_MAX: usize = 10;

/// The result of [`RegionView::keys_after`](crate::RegionView::keys_after).
pub struct NewerKeys {
    source: Option<Source>,
    snapshot: EngineSnapshot,
    cf: Cf,
    range: (Vec<u8>, Vec<u8>),
    ts: u64,
}

enum Source {
    Rocks(RecentIter),
    Sim(EngineIter),
}

impl Source {
    /// Seeks to `target`, or steps if there is none.
    fn advance(&mut self, target: Option<&[u8]>) -> Result<Option<&[u8]>, ReadError> {
        match (self, target) {
            (Source::Rocks(iter), _) => iter.advance(target),
            (Source::Sim(iter), Some(target)) => Ok(iter.seek(target)?.map(|(key, _)| key)),
            (Source::Sim(iter), None) => Ok(iter.next()?.map(|(key, _)| key)),
        }
    }
}

impl NewerKeys {
    pub(crate) fn new(snapshot: EngineSnapshot, cf: Cf, range: (Vec<u8>, Vec<u8>), ts: u64) -> NewerKeys {
        NewerKeys { source: None, snapshot, cf, range, ts }
    }

    /// Like [`next`](Iterator::next), but first skips the keys below `lower`.
    pub fn next_from(&mut self, lower: &[u8]) -> Result<Option<Option<Bytes>>, ReadError> {
        let (start, end) = &self.range;
        let steps = if self.source.is_some() { STEPS_MAX } else { 0 };
        let source = self.source.get_or_insert_with(|| match &self.snapshot {
            EngineSnapshot::Rocks(snapshot) => Source::Rocks(snapshot.recent(self.cf, end, self.ts)),
            snapshot => Source::Sim(snapshot.iter(self.cf, start, end, Tier::Disk, false)),
        });
        let is_new = |key: &&[u8]| mvcc::txn::key::split(key).is_ok_and(|(_, version)| version.0 > self.ts);
        let if_new = |key: &[u8]| keys::origin_key(key).filter(is_new).map(Bytes::copy_from_slice);
        for _ in 0..steps {
            let key = source.advance(None)?;
            if key.is_none_or(|key| keys::origin_key(key) >= Some(lower)) {
                return Ok(key.map(if_new));
            }
        }
        Ok(source.advance(Some(start.max(&keys::data_key(lower))))?.map(if_new))
    }
}

impl Iterator for NewerKeys {
    type Item = Result<Option<Bytes>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_from(b"").transpose()
    }
}

//! A client for the keys of one mode and keyspace: their prefix, their routing, and scans across regions.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use proto::command::RegionCommand;
use proto::kvrpcpb::{KeyError, KvPair};

use super::locks::{Snapshot, Wait, lock_of};

/// Maximum number of pairs per scan request.
const PAGE_PAIRS: u32 = 256;

/// Raw and transactional keys are separate: neither API finds the keys of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Raw,
    Txn,
}

/// A mode and, under API V2, a keyspace.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    pub(super) mode: Mode,
    /// `None` under API V1.
    pub(super) keyspace: Option<u32>,
}

impl Scope {
    /// Returns the keys of the keyspace, under API V2.
    fn keys(self) -> Option<base::KeyRange> {
        let mode = if self.mode == Mode::Raw { b'r' } else { b'x' };
        self.keyspace.map(|id| base::KeyRange::of_keyspace(mode, id))
    }

    /// Returns a user's key as requests carry it.
    pub(super) fn full_key(self, key: &[u8]) -> Bytes {
        [&self.keys().unwrap_or_default().start, key].concat().into()
    }

    pub(super) fn user_key(self, full_key: &[u8]) -> &[u8] {
        full_key.get(self.keyspace.map_or(0, |_| base::keyspace::PREFIX_BYTES)..).unwrap_or_default()
    }

    /// Like [`Self::full_key`] for the end of a range. An empty `end` is the end of the keyspace.
    pub(super) fn full_end(self, end: &[u8]) -> Bytes {
        self.keys().filter(|_| end.is_empty()).map_or_else(|| self.full_key(end), |keys| keys.end)
    }

    /// Returns whether keys are stored as they are. All others are stored and routed in memcomparable form.
    pub(super) fn is_plain(self) -> bool {
        self.mode == Mode::Raw && self.keyspace.is_none()
    }

    /// Returns a full key in the form of region bounds.
    pub(super) fn region_key(self, full_key: &[u8]) -> Bytes {
        if self.is_plain() || full_key.is_empty() {
            Bytes::copy_from_slice(full_key)
        } else {
            memcomparable(full_key).into()
        }
    }

    /// Returns whether `key` looks like an encoded key with a timestamp. Transactions store long values under such
    /// keys, where the raw API V1 sees them.
    pub(super) fn is_stored_version(self, key: &[u8]) -> bool {
        self.is_plain() && decode_memcomparable(key).is_ok_and(|(_, length)| length + size_of::<u64>() == key.len())
    }
}

/// The remainder of a scan, in full keys. A store clips the range to its region, so region bounds are never decoded:
/// under API V1 they may be plain keys.
pub(super) struct Cursor {
    pub(super) start: Bytes,
    /// Empty if unbounded.
    pub(super) end: Bytes,
    /// A key of the next region to read, in the form of region bounds.
    pub(super) region_key: Bytes,
}

/// The response to one scan request.
pub(super) struct Page {
    pub(super) pairs: Vec<KvPair>,
    /// An error of the whole request.
    pub(super) error: Option<KeyError>,
    pub(super) region_end: Bytes,
}

/// Reads and writes the keys of one scope. The methods here take user keys; those of each mode take full keys.
pub(super) struct Session {
    pub(super) stores: Rc<client::Client>,
    pub(super) scope: Scope,
    /// How long to wait for the lock of a running transaction.
    pub(super) lock_wait: Duration,
}

impl Session {
    /// Returns the client for the other mode of the same keyspace.
    pub(super) fn other_mode(&self) -> Self {
        let mode = if self.scope.mode == Mode::Raw { Mode::Txn } else { Mode::Raw };
        Session { scope: Scope { mode, ..self.scope }, stores: self.stores.clone(), ..*self }
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = self.scope.full_key(key);
        match self.scope.mode {
            Mode::Raw => self.raw_get(&key).await,
            Mode::Txn => self.txn_get(&key, &mut self.snapshot().await?).await,
        }
    }

    pub(super) async fn put(&self, key: &[u8], value: Bytes) -> Result<()> {
        let key = self.scope.full_key(key);
        match self.scope.mode {
            Mode::Raw => self.raw_put(&key, value).await,
            Mode::Txn => self.txn_write(&key, Some(value)).await.map(drop),
        }
    }

    /// Returns whether the key existed.
    pub(super) async fn delete(&self, key: &[u8]) -> Result<bool> {
        let key = self.scope.full_key(key);
        match self.scope.mode {
            Mode::Raw if self.raw_get(&key).await?.is_none() => Ok(false),
            Mode::Raw => self.raw_delete(&key).await.map(|()| true),
            Mode::Txn => self.txn_write(&key, None).await,
        }
    }

    /// Passes at most `limit` pairs of `[start, end)` to `visit`, until it returns false. A transactional scan reads
    /// one snapshot.
    pub(super) async fn scan(
        &self,
        (start, end): (&[u8], &[u8]),
        mut limit: u32,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let (mut cursor, mut snapshot) = (self.cursor(start, end), self.snapshot().await?);
        while limit > 0 {
            let wanted = limit.min(PAGE_PAIRS);
            let page = self.unblocked_page(&cursor, wanted, &mut snapshot).await?;
            let is_full = page.pairs.len() >= wanted as usize;
            for pair in page.pairs {
                let (key, value) = self.settle(pair, &mut snapshot).await?;
                cursor.start = [&key[..], &[0]].concat().into();
                let Some(value) = value else { continue };
                limit = limit.saturating_sub(1);
                if !visit(self.scope.user_key(&key), &value)? {
                    return Ok(());
                }
            }
            if is_full {
                cursor.region_key = self.scope.region_key(&cursor.start);
            } else if !self.advance(&mut cursor, page.region_end) {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether `[start, end)` has a key or a lock in its first `regions`. Leaves locks alone.
    pub(super) async fn has_key_in(&self, start: &[u8], end: &[u8], regions: usize) -> Result<bool> {
        let mut cursor = self.cursor(start, end);
        for _ in 0..regions {
            let page = match self.scope.mode {
                // A store that left the long values of transactions out would read them all.
                Mode::Raw => self.raw_page(&cursor, 1, client::direct_context()).await?,
                Mode::Txn => self.txn_page(&cursor, 1, &Snapshot::at(u64::MAX)).await?,
            };
            let is_key = |pair: &KvPair| match &pair.error {
                Some(error) => error.locked.is_some(),
                None => !self.scope.is_stored_version(&pair.key),
            };
            let has_key = page.pairs.iter().any(is_key);
            if has_key || !self.advance(&mut cursor, page.region_end) {
                return Ok(has_key);
            }
        }
        Ok(false)
    }

    async fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot::at(if self.scope.mode == Mode::Txn { self.stores.timestamp().await? } else { 0 }))
    }

    pub(super) fn cursor(&self, start: &[u8], end: &[u8]) -> Cursor {
        let start = self.scope.full_key(start);
        Cursor { region_key: self.scope.region_key(&start), start, end: self.scope.full_end(end) }
    }

    /// Moves the cursor to the next region. Returns false if the range has none.
    pub(super) fn advance(&self, cursor: &mut Cursor, region_end: Bytes) -> bool {
        cursor.region_key = region_end;
        !cursor.region_key.is_empty()
            && (cursor.end.is_empty() || cursor.region_key < self.scope.region_key(&cursor.end))
    }

    async fn page(&self, cursor: &Cursor, limit: u32, snapshot: &Snapshot) -> Result<Page> {
        match self.scope.mode {
            Mode::Raw => self.raw_page(cursor, limit, None).await,
            Mode::Txn => self.txn_page(cursor, limit, snapshot).await,
        }
    }

    /// Reads a page. A lock that is being written fails the whole request, which is then repeated.
    async fn unblocked_page(&self, cursor: &Cursor, limit: u32, snapshot: &mut Snapshot) -> Result<Page> {
        let mut wait = Wait::new(self.lock_wait);
        loop {
            let mut page = self.page(cursor, limit, snapshot).await?;
            let Some(error) = page.error.take() else { return Ok(page) };
            self.pass_lock(&lock_of(error)?, Some(&mut *snapshot), &mut wait).await?;
        }
    }

    /// Returns a pair's full key and its value. A locked key may turn out to have none.
    async fn settle(&self, pair: KvPair, snapshot: &mut Snapshot) -> Result<(Bytes, Option<Bytes>)> {
        let Some(error) = pair.error else { return Ok((pair.key, Some(pair.value))) };
        let key = lock_of(*error)?.key;
        let value = self.txn_get(&key, snapshot).await?;
        Ok((key, value))
    }

    /// Sends a request to the leader of the region of a full key, with retries.
    pub(super) async fn send<C: RegionCommand>(&self, key: &[u8], command: C) -> Result<C::Response> {
        Ok(self.send_at(&self.scope.region_key(key), command).await?.0)
    }

    /// Like [`Self::send`], for a key in the form of region bounds. Also returns the region's end key.
    pub(super) async fn send_at<C: RegionCommand>(&self, at: &[u8], mut command: C) -> Result<(C::Response, Bytes)> {
        command.context().get_or_insert_default().keyspace_id = self.scope.keyspace.unwrap_or(0);
        let (response, region) = self.stores.call(at, b"", command).await?;
        Ok((response, region.range.end))
    }
}

/// Converts the error text of a response into a failure.
pub(super) fn check_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { bail!(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_prefixes_keys_and_bounds_ranges() {
        let scope = |mode, keyspace| Scope { mode, keyspace };
        let cases: [(Scope, &[u8], &[u8]); 5] = [
            (scope(Mode::Raw, None), b"k", b""),
            (scope(Mode::Txn, None), b"k", b""),
            (scope(Mode::Raw, Some(0)), b"r\0\0\0k", b"r\0\0\x01"),
            (scope(Mode::Txn, Some(0x1FF)), b"x\0\x01\xffk", b"x\0\x02\0"),
            (scope(Mode::Txn, Some(0xFF_FFFF)), b"x\xff\xff\xffk", b"y"),
        ];
        for (scope, full_key, end) in cases {
            assert_eq!((&scope.full_key(b"k")[..], &scope.full_end(b"")[..]), (full_key, end), "{scope:?}");
            assert_eq!((scope.user_key(full_key), &scope.full_end(b"k")[..]), (&b"k"[..], full_key), "{scope:?}");
            let is_plain = scope.region_key(full_key) == full_key;
            assert_eq!(is_plain, scope.mode == Mode::Raw && scope.keyspace.is_none(), "{scope:?}");
        }
    }
}

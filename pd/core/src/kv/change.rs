//! State changes in the journal's encoding.
//!
//! A journal record and a snapshot are both batches of changes, and replaying them rebuilds the state. Integers are
//! little-endian. Byte strings have a 32-bit length prefix.
//!
//! ```text
//! 1 put         key value create_revision:i64 mod_revision:i64 version:i64 lease:i64
//! 2 delete      key revision:i64
//! 3 put region  id:u64 metapb.Region
//! 4 drop region id:u64
//! 5 put lease   id:i64 ttl_seconds:i64
//! 6 drop lease  id:i64
//! 7 revision    revision:i64                  (the history starts after this revision)
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Largest revision or version that decodes. No cluster reaches it, and adding to it cannot overflow.
const COUNTER_MAX: i64 = i64::MAX / 2;

/// A key's value and its etcd metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Record {
    pub value: Bytes,
    pub create_revision: i64,
    pub mod_revision: i64,
    /// Number of puts since the key was created, including the first.
    pub version: i64,
    /// The lease that the key is attached to; 0 for none.
    pub lease: i64,
}

/// One change of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Change {
    /// Sets a key.
    Put { key: Bytes, record: Record },
    /// Deletes a key at `revision`.
    Delete { key: Bytes, revision: i64 },
    /// Stores an encoded `metapb.Region`.
    PutRegion { id: u64, meta: Bytes },
    /// Deletes a region that was merged or overlapped by newer ones.
    DropRegion { id: u64 },
    /// Grants a lease of `ttl` seconds.
    PutLease { id: i64, ttl: i64 },
    /// Removes a revoked or expired lease.
    DropLease { id: i64 },
    /// Drops the history up to a revision, and raises the newest revision to it.
    Revision(i64),
}

/// A change that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed change {tag} at byte {offset}")]
pub struct MalformedChange {
    /// The kind of change.
    pub tag: u8,
    /// Its offset in the batch.
    pub offset: usize,
}

impl Change {
    /// Appends the change's bytes to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Change::Put { key, record } => {
                out.put_u8(1);
                put_bytes(out, key);
                put_bytes(out, &record.value);
                out.put_i64_le(record.create_revision);
                out.put_i64_le(record.mod_revision);
                out.put_i64_le(record.version);
                out.put_i64_le(record.lease);
            }
            Change::Delete { key, revision } => {
                out.put_u8(2);
                put_bytes(out, key);
                out.put_i64_le(*revision);
            }
            Change::PutRegion { id, meta } => {
                out.put_u8(3);
                out.put_u64_le(*id);
                put_bytes(out, meta);
            }
            Change::DropRegion { id } => {
                out.put_u8(4);
                out.put_u64_le(*id);
            }
            Change::PutLease { id, ttl } => {
                out.put_u8(5);
                out.put_i64_le(*id);
                out.put_i64_le(*ttl);
            }
            Change::DropLease { id } => {
                out.put_u8(6);
                out.put_i64_le(*id);
            }
            Change::Revision(revision) => {
                out.put_u8(7);
                out.put_i64_le(*revision);
            }
        }
    }

    /// Decodes a batch of changes.
    pub fn decode_all(batch: &Bytes) -> Result<Vec<Change>, MalformedChange> {
        let mut rest = batch.clone();
        let mut changes = Vec::new();
        while rest.has_remaining() {
            let offset = batch.len() - rest.len();
            let tag = rest.get_u8();
            changes.push(decode_one(tag, &mut rest).ok_or(MalformedChange { tag, offset })?);
        }
        Ok(changes)
    }
}

fn decode_one(tag: u8, rest: &mut Bytes) -> Option<Change> {
    Some(match tag {
        1 => {
            let (key, value) = (take_copy(rest)?, take_copy(rest)?);
            let record = Record {
                value,
                create_revision: take_counter(rest)?,
                mod_revision: take_counter(rest)?,
                version: take_counter(rest)?,
                lease: take_i64(rest)?,
            };
            Change::Put { key, record }
        }
        2 => Change::Delete { key: take_copy(rest)?, revision: take_counter(rest)? },
        3 => Change::PutRegion { id: take_u64(rest)?, meta: take_bytes(rest)? },
        4 => Change::DropRegion { id: take_u64(rest)? },
        5 => Change::PutLease { id: take_i64(rest)?, ttl: take_i64(rest)? },
        6 => Change::DropLease { id: take_i64(rest)? },
        7 => Change::Revision(take_counter(rest)?),
        _ => return None,
    })
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("commands are bounded far below 4 GiB"));
    out.extend_from_slice(bytes);
}

/// Takes a byte string with a 32-bit length prefix.
pub(crate) fn take_bytes(rest: &mut Bytes) -> Option<Bytes> {
    let len = rest.try_get_u32_le().ok()? as usize;
    (rest.len() >= len).then(|| rest.split_to(len))
}

/// Takes a copy of a byte string, so that a key or value in the history does not keep its whole batch alive.
fn take_copy(rest: &mut Bytes) -> Option<Bytes> {
    take_bytes(rest).map(|bytes| Bytes::copy_from_slice(&bytes))
}

pub(crate) fn take_u64(rest: &mut Bytes) -> Option<u64> {
    rest.try_get_u64_le().ok()
}

fn take_i64(rest: &mut Bytes) -> Option<i64> {
    rest.try_get_i64_le().ok()
}

fn take_counter(rest: &mut Bytes) -> Option<i64> {
    take_i64(rest).filter(|counter| *counter <= COUNTER_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Change> {
        let record =
            Record { value: Bytes::from_static(b"v"), create_revision: 2, mod_revision: 9, version: 3, lease: -7 };
        vec![
            Change::Put { key: Bytes::from_static(b"k"), record },
            Change::Delete { key: Bytes::new(), revision: 10 },
            Change::PutRegion { id: 4, meta: Bytes::from_static(b"meta") },
            Change::DropRegion { id: 4 },
            Change::PutLease { id: 1, ttl: 60 },
            Change::DropLease { id: 1 },
            Change::Revision(11),
        ]
    }

    #[test]
    fn changes_round_trip() {
        let mut batch = BytesMut::new();
        samples().iter().for_each(|change| change.encode(&mut batch));
        assert_eq!(Change::decode_all(&batch.freeze()), Ok(samples()));
    }

    #[test]
    fn truncated_batch_is_rejected_at_every_length() {
        for sample in samples() {
            let mut batch = BytesMut::new();
            sample.encode(&mut batch);
            let batch = batch.freeze();
            for len in 1..batch.len() {
                assert!(Change::decode_all(&batch.slice(..len)).is_err(), "{sample:?} cut to {len}");
            }
        }
        assert!(Change::decode_all(&Bytes::from_static(&[99])).is_err());
    }

    #[test]
    fn revisions_and_versions_that_would_overflow_are_rejected() {
        let record = Record { value: Bytes::new(), create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
        for change in [
            Change::Revision(i64::MAX),
            Change::Delete { key: Bytes::new(), revision: i64::MAX },
            Change::Put { key: Bytes::new(), record: Record { mod_revision: i64::MAX, ..record.clone() } },
            Change::Put { key: Bytes::new(), record: Record { version: i64::MAX, ..record } },
        ] {
            let mut batch = BytesMut::new();
            change.encode(&mut batch);
            assert!(Change::decode_all(&batch.freeze()).is_err(), "{change:?}");
        }
    }
}

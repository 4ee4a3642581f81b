//! The wire format of Raft snapshots, and the chunked reads and rate limiting of their transfer.
//!
//! ```text
//!  leader's core                            connection's core                 new peer's core
//!  engine snapshot, read in chunks
//!  ── SnapshotChunk: header ─────────────▶  reserve a shard (core 0)
//!  ── SnapshotChunk: pairs … ────────────▶  buffer ─── one SST of data ─────▶  build and sync the SST
//!  ── SnapshotChunk: checksums ──────────▶  verify ─── record ──────────────▶  ingest (redo), peer serves
//!  ◀── Done ────────────────────────────────────────────────────────────────
//! ```
//!
//! As in TiKV, the first chunk holds a `MsgSnapshot` with its metadata and `RaftSnapshotData`. The key-value pairs
//! follow in `RaftSnapshotData.data`, CF by CF in key order, each key prefixed with its CF's index. The last chunk
//! holds each CF's size and checksum (`SnapshotMeta.cf_files`). On a mismatch the whole snapshot is discarded; SSTs
//! have no effect before their record is logged. A small snapshot is stored inline in the record. A waiting sender
//! sends empty chunks as keepalives, and the receiver aborts if they stop.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use engine::{EngineSnapshot, HorizonRecord, Tier};
use mvcc::Cf;
use proto::raft_serverpb;

use crate::shared::destroyed_ranges::DestroyedRange;
use crate::types::TaskError;
use crate::types::records::HorizonPart;

/// Interval of the sender's keepalives while it waits for the disk or the rate limiter.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Basalt's extension of the last chunk. Release 0.1.0 neither sends nor reads it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotExtra {
    #[prost(message, optional, tag = "1000")]
    pub(crate) gc_horizon: Option<HorizonRecord>,
    /// Release 0.2.0 neither sends nor reads this or the next field.
    #[prost(message, repeated, tag = "1001")]
    pub(crate) gc_horizon_parts: Vec<HorizonPart>,
    #[prost(message, repeated, tag = "1002")]
    pub(crate) destroyed_ranges: Vec<DestroyedRange>,
    /// Release 0.3.0 neither sends nor reads it.
    #[prost(message, repeated, tag = "1003")]
    pub(crate) range_deletes: Vec<cdc::RangeDelete>,
}

/// The size and checksum of one CF's pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CfChecksum {
    pub(crate) bytes: u64,
    checksum: u32,
}

impl CfChecksum {
    pub(crate) fn update(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += (key.len() + value.len()) as u64;
        let lengths = [key.len() as u64, value.len() as u64].map(u64::to_le_bytes).concat();
        for part in [&lengths[..], key, value] {
            self.checksum = crc32c::crc32c_append(self.checksum, part);
        }
    }

    pub(crate) fn file(self, cf: Cf) -> raft_serverpb::SnapshotCfFile {
        raft_serverpb::SnapshotCfFile { cf: cf.name().into(), size: self.bytes, checksum: self.checksum }
    }
}

/// Returns `key` prefixed with the index of its CF.
pub(crate) fn with_cf_prefix(cf: usize, key: &[u8]) -> Bytes {
    let mut prefixed = BytesMut::with_capacity(key.len() + 1);
    prefixed.put_u8(cf as u8);
    prefixed.extend_from_slice(key);
    prefixed.freeze()
}

/// Waits until the rate limiter has tokens, then takes `bytes`. A caller that is cancelled while waiting takes none.
/// Otherwise a snapshot that the receiver keeps rejecting, because another one is in progress, would use up the
/// bandwidth that the other one needs to finish.
pub(crate) async fn acquire_bandwidth(resources: &crate::shared::NodeResources, bytes: usize) {
    let io = &resources.snapshot_io;
    loop {
        let wait = io.take(executor::now(), 0);
        if wait.is_zero() {
            break;
        }
        executor::sleep(wait).await;
    }
    io.take(executor::now(), bytes as u64);
    resources.disk_budget.pace(bytes as u64).await;
}

/// Bytes of keys and values per chunk.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

type Entries = Vec<(Cf, Bytes, Bytes)>;

/// Reads about `chunk_bytes` starting at `at`. Also returns the key to continue from, if there is more.
pub(crate) fn read_chunk(
    snapshot: &EngineSnapshot,
    cf: Cf,
    at: &[u8],
    upper: &[u8],
    chunk_bytes: usize,
) -> Result<(Entries, Option<Vec<u8>>), TaskError> {
    let mut iter = snapshot.iter(cf, at, upper, Tier::Disk, false);
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut entry = iter.seek(at)?;
    while let Some((key, value)) = entry {
        if bytes >= chunk_bytes.max(1) {
            return Ok((entries, Some(key.to_vec())));
        }
        bytes += key.len() + value.len();
        entries.push((cf, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        entry = iter.next()?;
    }
    Ok((entries, None))
}

//! The index of a native log: which moments it can restore, and which files that takes.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use proto::kvrpcpb::KeyRange;

use crate::{Gap, seal};

/// Reserves a place for one native log. A node that does not see it writes nothing there.
pub const LOCK_FILE: &str = "log.lock";
/// The directory of the index files.
pub const INDEX_DIR: &str = "v1/basalt/";
/// Each store that has advanced the checkpoint has an index. The one with the highest checkpoint counts.
pub const INDEX_SUFFIX: &str = ".index";
/// A truncation is an index of what was removed: the `flushes` that have no commit after `since`.
pub const TRUNCATION_SUFFIX: &str = ".truncated";

/// The directory of the checkpoint files. Each is the index of one checkpoint, and is never replaced by a later one.
pub const CHECKPOINT_DIR: &str = "v1/checkpoints/";
/// The start of the lock file.
pub const LOCK_NOTICE: &str = "This file reserves the directory for one log backup. Do not delete it.\n";

const DATED_PREFIX: &str = "at-";
const CHECKPOINT_SUFFIX: &str = ".checkpoint";
/// The checkpoint file of a larger index has only the flushes.
const WHOLE_BYTES_MAX: usize = 16 << 10;

/// An index file, or the part of one that a store records in PD.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Index {
    /// The log has all commits after this timestamp.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// The log has all commits up to this timestamp.
    #[prost(uint64, tag = "2")]
    pub checkpoint: u64,
    /// The number of flushes of each writer.
    #[prost(btree_map = "fixed64, uint64", tag = "3")]
    pub flushes: BTreeMap<u64, u64>,
    /// The changes that the log lacks.
    #[prost(message, repeated, tag = "4")]
    pub gaps: Vec<Gap>,
    /// The stores that record their gaps.
    #[prost(uint64, repeated, tag = "5")]
    pub stores: Vec<u64>,
    /// The source cluster.
    #[prost(uint64, tag = "6")]
    pub cluster_id: u64,
    /// Whether that has API V2.
    #[prost(bool, tag = "7")]
    pub is_api_v2: bool,
    /// The user keys in the log.
    #[prost(message, repeated, tag = "8")]
    pub ranges: Vec<KeyRange>,
    /// The names of the source's keyspaces.
    #[prost(btree_map = "uint32, string", tag = "9")]
    pub keyspaces: BTreeMap<u32, String>,
    /// The highest timestamp in the flushes of each writer.
    #[prost(btree_map = "fixed64, uint64", tag = "10")]
    pub highest: BTreeMap<u64, u64>,
    /// The timestamp of the last range delete of each writer that has any.
    #[prost(btree_map = "fixed64, uint64", tag = "11")]
    pub deleted: BTreeMap<u64, u64>,
    /// Only in PD: the ranges of the latest full backups, which make up for the gaps that had `finished` by their time.
    #[prost(message, repeated, tag = "12")]
    pub backups: Vec<Gap>,
}

impl Index {
    /// Returns the path of the checkpoint file of `ts`.
    pub fn checkpoint_path(ts: u64) -> String {
        format!("{CHECKPOINT_DIR}{ts:020}{CHECKPOINT_SUFFIX}")
    }

    /// Reverses [`checkpoint_path`](Self::checkpoint_path).
    pub fn checkpoint_of(path: &str) -> Option<u64> {
        path.strip_circumfix(CHECKPOINT_DIR, CHECKPOINT_SUFFIX)?.parse().ok()
    }

    /// Returns the path that the index of checkpoint `ts` has in a storage that replaces no file.
    pub fn dated_path(ts: u64) -> String {
        format!("{INDEX_DIR}{DATED_PREFIX}{ts:020}{INDEX_SUFFIX}")
    }

    /// Reverses [`dated_path`](Self::dated_path).
    pub fn date_of(path: &str) -> Option<u64> {
        path.strip_circumfix(INDEX_DIR, INDEX_SUFFIX)?.strip_prefix(DATED_PREFIX)?.parse().ok()
    }

    /// Returns whether the checkpoint file has all of this index.
    pub fn fits_checkpoint_file(&self) -> bool {
        self.encoded_len() <= WHOLE_BYTES_MAX
    }

    /// Returns the path and the contents of this index's checkpoint file.
    pub fn checkpoint_file(&self) -> (String, Bytes) {
        let (path, flushes, highest) =
            (Index::checkpoint_path(self.checkpoint), self.flushes.clone(), self.highest.clone());
        let counts = Index { checkpoint: self.checkpoint, flushes, highest, ..Index::default() };
        let contents = seal(&path, if self.fits_checkpoint_file() { self } else { &counts });
        (path, contents)
    }

    /// Returns whether a checkpoint file can replace the index.
    pub fn is_whole(&self) -> bool {
        self.since != 0
    }

    /// Returns the timestamp of the last range delete in the flushes, or 0.
    pub fn last_range_delete(&self) -> u64 {
        self.deleted.values().copied().max().unwrap_or(0)
    }
}

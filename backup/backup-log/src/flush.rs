//! The names and the metadata of a flush.

use base::TimeStamp;
use bytes::Bytes;
use cdc::RangeDelete;
use prost::Message as _;
use proto::backup::{DataFileGroup, MetaVersion, Metadata};

use crate::sealed::{FORMAT, FORMAT_WITH_DELETES, seal_as};

/// The directory of the metadata files.
pub const METADATA_DIR: &str = "v1/backupmeta/";

/// The fields of a metadata file that describe its changes.
#[derive(prost::Message)]
pub struct Flush {
    /// The data files.
    #[prost(message, repeated, tag = "6")]
    pub file_groups: Vec<DataFileGroup>,
    /// Only in the log of a native task.
    #[prost(message, repeated, tag = "1002")]
    pub range_deletes: Vec<RangeDelete>,
    /// The highest timestamp in the writer's earlier flushes. Release 0.3.0 does not record it.
    #[prost(uint64, optional, tag = "1003")]
    pub earlier_max_ts: Option<u64>,
    /// The [`crcs`](crate::DataFile::crcs) of all data files, in order. Release 0.3.0 does not record them.
    #[prost(fixed32, repeated, tag = "1004")]
    pub crcs: Vec<u32>,
}

impl Flush {
    /// Returns the lowest and the highest timestamp that it tells anything about.
    pub fn period(&self) -> (u64, u64) {
        let files = self.file_groups.iter().map(|group| (group.min_ts, group.max_ts));
        let deletes = self.range_deletes.iter().map(|delete| (delete.intact_until.unwrap_or(delete.ts), delete.ts));
        files.chain(deletes).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or_default()
    }

    /// Returns the contents of the metadata file `path`.
    pub fn into_metadata(mut self, path: &str, store: u64, resolved_ts: u64) -> Bytes {
        let ((min_ts, max_ts), file_groups) = (self.period(), std::mem::take(&mut self.file_groups));
        let format = if self.range_deletes.is_empty() { FORMAT } else { FORMAT_WITH_DELETES };
        let metadata = Metadata {
            store_id: store as i64,
            resolved_ts,
            min_ts,
            max_ts,
            file_groups,
            meta_version: MetaVersion::V2.into(),
            files: Vec::new(),
        };
        seal_as(format, path, [metadata.encode_to_vec(), self.encode_to_vec()].concat())
    }
}

/// Ends the names of a flush's files. Timestamps would not be unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlushId {
    /// A random number for one run of a task on one node.
    pub writer: u64,
    /// Counts the writer's flushes with data, from 0.
    pub number: u64,
}

/// What the name of a metadata file of a native task tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataName {
    /// The flush.
    pub id: FlushId,
    /// Its lowest timestamp.
    pub min_ts: u64,
    /// The highest timestamp of this and all earlier flushes of the writer, so that those may be missing.
    pub max_ts: u64,
}

impl FlushId {
    /// Returns the flush of a data or metadata file.
    pub fn of(path: &str) -> Option<FlushId> {
        let mut words = path.strip_suffix(".log").or(path.strip_suffix(".meta"))?.strip_prefix("v1/")?.rsplit('-');
        let number = words.next()?.parse().ok()?;
        Some(FlushId { writer: u64::from_str_radix(words.next()?, 16).ok()?, number })
    }

    /// Returns the path of the flush's data file number `index`.
    pub fn data_path(self, store: u64, index: usize, group: &DataFileGroup) -> String {
        let time = jiff::Timestamp::from_millisecond(TimeStamp(group.max_ts).millis() as i64).unwrap_or_default();
        let kind = if group.data_files_info.iter().any(|part| part.is_meta) { "schema-meta/" } else { "" };
        format!("v1/{}/{store}/{kind}{}-{index}-{self}.log", time.strftime("%Y%m%d/%H"), group.min_ts)
    }
}

impl std::fmt::Display for FlushId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:016x}-{}", self.writer, self.number)
    }
}

impl MetadataName {
    /// Reverses `Display`, which gives the path.
    pub fn parse(path: &str) -> Option<MetadataName> {
        let mut words = path.strip_prefix(METADATA_DIR)?.split('-').map(|word| word.parse().ok());
        Some(MetadataName { id: FlushId::of(path)?, min_ts: words.next()??, max_ts: words.next()?? })
    }

    /// Returns a pattern for the path of a file that is not there.
    pub fn pattern(id: FlushId) -> String {
        format!("{METADATA_DIR}*-{id}.meta")
    }
}

impl std::fmt::Display for MetadataName {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{METADATA_DIR}{}-{}-{}.meta", self.min_ts, self.max_ts, self.id)
    }
}

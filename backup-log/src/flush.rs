//! The names and the metadata of a flush.

use base::TimeStamp;
use bytes::Bytes;
use proto::backup::{DataFileGroup, MetaVersion, Metadata};

use crate::seal;

const METADATA_DIR: &str = "v1/backupmeta/";

/// Ends the names of a flush's files. Timestamps would not be unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlushId {
    /// A random number for one run of a task on one node.
    pub writer: u64,
    /// Counts the writer's flushes with data, from 0.
    pub number: u64,
}

/// What the name of a metadata file tells.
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

    /// Returns the path and the contents of the metadata file. `highest` is for [`MetadataName::max_ts`].
    pub fn metadata(
        self,
        store: u64,
        resolved_ts: u64,
        highest: u64,
        file_groups: Vec<DataFileGroup>,
    ) -> (String, Bytes) {
        let min_ts = file_groups.iter().map(|group| group.min_ts).min().unwrap_or(0);
        let max_ts = file_groups.iter().map(|group| group.max_ts).max().unwrap_or(0);
        let (path, meta_version) =
            (MetadataName { id: self, min_ts, max_ts: highest }.to_string(), MetaVersion::V2.into());
        let metadata = Metadata {
            store_id: store as i64,
            resolved_ts,
            min_ts,
            max_ts,
            file_groups,
            meta_version,
            files: Vec::new(),
        };
        let contents = seal(&path, &metadata);
        (path, contents)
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

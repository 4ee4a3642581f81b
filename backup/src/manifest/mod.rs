//! `backupmeta`: what a backup holds, and in which files.
//!
//! Version 1 lists the files itself, and is what we write, because `br restore txn` and `raw` read no other. Version 2
//! names index files that list them.

pub(crate) mod codec;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mvcc::Cf;
use prost::Message as _;
use proto::backup::{BackupMeta, File, MetaFile, RawRange};
use proto::kvrpcpb::ApiVersion;

use crate::range::Gaps;
use crate::scope::{DEFAULT_CF, Scope};
use crate::{Archive, Damage, Error, Mode, Result};
use base::KeyRange;

pub(crate) const MANIFEST: &str = "backupmeta";
/// The value of `BackupMeta::version` in version 2.
const VERSION_MAX: i32 = 1;

/// The names of API V2 keyspaces, by id.
pub(crate) type Keyspaces = BTreeMap<u32, String>;

/// The figures of a backup, or of the part that was restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The kind of data; `None` for TiDB's tables.
    pub mode: Option<Mode>,
    /// The timestamp of the snapshot; 0 for raw data.
    pub backup_ts: u64,
    /// The timestamp after which an incremental backup starts; otherwise 0.
    pub since_ts: u64,
    /// The timestamp after which a log must have all changes to roll the backup forward; 0 if none can.
    pub log_since_ts: u64,
    /// The number of data files.
    pub files: u64,
    /// Their size in the storage.
    pub file_bytes: u64,
    /// The number of keys, including the deletes of an incremental backup.
    pub keys: u64,
    /// The size of the keys and values.
    pub bytes: u64,
    /// The XOR of the CRC-64 of each pair.
    pub checksum: u64,
    /// Whether it may lack keys of a range that was deleted while the backup ran.
    pub lacks_deleted: bool,
}

impl Summary {
    pub(crate) fn of<'a>(meta: &BackupMeta, files: impl IntoIterator<Item = &'a File>) -> Summary {
        let (backup_ts, since_ts) = (meta.end_version, meta.start_version);
        let mut sum = Summary { mode: mode_of(meta), backup_ts, since_ts, ..Default::default() };
        for file in files {
            sum.files += 1;
            sum.file_bytes = sum.file_bytes.saturating_add(file.size);
            sum.keys = sum.keys.saturating_add(file.total_kvs);
            sum.bytes = sum.bytes.saturating_add(file.total_bytes);
            sum.checksum ^= file.crc64xor;
        }
        sum
    }
}

/// When the keys were read, for a point-in-time restore. These fields extend `BackupMeta`, and are 0 if unknown.
#[derive(Clone, Copy, prost::Message)]
pub(crate) struct Period {
    /// For raw keys: the checkpoint of the log backup at the start. The backup has every write up to it.
    #[prost(uint64, tag = "1002")]
    pub(crate) log_checkpoint: u64,
    /// A timestamp after the last read.
    #[prost(uint64, tag = "1003")]
    pub(crate) finished: u64,
    /// See [`Summary::lacks_deleted`].
    #[prost(bool, tag = "1004")]
    pub(crate) lacks_deleted: bool,
}

impl Period {
    /// Returns the summary of some `files` of a backup.
    pub(crate) fn summary<'a>(self, meta: &BackupMeta, files: impl IntoIterator<Item = &'a File>) -> Summary {
        Summary { log_since_ts: self.log_since(meta), lacks_deleted: self.lacks_deleted, ..Summary::of(meta, files) }
    }

    /// See [`Summary::log_since_ts`].
    pub(crate) fn log_since(self, meta: &BackupMeta) -> u64 {
        if meta.is_raw_kv { self.log_checkpoint } else { meta.end_version }
    }
}

/// A range of user keys, and the files with its data.
#[derive(Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) range: KeyRange,
    pub(crate) files: Vec<&'a File>,
    /// The CF of its one file, if that is a pair file.
    pub(crate) further_cf: Option<Cf>,
}

/// The metadata of a finished backup.
#[derive(Default)]
pub(crate) struct Manifest {
    /// Includes what the index files list.
    pub(crate) meta: BackupMeta,
    /// Identifies the backup.
    pub(crate) digest: Bytes,
    /// The source's keyspaces in the backup's range. br and release 0.2.0 do not record them.
    pub(crate) keyspaces: Option<Keyspaces>,
    pub(crate) period: Period,
}

impl Manifest {
    /// Reads and checks the metadata.
    pub(crate) async fn load(archive: &Archive) -> Result<Manifest> {
        let Some(stored) = archive.read(MANIFEST).await? else {
            archive.check_bucket().await?;
            return Err(Error::NoManifest(archive.to_string()));
        };
        let mut meta = codec::decode(archive, MANIFEST, &stored)?;
        if !(0..=VERSION_MAX).contains(&meta.version) {
            return Err(unsupported("its metadata has a newer version"));
        }
        read_indexes(archive, &mut meta).await?;
        let keyspaces = codec::decode_keyspaces(archive, &stored)?;
        Ok(Manifest {
            meta,
            keyspaces,
            period: codec::decode_period(archive, &stored),
            digest: external_storage::sha256(&stored),
        })
    }

    /// Groups the files of a raw or transactional backup by their range, in key order. Pair files follow, CF by CF.
    pub(crate) fn pieces(&self, scope: &Scope) -> Result<Vec<Piece<'_>>> {
        let mut by_range = BTreeMap::<_, Vec<&File>>::new();
        for file in &self.meta.files {
            let further_cf = scope.further_cfs().iter().copied().find(|cf| cf.name() == file.cf);
            by_range.entry((further_cf, &file.start_key, &file.end_key)).or_default().push(file);
        }
        let (mut gaps, mut pieces) = (BTreeMap::<Option<Cf>, Gaps>::new(), Vec::new());
        for ((further_cf, start, end), files) in by_range {
            let range = KeyRange { start: start.clone(), end: end.clone() };
            let count = |cf: &str| files.iter().filter(|file| file.cf == cf).count();
            let long_values = if scope.mode == Mode::Txn { count(DEFAULT_CF).min(1) } else { 0 };
            let is_new = gaps.entry(further_cf).or_insert_with(|| Gaps::new(&KeyRange::default())).fill(&range);
            if !is_new || count(further_cf.map_or(scope.mode.cf(), Cf::name)) != 1 || files.len() != 1 + long_values {
                return Err(Error::Invalid(format!("{MANIFEST} is damaged: the files of {range} do not fit together")));
            }
            pieces.push(Piece { range, files, further_cf });
        }
        Ok(pieces)
    }
}

/// Returns the metadata of a backup of `scope`, without timestamps and files.
pub(crate) fn describe(scope: &Scope, cluster_id: u64) -> BackupMeta {
    let KeyRange { start: start_key, end: end_key } = scope.range.clone();
    BackupMeta {
        cluster_id,
        br_version: format!("{} {}", codec::WRITER, env!("CARGO_PKG_VERSION")),
        is_raw_kv: scope.mode == Mode::Raw,
        is_txn_kv: scope.mode == Mode::Txn,
        // br reads this field only in raw mode, and its transactional backups cover all keys.
        raw_ranges: vec![RawRange { start_key, end_key, cf: scope.mode.cf().into() }],
        api_version: scope.api as i32,
        ..Default::default()
    }
}

/// Adds a pair file to metadata from [`describe`]. Its CF gets a range too, so that release 0.4.0 refuses the backup.
pub(crate) fn add_pair_file(meta: &mut BackupMeta, file: File) {
    if meta.raw_ranges.iter().all(|range| range.cf != file.cf) {
        let range = RawRange { cf: file.cf.clone(), ..meta.raw_ranges[0].clone() };
        meta.raw_ranges.push(range);
    }
    meta.files.push(file);
}

/// Reverses [`describe`].
///
/// # Errors
/// [`Error::Tables`] for a backup of tables.
pub(crate) fn scope_of(meta: &BackupMeta) -> Result<Scope> {
    let mode = mode_of(meta).ok_or(Error::Tables)?;
    let api = ApiVersion::try_from(meta.api_version).map_err(|_| unsupported("its API version is unknown"))?;
    let keys = |range: &RawRange| KeyRange::new(&range.start_key, &range.end_key);
    let scope = Scope { mode, api, range: meta.raw_ranges.first().map(keys).unwrap_or_default() };
    let is_further =
        |range: &RawRange| keys(range) == scope.range && scope.further_cfs().iter().any(|cf| cf.name() == range.cf);
    let is_supported = match &meta.raw_ranges[..] {
        [] => mode == Mode::Txn,
        [first, others @ ..] => first.cf == mode.cf() && others.iter().all(is_further),
    };
    if !is_supported {
        return Err(unsupported("it must have one key range, and br's raw data must be in the column family default"));
    }
    Ok(scope)
}

fn mode_of(meta: &BackupMeta) -> Option<Mode> {
    if meta.is_raw_kv { Some(Mode::Raw) } else { meta.is_txn_kv.then_some(Mode::Txn) }
}

fn unsupported(why: &str) -> Error {
    Error::Invalid(format!("this backup is not supported: {why}"))
}

/// Checks all index files, and moves the data files and ranges that they list into `meta`.
async fn read_indexes(archive: &Archive, meta: &mut BackupMeta) -> Result<()> {
    let roots = [&mut meta.file_index, &mut meta.raw_range_index, &mut meta.schema_index, &mut meta.ddl_indexes];
    let mut pending: Vec<MetaFile> = roots.into_iter().filter_map(Option::take).collect();
    let (mut seen, mut damages) = (BTreeSet::new(), Vec::new());
    while let Some(index) = pending.pop() {
        meta.files.extend(index.data_files);
        meta.raw_ranges.extend(index.raw_ranges);
        for file in index.meta_files.into_iter().filter(|file| seen.insert(file.name.clone())) {
            match read_index(archive, file).await? {
                Ok(child) => pending.push(child),
                Err(damage) => damages.push(damage),
            }
        }
    }
    if damages.is_empty() { Ok(()) } else { Err(Error::Damaged(damages)) }
}

/// Unlike that of a data file, the SHA-256 of an index file covers the decrypted bytes.
async fn read_index(archive: &Archive, file: File) -> Result<Result<MetaFile, Damage>> {
    let File { name, size: expected, sha256, cipher_iv, .. } = file;
    let Some(stored) = archive.read(&name).await? else { return Ok(Err(Damage::Missing { name })) };
    let bytes = stored.len() as u64;
    let plain = archive.decrypt(&cipher_iv, stored).filter(|plain| external_storage::sha256(plain) == sha256);
    Ok(match plain.and_then(|plain| MetaFile::decode(plain).ok()) {
        Some(index) => Ok(index),
        None if bytes < expected => Err(Damage::Truncated { name, bytes, expected }),
        None => Err(Damage::Altered { name }),
    })
}

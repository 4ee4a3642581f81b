//! The last restore into a range, as recorded in PD's etcd. It lets an interrupted restore continue in a range that is
//! no longer empty, and shows which incremental backup may follow.

use bytes::Bytes;
use client::Failure;
use prost::Message as _;

use super::placement::Placement;
use super::{ExistingKeys, KeyspaceMatch, Run};
use crate::cluster::Depth;
use crate::manifest::Manifest;
use crate::scope::Scope;
use crate::{Error, Result};
use base::KeyRange;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Record {
    /// The SHA-256 of `backupmeta`.
    #[prost(bytes = "bytes", tag = "1")]
    digest: Bytes,
    /// The id of the cluster that was backed up.
    #[prost(uint64, tag = "2")]
    source: u64,
    #[prost(uint64, tag = "3")]
    backup_ts: u64,
    /// Whether the range holds nothing but the backup's keys, so that checksums can be compared.
    #[prost(bool, tag = "4")]
    pub(super) is_exclusive: bool,
    /// The number of pieces at the start of the range that were restored. Their keys may have been deleted since.
    #[prost(uint64, tag = "5")]
    pub(super) loaded_pieces: u64,
    #[prost(bool, tag = "6")]
    pub(super) is_finished: bool,
    /// Whether the last finished restore left no key in the range. Otherwise an empty range has lost its keys.
    #[prost(bool, tag = "7")]
    pub(super) was_left_empty: bool,
    /// How keyspaces were matched: empty for by name, `id`, or the id in the source.
    #[prost(string, tag = "8")]
    keyspace_match: String,
    /// The moment to which a log has rolled the backup forward, or 0.
    #[prost(uint64, tag = "9")]
    restored_ts: u64,
    /// After incremental backups: the start of the first. They have no range deletions since then.
    #[prost(uint64, tag = "10")]
    pub(super) chain_start: u64,
    /// The range may have keys from elsewhere, so it cannot be rolled forward to a moment.
    #[prost(bool, tag = "11")]
    has_other_keys: bool,
    /// The highest timestamp at which the restore writes; 0 before it begins, and in release 0.3.0.
    #[prost(uint64, tag = "12")]
    pub(super) written_ts: u64,
    /// Once only the log's rows are left to write: the keys before this one equal the moment.
    #[prost(bytes = "bytes", optional, tag = "13")]
    pub(super) next_key: Option<Bytes>,
    /// The rows before that key.
    #[prost(uint64, tag = "14")]
    pub(super) replayed_keys: u64,
    /// The SHA-256 of the ranges that were skipped; empty if none were.
    #[prost(bytes = "bytes", tag = "15")]
    skipped: Bytes,
}

impl Record {
    /// Returns the record of an unfinished restore of no backup.
    pub(super) fn of_clearing() -> Record {
        Record { digest: "clearing".into(), ..Record::default() }
    }

    fn new(Manifest { digest, meta, .. }: &Manifest) -> Record {
        Record { digest: digest.clone(), source: meta.cluster_id, backup_ts: meta.end_version, ..Default::default() }
    }

    /// Notes the ranges that this run skips. Returns `false` if it continues a run that has skipped others.
    pub(super) fn skip(&mut self, ranges: &[KeyRange]) -> bool {
        let text: String =
            ranges.iter().map(|range| format!("{} {} ", hex::encode(&range.start), hex::encode(&range.end))).collect();
        let digest = if ranges.is_empty() { Bytes::new() } else { external_storage::sha256(text.as_bytes()) };
        let fits = std::mem::replace(&mut self.skipped, digest) == self.skipped || self.written_ts == 0;
        self.has_other_keys |= !fits;
        fits
    }

    /// The range is about to differ from the backup, so a later run must not compare them.
    pub(super) fn begin_replay(&mut self, to: u64) {
        (self.is_exclusive, self.restored_ts, self.backup_ts) = (false, to, to);
    }
}

/// Why a restore may not write to its range.
#[derive(Debug, PartialEq, Eq)]
enum Refusal {
    NotEmpty,
    NoBase,
}

/// Returns a name for the keys of `scope`.
pub(super) fn range_id(Scope { mode, range, .. }: &Scope) -> String {
    let text = format!("{} {} {}", mode.cf(), hex::encode(&range.start), hex::encode(&range.end));
    hex::encode(external_storage::sha256(text.as_bytes()).slice(..16))
}

impl Run<'_> {
    /// Checks that the range may be written, and returns the record to continue from.
    pub(super) async fn admit(&self, placement: &Placement) -> Result<Record> {
        let get = async || Ok(self.cluster.pd.etcd_get(&self.record_key()).await?);
        let last = self.cluster.retry("look for an earlier restore", get).await?;
        let mut last = last.and_then(|entry| Record::decode(entry.value).ok());
        let keyspace_match = match self.options.keyspace_match {
            KeyspaceMatch::Name => String::new(),
            KeyspaceMatch::Id => "id".into(),
            KeyspaceMatch::SourceId(id) => id.to_string(),
        };
        let (existing, since) = (self.options.existing_keys, self.manifest.meta.start_version);
        if existing == ExistingKeys::Replace {
            self.check_replaceable()?;
        }
        let is_empty = !self.cluster.has_keys(&self.scope, Depth::AnyKey).await?;
        let is_same = |last: &Record| !last.is_finished && last.digest == self.manifest.digest;
        if let Some(last) = last.as_mut().filter(|last| since != 0 || (self.restored_ts != 0 && is_same(last))) {
            self.review(last, placement).await?;
        }
        if let Some(last) = last.as_mut().filter(|last| last.restored_ts != self.restored_ts) {
            (last.next_key, last.replayed_keys) = (None, 0);
        }
        if existing == ExistingKeys::Replace {
            let continues = |last: &Record| {
                is_same(last)
                    && !last.has_other_keys
                    && last.keyspace_match == keyspace_match
                    && self.restored_ts >= last.restored_ts.max(1)
            };
            let last = last.filter(continues).filter(|last| last.written_ts != 0 && !is_empty);
            return Ok(last.unwrap_or(Record { keyspace_match, is_exclusive: true, ..Record::new(self.manifest) }));
        }
        // A moment has no other keys.
        let may_merge = existing == ExistingKeys::Merge && self.restored_ts == 0;
        // An interrupted run with another match has left the keys of other keyspaces.
        let last = last.filter(|last| last.is_finished || last.keyspace_match == keyspace_match);
        let last = last.filter(|last| self.restored_ts == 0 || !last.has_other_keys);
        let is_ahead = |last: &&Record| is_same(last) && last.restored_ts > self.restored_ts;
        if let Some(ahead) = last.as_ref().filter(is_ahead).filter(|_| !is_empty) {
            let to = crate::Moment(ahead.restored_ts);
            return Err(Error::Invalid(format!(
                "an interrupted restore has left keys of {to}; finish it, or give --replace with a full backup"
            )));
        }
        let earlier = last.as_ref().map(|last| last.chain_start).filter(|start| *start != 0);
        let chain_start = since.min(earlier.unwrap_or(u64::MAX));
        match decide(self.manifest, last, is_empty, may_merge) {
            Ok(record) => Ok(Record { keyspace_match, chain_start, ..record }),
            Err(Refusal::NotEmpty) if self.restored_ts != 0 => Err(Error::NotReplaced(self.scope.range.to_string())),
            Err(Refusal::NoBase) if self.restored_ts != 0 => Err(Error::OtherBase),
            Err(Refusal::NotEmpty) => Err(Error::NotEmpty(self.scope.range.to_string())),
            Err(Refusal::NoBase) => Err(Error::NoBase(since)),
        }
    }

    /// Notes in the record of the last restore whether others have written to its range since.
    async fn review(&self, last: &mut Record, placement: &Placement) -> Result<()> {
        let has_changed = Box::pin(self.has_changed_since(placement, last.written_ts)).await?;
        // A base may be restored days before its next incremental backup, while an interrupted restore holds GC back.
        last.has_other_keys |= has_changed.unwrap_or(!last.is_finished && last.written_ts != 0);
        last.has_other_keys |= last.is_finished && !last.skipped.is_empty();
        if has_changed.is_none() && !last.has_other_keys && self.restored_ts != 0 {
            self.progress
                .note("warning: cannot tell whether the range has changed since the last restore; any changes stay");
        }
        Ok(())
    }

    fn check_replaceable(&self) -> Result<()> {
        let refusal = if self.manifest.meta.start_version != 0 {
            "--replace needs a full backup; give it when you restore that, and omit it for the incremental ones"
        } else if !self.scope.is_versioned() {
            "--replace needs API V2 for raw keys; delete the range's keys instead"
        } else {
            return Ok(());
        };
        Err(Error::Invalid(refusal.into()))
    }

    pub(super) async fn save(&self, record: &Record) -> Result<()> {
        self.store(self.record_key(), record.encode_to_vec().into()).await
    }

    pub(super) async fn store(&self, key: Bytes, value: Bytes) -> Result<()> {
        let pd = &self.cluster.pd;
        let put = async || {
            let current = pd.etcd_get(&key).await?.unwrap_or_default();
            let is_saved =
                current.value == value || pd.etcd_swap(&key, current.mod_revision, Some(value.clone())).await?;
            if is_saved { Ok(()) } else { Err(Failure::Transient("the record changed concurrently".into())) }
        };
        self.cluster.retry("record the progress", put).await
    }

    fn record_key(&self) -> Bytes {
        format!("/basalt/restore/record/{}", self.id).into()
    }
}

fn decide(manifest: &Manifest, last: Option<Record>, is_empty: bool, is_allowed: bool) -> Result<Record, Refusal> {
    let (new, meta) = (Record::new(manifest), &manifest.meta);
    let is_incremental = meta.start_version != 0;
    // The changes since an earlier time include those since the last restore.
    let is_base = |last: &Record| {
        last.is_finished
            && last.source == new.source
            && (meta.start_version..=meta.end_version).contains(&last.backup_ts)
    };
    match last.filter(|last| !is_empty || last.was_left_empty) {
        _ if is_empty && !is_incremental => Ok(Record { is_exclusive: true, ..new }),
        Some(last) if last.digest == new.digest && !last.is_finished => {
            Ok(Record { is_exclusive: last.is_exclusive && !is_allowed, ..last })
        }
        Some(last) if is_incremental && is_base(&last) => {
            Ok(Record { was_left_empty: is_empty, has_other_keys: last.has_other_keys, ..new })
        }
        _ if is_allowed => Ok(Record { has_other_keys: true, ..new }),
        _ => Err(if is_incremental { Refusal::NoBase } else { Refusal::NotEmpty }),
    }
}

#[cfg(test)]
mod tests {
    use proto::backup::BackupMeta;

    use super::*;

    #[test]
    fn only_an_empty_range_an_interrupted_run_or_a_base_admits_a_restore() {
        let last = |digest: &'static str, source, backup_ts, is_finished| {
            Some(Record {
                digest: digest.into(),
                source,
                backup_ts,
                is_exclusive: true,
                loaded_pieces: 3,
                is_finished,
                was_left_empty: digest == "empty",
                ..Record::default()
            })
        };
        // The backup is "new", of cluster 1 at timestamp 20. The result is whether it is exclusive, and where it starts.
        for (since_ts, last, is_empty, is_allowed, expected) in [
            (0, None, true, false, Ok((true, 0))),
            (0, None, false, false, Err(Refusal::NotEmpty)),
            (0, None, false, true, Ok((false, 0))),
            (0, last("new", 1, 20, false), false, false, Ok((true, 3))),
            (0, last("new", 1, 20, false), false, true, Ok((false, 3))),
            (0, last("new", 1, 20, false), true, false, Ok((true, 0))),
            (0, last("new", 1, 20, true), false, false, Err(Refusal::NotEmpty)),
            (0, last("old", 1, 10, false), false, false, Err(Refusal::NotEmpty)),
            (10, None, true, false, Err(Refusal::NoBase)),
            (10, None, false, true, Ok((false, 0))),
            (10, last("old", 1, 10, true), false, false, Ok((false, 0))),
            (10, last("old", 1, 10, true), true, false, Err(Refusal::NoBase)),
            (10, last("new", 1, 20, false), true, false, Err(Refusal::NoBase)),
            (10, last("empty", 1, 10, true), true, false, Ok((false, 0))),
            (10, last("old", 1, 15, true), false, false, Ok((false, 0))),
            (10, last("old", 1, 10, false), false, false, Err(Refusal::NoBase)),
            (10, last("old", 1, 9, true), false, false, Err(Refusal::NoBase)),
            (10, last("old", 1, 21, true), false, false, Err(Refusal::NoBase)),
            (10, last("old", 2, 10, true), false, false, Err(Refusal::NoBase)),
        ] {
            let case = format!("{since_ts} {last:?} {is_empty} {is_allowed}");
            let meta = BackupMeta { cluster_id: 1, start_version: since_ts, end_version: 20, ..Default::default() };
            let decided =
                decide(&Manifest { meta, digest: "new".into(), ..Default::default() }, last, is_empty, is_allowed);
            assert_eq!(decided.map(|record| (record.is_exclusive, record.loaded_pieces)), expected, "{case}");
        }
    }
}

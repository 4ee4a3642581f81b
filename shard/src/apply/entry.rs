//! Applies committed entries. Each entry yields changes in a write batch, or an error that is the same on all replicas.

use base::{RegionId, StoreId, hash};
use bytes::Bytes;
use cdc::RangeDelete;
use engine::{EncodedBatch, data_range};
use mvcc::Cf;
use proto::metapb;
use proto::raft_cmdpb::{AdminCmdType, AdminRequest};
use proto::raft_serverpb::MergeState;
use raftstore::command::{Admin, CfName, Command, Header, WriteOp};
use raftstore::epoch::{CommandKind, check_epoch};
use raftstore::eraftpb::{ConfChangeV2, Entry};
use raftstore::flashback;

use crate::apply::admin::peer_changes;
use crate::apply::import::check_import;
use crate::peer::{PeerMeta, WriteStats, epoch_not_match, erase_range, fold_region};
use crate::types::range_deletes;
use crate::types::{RegionError, flashback_error};

/// The outcome of applying an entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// The entry's changes, if any, are in the batch.
    Done,
    /// The entry was rejected and changed nothing. Every replica rejects it.
    Refused(RegionError),
    /// PrepareMerge or RollbackMerge.
    Merging {
        /// The region with its new epoch.
        region: metapb::Region,
        /// The prepared merge; `None` after a rollback.
        merge: Option<MergeState>,
    },
    /// PrepareFlashback or FinishFlashback, with the updated region.
    Flashback(metapb::Region),
    /// A split, with all resulting regions in key order, including the parent.
    Split(Vec<metapb::Region>),
    /// ComputeHash: every replica pins its data at this index for a comparison.
    Hash { session: Option<u64> },
    /// A conf change.
    ConfChange {
        /// The change to pass to Raft.
        change: ConfChangeV2,
        /// The region with its new peers.
        region: metapb::Region,
    },
}

/// The outcome of an entry and the amount of data that it wrote.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    pub(crate) outcome: Outcome,
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// The part of `bytes` in the lock and write CFs.
    pub(crate) txn_bytes: u64,
    /// See [`WriteStats::oldest_ts`].
    pub(crate) oldest_ts: Option<u64>,
    pub(crate) range_deletes: Vec<RangeDelete>,
    /// Hash of the written data, for the apply hash.
    write_hash: u64,
}

impl Applied {
    fn without_writes(outcome: Outcome) -> Applied {
        Applied { outcome, bytes: 0, keys: 0, txn_bytes: 0, oldest_ts: None, range_deletes: Vec::new(), write_hash: 0 }
    }
}

/// Applies `entry` to `meta` and adds its changes to `batch`.
///
/// The caller writes the batch and creates the peers that result from a split. A valid ingestion is skipped, which is
/// safe only if no other replica applies it; see `import::lost`.
///
/// # Panics
/// If the entry does not follow `meta.applied_index` or cannot be decoded. Continuing would make replicas diverge.
pub(crate) fn apply_entry(meta: &mut PeerMeta, entry: &Entry, batch: &mut EncodedBatch) -> Applied {
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    advance(meta, entry, |meta| match command {
        Command::Empty => Applied::without_writes(Outcome::Done),
        Command::Write(write) => match check_changes(meta, &write.header, &write.ops) {
            Err(error) => Applied::without_writes(Outcome::Refused(error)),
            Ok(()) => write_ops(&write.ops, batch, meta),
        },
        Command::Admin(admin) => apply_admin(meta, *admin),
        Command::Ingest(ingest) => {
            let error = check_import(meta, &ingest).err().unwrap_or(RegionError::Undetermined);
            Applied::without_writes(Outcome::Refused(error))
        }
    })
}

/// Moves the applied index to `entry`, runs `apply`, and adds its result to the apply hash.
pub(super) fn advance(meta: &mut PeerMeta, entry: &Entry, apply: impl FnOnce(&mut PeerMeta) -> Applied) -> Applied {
    assert_eq!(entry.index, meta.applied_index + 1, "entries of {:?} must be applied in order", meta.region_id());
    meta.applied_index = entry.index;
    meta.applied_term = entry.term;
    let applied = apply(meta);
    meta.apply_hash.add(entry.index, digest(&applied.outcome, applied.write_hash));
    applied
}

/// Returns whether `entry` is a BatchSplit or a CommitMerge.
///
/// # Panics
/// As [`apply_entry`].
pub(crate) fn is_split_or_merge(entry: &Entry) -> bool {
    let kind = || Command::admin_type(entry).expect("a committed entry must be a valid command");
    !Command::is_write(entry) && matches!(kind(), Some(AdminCmdType::BatchSplit | AdminCmdType::CommitMerge))
}

/// Checks a command's header against the region's epoch and flashback state.
///
/// # Errors
/// The region error that every replica returns for the entry.
pub(crate) fn check_header(meta: &PeerMeta, header: &Header, kind: CommandKind) -> Result<(), RegionError> {
    if check_epoch(&header.epoch, &meta.region, kind).is_err() {
        return Err(epoch_not_match(meta, vec![(*meta.region).clone()]));
    }
    if !flashback::accepts(&meta.region, kind, header.flags) {
        return Err(flashback_error(&meta.region));
    }
    Ok(())
}

/// Checks that a write is valid for the region: its merge state, epoch, flashback state and key range.
///
/// # Errors
/// The region error that every replica returns for the entry.
pub(crate) fn check_changes(
    meta: &PeerMeta,
    header: &Header,
    ops: &[WriteOp<impl AsRef<[u8]>>],
) -> Result<(), RegionError> {
    if meta.merge.is_some() {
        return Err(RegionError::Merging(meta.region_id()));
    }
    check_header(meta, header, CommandKind::Data)?;
    for op in ops {
        let (first, last) = match op.borrowed() {
            WriteOp::Put { key, .. } | WriteOp::Delete { key, .. } => (key, None),
            WriteOp::DeleteRange { start, end, .. } => (start, Some(end)),
        };
        let region = &meta.region;
        let starts_inside = base::keys::contains(&region.start_key, &region.end_key, first);
        let is_past = |end: &&[u8]| base::keys::ends_before(&region.end_key, end);
        let outside = if starts_inside { last.filter(is_past) } else { Some(first) };
        if let Some(key) = outside {
            return Err(RegionError::KeyNotInRegion { key: key.to_vec(), region: Box::new((**region).clone()) });
        }
    }
    Ok(())
}

/// Adds checked operations to `batch`, updates the region's statistics, and hashes the writes.
pub(crate) fn write_ops(ops: &[WriteOp<&[u8]>], batch: &mut EncodedBatch, meta: &mut PeerMeta) -> Applied {
    let (applied, written) = encode_ops(ops, batch, &meta.region);
    meta.record_writes(written);
    applied
}

pub(super) fn encode_ops(
    ops: &[WriteOp<&[u8]>],
    batch: &mut EncodedBatch,
    region: &metapb::Region,
) -> (Applied, WriteStats) {
    let (mut applied, mut written) = (Applied::without_writes(Outcome::Done), WriteStats::default());
    let mut batch = HashingBatch::new(batch);
    for op in ops {
        match op {
            WriteOp::Put { cf, key, value } => {
                batch.put_data(to_cf(*cf), key, value);
                let bytes = (key.len() + value.len()) as u64;
                applied.bytes += bytes;
                applied.txn_bytes += if *cf == CfName::Default { 0 } else { bytes };
                applied.keys += 1;
                written.put(to_cf(*cf), key, bytes);
            }
            WriteOp::Delete { cf, key } => {
                batch.delete_data(to_cf(*cf), key);
                written.delete(to_cf(*cf));
                applied.keys += 1;
            }
            WriteOp::DeleteRange { notify_only: true, ts: 0, .. } => {}
            WriteOp::DeleteRange { notify_only: true, start, end, ts, .. } => {
                let [start, end] = [start, end].map(|bound| Bytes::copy_from_slice(bound));
                applied.range_deletes.push(RangeDelete { is_import: true, ..RangeDelete::unknown(start, end, *ts) });
            }
            WriteOp::DeleteRange { cf, start, end, ts, .. } => {
                let end = if end.is_empty() { &region.end_key[..] } else { end };
                if *ts != 0 {
                    let [start, end] = [start, end].map(Bytes::copy_from_slice);
                    applied.range_deletes.push(RangeDelete { start, end, ts: *ts, ..Default::default() });
                }
                let (start, end) = data_range(start, end);
                batch.delete_range(to_cf(*cf), &start, &end);
                if start < end {
                    written.delete_range(start, end);
                }
            }
        }
    }
    // The hash leaves the records out, because a replica of release 0.3.0 writes none.
    range_deletes::put(batch.batch, &applied.range_deletes);
    applied.oldest_ts = written.oldest_ts();
    (Applied { write_hash: batch.hash, ..applied }, written)
}

pub(crate) fn to_cf(name: CfName) -> Cf {
    match name {
        CfName::Default => Cf::Default,
        CfName::Lock => Cf::Lock,
        CfName::Write => Cf::Write,
    }
}

/// Returns the outcome of an admin command. The caller changes the region accordingly.
fn apply_admin(meta: &PeerMeta, admin: Admin) -> Applied {
    let kind = CommandKind::Admin(admin.request.cmd_type());
    if let Err(error) = check_header(meta, &admin.header, kind) {
        return Applied::without_writes(Outcome::Refused(error));
    }
    if let Some(outcome) = merge_step(meta, &admin.request) {
        return Applied::without_writes(outcome);
    }
    if let Some(prepare) = admin.request.prepare_flashback {
        return Applied::without_writes(Outcome::Flashback(flashback::prepare(&meta.region, prepare.start_ts)));
    }
    if admin.request.finish_flashback.is_some() {
        return Applied::without_writes(Outcome::Flashback(flashback::finish(&meta.region)));
    }
    if admin.request.cmd_type() == proto::raft_cmdpb::AdminCmdType::ComputeHash {
        let request = admin.request.compute_hash.unwrap_or_default();
        // The context has three numbers, of which the last names a comparison. Entries of older releases may have two.
        let session = request.context.as_chunks().0.get(2).copied().map(u64::from_be_bytes);
        return Applied::without_writes(Outcome::Hash { session });
    }
    if let (Some(changes), Some(change)) = (peer_changes(&admin.request), admin.conf_change) {
        let next = raftstore::membership::change_peers(&meta.region, &changes);
        return Applied::without_writes(match next {
            Ok(region) => Outcome::ConfChange { change, region },
            Err(_) => Outcome::Refused(RegionError::StaleCommand),
        });
    }
    let split = admin.request.splits.as_ref().map(|splits| raftstore::split::split_region(&meta.region, splits));
    match split {
        Some(Ok(regions)) => Applied::without_writes(Outcome::Split(regions)),
        // Every replica returns the same error.
        _ => Applied::without_writes(Outcome::Refused(RegionError::StaleCommand)),
    }
}

/// Returns the outcome of PrepareMerge or RollbackMerge. A merging source rejects all other admin commands.
fn merge_step(meta: &PeerMeta, request: &AdminRequest) -> Option<Outcome> {
    let refused = Some(Outcome::Refused(RegionError::StaleCommand));
    match (&meta.merge, request.cmd_type()) {
        (None, AdminCmdType::PrepareMerge) => {
            let prepare = request.prepare_merge.clone().unwrap_or_default();
            if prepare.min_index != meta.applied_index {
                // All peers have the log below `min_index`, so PrepareMerge is valid only at that index. Here, another
                // entry has taken that index.
                return refused;
            }
            let merge = MergeState { min_index: prepare.min_index, target: prepare.target, commit: meta.applied_index };
            Some(Outcome::Merging { region: raftstore::merge::prepare(&meta.region), merge: Some(merge) })
        }
        (Some(merge), AdminCmdType::RollbackMerge) => {
            let commit = request.rollback_merge.as_ref().map_or(0, |rollback| rollback.commit);
            if commit != merge.commit {
                return refused;
            }
            Some(Outcome::Merging { region: raftstore::merge::rollback(&meta.region), merge: None })
        }
        (Some(_), _) | (None, AdminCmdType::RollbackMerge) => refused,
        (None, _) => None,
    }
}

/// Applies a split: narrows `meta` to its new range and adds the initial state of each new region to `batch`. Returns
/// the new regions that have a peer on `store`. The range of one that `creates` refuses is erased instead.
pub(crate) fn apply_split(
    meta: &mut PeerMeta,
    regions: Vec<metapb::Region>,
    store: StoreId,
    batch: &mut EncodedBatch,
    creates: impl Fn(&PeerMeta) -> bool,
) -> Vec<PeerMeta> {
    let pieces = regions.len().max(1) as u64;
    let (bytes, keys) = (meta.approximate_bytes / pieces, meta.approximate_keys / pieces);
    let mut children = Vec::new();
    meta.stats = meta.stats.split(pieces);
    for region in regions {
        if RegionId(region.id) == meta.region_id() {
            meta.region = std::sync::Arc::new(region);
            meta.approximate_bytes = bytes;
            meta.approximate_keys = keys;
            meta.put_all(batch);
        } else if let Some(mut child) = PeerMeta::initial(region, store) {
            if !creates(&child) {
                erase_range(batch, &child.region.start_key, &child.region.end_key);
                continue;
            }
            child.approximate_bytes = bytes;
            child.approximate_keys = keys;
            child.stats = meta.stats.clone();
            child.put_all(batch);
            children.push(child);
        }
    }
    children
}

/// A write batch that hashes every change added to it.
pub(crate) struct HashingBatch<'a> {
    batch: &'a mut EncodedBatch,
    pub(crate) hash: u64,
}

impl<'a> HashingBatch<'a> {
    pub(crate) fn new(batch: &'a mut EncodedBatch) -> Self {
        HashingBatch { batch, hash: 0 }
    }

    fn hash_op(&mut self, kind: u64, cf: Cf, key: &[u8], other: &[u8]) {
        let sum = hash::fold(self.hash, (kind << 8) | cf.index() as u64);
        self.hash = hash::fold_bytes(hash::fold_bytes(sum, key), other);
    }

    pub(crate) fn put_data(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.hash_op(1, cf, key, value);
        self.batch.put_data(cf, key, value);
    }

    pub(crate) fn delete_data(&mut self, cf: Cf, key: &[u8]) {
        self.hash_op(2, cf, key, &[]);
        self.batch.delete_data(cf, key);
    }

    /// Takes engine keys, with the `z` prefix.
    pub(crate) fn delete_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        self.hash_op(3, cf, start, end);
        self.batch.delete_range(cf, start, end);
    }
}

/// Returns an entry's contribution to the apply hash, given its outcome and `effects`, the hash of its writes. The
/// constants are arbitrary tags for the kinds of outcome.
fn digest(outcome: &Outcome, effects: u64) -> u64 {
    match outcome {
        Outcome::Done => effects,
        Outcome::Refused(_) => 1,
        Outcome::Hash { .. } => 4,
        Outcome::Split(regions) => regions.iter().fold(2, fold_region),
        Outcome::ConfChange { region, .. } => fold_region(3, region),
        Outcome::Merging { region, .. } => fold_region(4, region),
        Outcome::Flashback(region) => fold_region(hash::fold(6, region.flashback_start_ts), region),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_outcomes_give_different_hashes() {
        let mut region = metapb::Region { id: 7, peers: vec![metapb::Peer::default()], ..Default::default() };
        let split = |region: &metapb::Region| Outcome::Split(vec![region.clone()]);
        let mut hashes = std::collections::BTreeSet::new();
        let mut assert_unique = |outcome: &Outcome, effects| {
            assert!(hashes.insert(digest(outcome, effects)), "{outcome:?}");
        };
        assert_unique(&Outcome::Done, 0);
        assert_unique(&Outcome::Done, 1 << 40);
        assert_unique(&Outcome::Refused(RegionError::StaleCommand), 0);
        assert_unique(&split(&region), 0);
        assert_unique(&Outcome::ConfChange { change: Default::default(), region: region.clone() }, 0);
        assert_unique(&Outcome::Flashback(raftstore::flashback::prepare(&region, 90)), 0);
        assert_unique(&Outcome::Flashback(region.clone()), 0);
        region.end_key = "m".into();
        assert_unique(&split(&region), 0);
        region.peers[0].role = 1;
        assert_unique(&split(&region), 0);
    }
}

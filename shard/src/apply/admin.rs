//! Applies the admin commands that change a region: conf changes, merges and flashbacks.

use std::sync::Arc;

use engine::EncodedBatch;
use proto::raft_cmdpb::AdminCmdType;
use proto::raft_serverpb::MergeState;
use proto::{metapb, raft_cmdpb};
use raftstore::command::Command;
use raftstore::epoch::CommandKind;
use raftstore::eraftpb::{Entry, EntryType};
use raftstore::membership::change_peers;

use crate::apply::entry::{check_header, is_split_or_merge};
use crate::peer::{PeerMeta, with_own_keys};
use crate::types::{MergeRecord, TaskError};

/// Returns the peer changes in an admin command; `None` if it is not a conf change.
pub(crate) fn peer_changes(request: &raft_cmdpb::AdminRequest) -> Option<Vec<raft_cmdpb::ChangePeerRequest>> {
    match request.cmd_type() {
        raft_cmdpb::AdminCmdType::ChangePeer => Some(request.change_peer.iter().cloned().collect()),
        raft_cmdpb::AdminCmdType::ChangePeerV2 => {
            Some(request.change_peer_v2.as_ref().map(|change| change.changes.clone()).unwrap_or_default())
        }
        _ => None,
    }
}

/// Returns whether `entry` removes `meta`'s own peer. Such an entry is not applied; the peer is destroyed instead.
///
/// # Panics
/// As `apply_entry`.
pub(crate) fn removes_self(meta: &PeerMeta, entry: &Entry) -> bool {
    if entry.entry_type == EntryType::EntryNormal as i32 {
        return false;
    }
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    let Command::Admin(admin) = command else { return false };
    let kind = CommandKind::Admin(admin.request.cmd_type());
    let Some(changes) = peer_changes(&admin.request) else { return false };
    check_header(meta, &admin.header, kind).is_ok()
        && change_peers(&meta.region, &changes)
            .is_ok_and(|region| !region.peers.iter().any(|peer| peer.id == meta.peer.id))
}

/// Stores the region that results from a conf change in `meta` and `batch`.
pub(crate) fn apply_conf_change(meta: &mut PeerMeta, region: metapb::Region, batch: &mut EncodedBatch) {
    let own = region.peers.iter().find(|peer| peer.id == meta.peer.id);
    meta.peer = *own.expect("an entry that removes the peer itself is not applied");
    meta.region = std::sync::Arc::new(region);
    meta.put_all(batch);
}

/// Returns the request if `entry` is a CommitMerge that is still valid for `meta`'s region.
///
/// # Panics
/// As `apply_entry`.
pub(crate) fn committed_merge(meta: &PeerMeta, entry: &Entry) -> Option<raft_cmdpb::CommitMergeRequest> {
    // This runs for every entry, so avoid decoding writes.
    if !is_split_or_merge(entry) {
        return None;
    }
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    let Command::Admin(admin) = command else { return None };
    let kind = CommandKind::Admin(admin.request.cmd_type());
    let merge = admin.request.commit_merge.filter(|_| kind == CommandKind::Admin(AdminCmdType::CommitMerge))?;
    let is_valid = check_header(meta, &admin.header, kind).is_ok() && meta.merge.is_none();
    (is_valid && merged_region(meta, &merge).is_some()).then_some(merge)
}

/// Returns the region that results from merging into `meta`'s region.
pub(crate) fn merged_region(meta: &PeerMeta, merge: &raft_cmdpb::CommitMergeRequest) -> Option<metapb::Region> {
    raftstore::merge::commit(merge.source.as_ref()?, &meta.region).ok()
}

/// Stores the result of PrepareMerge or RollbackMerge in `meta` and `batch`.
pub(crate) fn apply_merge_state(
    meta: &mut PeerMeta,
    region: metapb::Region,
    merge: Option<MergeState>,
    batch: &mut EncodedBatch,
) {
    meta.region = std::sync::Arc::new(region);
    meta.merge = merge.map(Box::new);
    meta.put_all(batch);
}

/// Widens `target` and writes the tombstone of `source`. No data changes. `source` is `None` if recovery redoes a merge
/// whose source is already gone.
///
/// # Errors
/// If the source has not applied all entries before PrepareMerge.
pub(crate) fn apply_merge(
    target: &mut PeerMeta,
    source: Option<&PeerMeta>,
    record: &MergeRecord,
    batch: &mut EncodedBatch,
) -> Result<(), TaskError> {
    if let Some(source) = source {
        if source.applied_index + 1 < record.commit {
            return Err(TaskError::Inconsistent("a merge source has unapplied entries"));
        }
        target.approximate_bytes += source.approximate_bytes;
        target.approximate_keys += source.approximate_keys;
        target.stats.merge(&source.stats);
        source.mark_merged(&target.region, record.commit, batch);
    }
    target.region = with_own_keys(record.region.clone().unwrap_or_default());
    target.apply_hash.add_merge(record.index, &target.region);
    target.applied_index = record.index;
    target.applied_term = record.term;
    target.put_all(batch);
    Ok(())
}

/// Stores the region that results from PrepareFlashback or FinishFlashback in `meta` and `batch`.
pub(crate) fn apply_flashback(meta: &mut PeerMeta, region: metapb::Region, batch: &mut EncodedBatch) {
    meta.region = Arc::new(region);
    meta.put_all(batch);
}

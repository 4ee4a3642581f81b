//! Checks the entry of an import, and applies it to the peer's state. `import::ingest` ingests its files.

use base::hash;
use mvcc::Cf;
use raftstore::command::{CfName, Command, Ingest, WriteOp};
use raftstore::epoch::CommandKind;
use raftstore::eraftpb::Entry;

use crate::apply::entry::{check_changes, check_header};
use crate::peer::PeerMeta;
use crate::types::RegionError;

/// Checks that an import is valid for the region. The first and last key of each file must pass the checks of a write,
/// and the region's peers must be unchanged since the proposal.
///
/// # Errors
/// The region error that every replica returns for the entry.
pub(crate) fn check_import(meta: &PeerMeta, ingest: &Ingest) -> Result<(), RegionError> {
    let ranges = ingest.ssts.iter().filter_map(|sst| sst.range.as_ref());
    let keys = ranges.flat_map(|range| [&range.start[..], &range.end[..]]);
    let ops: Vec<_> = keys.map(|key| WriteOp::Put { cf: CfName::Default, key, value: &[][..] }).collect();
    check_changes(meta, &ingest.header, &ops)?;
    check_header(meta, &ingest.header, CommandKind::Ingest)
}

/// Returns the command if `entry` is an import that is still valid for `meta`'s region.
///
/// # Panics
/// As `apply_entry`.
pub(crate) fn committed_import(meta: &PeerMeta, entry: &Entry) -> Option<Ingest> {
    // This runs for every entry, so avoid decoding writes.
    if !Command::is_ingest(entry) {
        return None;
    }
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    let Command::Ingest(ingest) = command else { return None };
    check_import(meta, &ingest).is_ok().then_some(ingest)
}

/// Advances `meta` past an import whose files are ingested. Each replica has compared its files with the checksums in
/// the entry, so the apply hash covers their contents.
pub(crate) fn apply_import(meta: &mut PeerMeta, entry: &Entry, ingest: &Ingest) {
    assert_eq!(entry.index, meta.applied_index + 1, "entries of {:?} must be applied in order", meta.region_id());
    (meta.applied_index, meta.applied_term) = (entry.index, entry.term);
    // The 7 is an arbitrary tag that distinguishes imports from other entries in the hash.
    meta.apply_hash.add(entry.index, hash::fold_bytes(7, &entry.data));
    for sst in &ingest.ssts {
        meta.record_import(Cf::from_name(&sst.cf_name).unwrap_or(Cf::Default), sst.total_kvs, sst.total_bytes);
    }
}

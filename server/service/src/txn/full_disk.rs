//! Decides which transactions may write to a full disk: those that are needed to empty it.

use proto::kvrpcpb::{Context, DiskFullOpt, Mutation, Op};

use crate::raw::write::allow_on_full_disk;
use crate::request::Request;

/// The approximate size of a delete's lock and write record, without their keys.
const RECORD_BYTES: usize = 128;

/// Returns the context for a prewrite of `mutations`. It passes the disk check if they store no value, or if the
/// client allows an almost full disk. TiDB does that for DROP TABLE and GC, and never asks for a higher level.
pub(super) fn prewrite_context(
    request: &Request,
    context: &Option<Context>,
    mutations: &[Mutation],
) -> Option<Context> {
    let is_marked = context.as_ref().is_some_and(|context| context.disk_full_opt() != DiskFullOpt::NotAllowedOnFull);
    let stores_no_value = |mutation: &Mutation| !matches!(mutation.op(), Op::Put | Op::Insert);
    // A key is written with its lock, with the lock's removal and with its write record.
    let bytes = || mutations.iter().map(|mutation| (3 * mutation.key.len() + RECORD_BYTES) as u64).sum();
    let disk = &request.service.host.node.resources.disk;
    let is_allowed = is_marked || (mutations.iter().all(stores_no_value) && disk.admit_txn_deletes(bytes()));
    if is_allowed { Some(allow_on_full_disk(context.clone())) } else { context.clone() }
}

//! Splits a client's write into Raft entries, and combines their results.

use base::RegionId;
use futures_channel::oneshot;
use mvcc::Modify;
use raftstore::command;

use crate::apply::check_changes;
use crate::peer::{PeerMeta, Proposal, WriteResponse};
use crate::types::{RegionError, ShardConfig};

/// Upper bound on the encoding overhead of one operation.
pub(crate) const OP_OVERHEAD_BYTES: usize = 32;

/// Upper bound on the size of an entry's header.
pub(crate) const HEADER_BYTES_MAX: usize = 128;

/// The least that one change counts in a write batch. A core inserts about a thousand in a millisecond.
const CHANGE_COST_BYTES: usize = 64;

/// The most operations of a large entry that load-based splits see.
const SAMPLED_OPS: usize = 64;

/// Receives the result of one entry.
pub(crate) type WriteReceiver = oneshot::Receiver<Result<WriteResponse, RegionError>>;

/// A write whose entries are proposed and not yet applied.
pub struct PendingWrite {
    pub(super) receivers: Vec<WriteReceiver>,
    /// The error that kept the rest of the write from being proposed.
    pub(super) refused: Option<RegionError>,
}

impl PendingWrite {
    /// Takes proposals up to the first that is refused. Fails if that is the first of all.
    pub(super) fn of(
        proposals: impl Iterator<Item = Result<WriteReceiver, RegionError>>,
    ) -> Result<PendingWrite, RegionError> {
        let mut receivers = Vec::with_capacity(proposals.size_hint().0);
        for proposal in proposals {
            match proposal {
                Ok(receiver) => receivers.push(receiver),
                Err(error) if receivers.is_empty() => return Err(error),
                Err(error) => return Ok(PendingWrite { receivers, refused: Some(error) }),
            }
        }
        Ok(PendingWrite { receivers, refused: None })
    }

    /// Waits until all entries are applied.
    ///
    /// # Errors
    /// The first error if no entry was applied; [`RegionError::Undetermined`] if some may have been.
    pub async fn wait(self) -> Result<WriteResponse, RegionError> {
        let mut results = Vec::with_capacity(self.receivers.len() + 1);
        for receiver in self.receivers {
            results.push(receiver.await.unwrap_or(Err(RegionError::Undetermined)));
        }
        results.extend(self.refused.map(Err));
        combine_results(results)
    }
}

/// Combines the results of a write's entries. A partial write is undetermined: any other error lets the client or
/// another core retry, which would apply some entries twice.
fn combine_results(results: Vec<Result<WriteResponse, RegionError>>) -> Result<WriteResponse, RegionError> {
    let may_be_applied =
        |result: &Result<WriteResponse, RegionError>| matches!(result, Ok(_) | Err(RegionError::Undetermined));
    let is_undetermined = results.iter().any(may_be_applied);
    let mut done = WriteResponse::default();
    for result in results {
        done = result.map_err(|error| if is_undetermined { RegionError::Undetermined } else { error })?;
    }
    Ok(done)
}

/// Splits `changes` into entries of about `entry_cut_bytes`, or into one if `atomic`. Fails if an entry is too large.
pub(crate) fn split_into_entries(
    config: &ShardConfig,
    region: RegionId,
    changes: Vec<Modify>,
    atomic: bool,
) -> Result<Vec<Vec<command::WriteOp>>, RegionError> {
    let mut entries = vec![Vec::with_capacity(changes.len())];
    let mut bytes = 0;
    for change in changes {
        let size = change.data_bytes() + OP_OVERHEAD_BYTES;
        if bytes > 0 && bytes + size > config.entry_cut_bytes && !atomic {
            entries.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        if bytes as u64 > config.entry_max_bytes {
            return Err(RegionError::EntryTooLarge { region, entry_bytes: bytes as u64 });
        }
        if let Some(entry) = entries.last_mut() {
            entry.push(write_op(change));
        }
    }
    Ok(entries)
}

/// Returns the work of writing `batch` in the unit of `entry_cut_bytes`. Many small changes cost more than their bytes.
pub(crate) fn write_cost(batch: &engine::EncodedBatch) -> usize {
    batch.data_bytes().max(batch.count() * CHANGE_COST_BYTES)
}

/// An entry that is checked and encoded for one header.
pub(super) struct EncodedEntry {
    pub(super) proposal: Proposal,
    /// The region's version, if the entry passes the apply checks.
    pub(super) valid_at_version: Option<u64>,
}

impl EncodedEntry {
    pub(super) fn new(meta: &PeerMeta, header: &command::Header, ops: &[command::WriteOp]) -> EncodedEntry {
        let is_valid = check_changes(meta, header, ops).is_ok();
        let proposal = Proposal::Write { data: command::EncodedWrite::new(header, ops), is_valid };
        EncodedEntry { proposal, valid_at_version: is_valid.then(|| meta.version()) }
    }
}

/// Encodes each entry, and keeps a sample of its operations for load-based splits. Frees the others.
pub(super) fn encode_entries(
    meta: &PeerMeta,
    header: &command::Header,
    entries: Vec<Vec<command::WriteOp>>,
) -> Vec<(EncodedEntry, Vec<command::WriteOp>)> {
    let encode = |ops: Vec<command::WriteOp>| {
        (EncodedEntry::new(meta, header, &ops), ops.iter().step_by(ops.len() / SAMPLED_OPS + 1).cloned().collect())
    };
    entries.into_iter().map(encode).collect()
}

fn write_op(change: Modify) -> command::WriteOp {
    match change {
        Modify::Put { cf, key, value } => command::WriteOp::Put { cf: cf_name(cf), key, value },
        Modify::Delete { cf, key } => command::WriteOp::Delete { cf: cf_name(cf), key },
        Modify::DeleteRange { cf, start, end } => {
            command::WriteOp::DeleteRange { cf: cf_name(cf), start, end, notify_only: false, ts: 0 }
        }
    }
}

fn cf_name(cf: mvcc::Cf) -> command::CfName {
    match cf {
        mvcc::Cf::Default => command::CfName::Default,
        mvcc::Cf::Lock => command::CfName::Lock,
        mvcc::Cf::Write => command::CfName::Write,
        mvcc::Cf::Raft => unreachable!("no command writes to the Raft CF"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partially_applied_write_is_undetermined() {
        let needs_reroute = || Err(RegionError::NeedsReroute(RegionId(7)));
        let outcome = |results| combine_results(results).map(drop);
        assert_eq!(outcome(vec![Ok(WriteResponse::default()), Ok(WriteResponse::default())]), Ok(()));
        assert_eq!(
            outcome(vec![needs_reroute(), Err(RegionError::StaleCommand)]),
            needs_reroute().map(drop),
            "none applied"
        );
        for results in
            [vec![Ok(WriteResponse::default()), needs_reroute()], vec![needs_reroute(), Ok(WriteResponse::default())]]
        {
            assert_eq!(outcome(results), Err(RegionError::Undetermined));
        }
        assert_eq!(outcome(vec![Err(RegionError::Undetermined), needs_reroute()]), Err(RegionError::Undetermined));
    }
}

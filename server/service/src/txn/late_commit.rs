//! Keeps a [late commit](crate::state::late_commits) from bypassing the copies of the data.
//!
//! The commit of a primary key is refused, so its client takes a new timestamp. Any other key must follow its primary, and
//! is recorded like an import.

use bytes::Bytes;
use mvcc::txn::{Reader, TimeStamp, TxnError, key};
use shard::import::{announce, unlogged};

use super::propose::Proposal;
use super::propose::propose;
use crate::request::Request;
use crate::types::response::{CommandError, Outcome};

/// Fails if one of `keys` has the primary lock of the transaction.
pub(super) fn refuse_primary(
    reader: &Reader<'_, engine::RegionView>,
    keys: &[Bytes],
    (start_ts, commit_ts): (TimeStamp, TimeStamp),
    min_commit_ts: TimeStamp,
) -> Result<(), TxnError> {
    for key in keys {
        let lock = reader.lock_for(&key::encode(key), start_ts)?;
        if lock.is_some_and(|lock| lock.start_ts == start_ts && lock.primary == *key) {
            base::rare::reached("late commit refused");
            return Err(TxnError::CommitTsExpired { start_ts, commit_ts, key: key.clone(), min_commit_ts });
        }
    }
    Ok(())
}

/// Records that a prewrite has stored its locks, and leaves the commit timestamp to its client.
#[inline]
pub(super) fn record_prewrite(request: &Request, start_ts: TimeStamp) {
    let service = &*request.service;
    // A mirror's last subscription may have been on another node.
    if service.host.node.resources.mirror.records_gaps() {
        service.late_commits.record_copy(service.concurrency.clock.newest());
    }
    service.late_commits.record_prewrite(start_ts);
}

/// Proposes the late commits of an encoded range, and tells all copies of them.
pub(super) async fn propose_late(request: &mut Request, proposal: Proposal<'_>, range: (Bytes, Bytes)) -> Outcome<()> {
    base::rare::reached("late commit recorded as a gap");
    let service = request.service.clone();
    let now = async { service.concurrency.clock.fetch_or_exceed(&service.host).await.0 };
    let _announced = announce(&service.host, proposal.context, range.clone(), now).await?;
    let is_in_doubt = |error: &CommandError| matches!(error, CommandError::Region(error) if error.is_undetermined());
    unlogged(&service.host, range, propose(request, proposal), is_in_doubt).await
}

/// Returns the encoded range of the late commits among `changes`, if there are any.
pub(super) fn late_keys(request: &Request, changes: &[mvcc::Modify]) -> Option<(Bytes, Bytes)> {
    let late = changes.iter().filter_map(|change| {
        let mvcc::Modify::Put { cf: mvcc::Cf::Write, key, value } = change else { return None };
        let (encoded, commit_ts) =
            key::split(key).ok().filter(|(_, ts)| request.service.late_commits.is_copied(*ts))?;
        let record = mvcc::txn::WriteRecord::decode(value).ok().filter(|record| record.kind.is_data())?;
        request.service.late_commits.check(record.start_ts, commit_ts).map(|_| (encoded, encoded))
    });
    let (first, last) = late.reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)))?;
    Some((Bytes::copy_from_slice(first), key::after(last).into()))
}

//! Checks that a region has the versions that a transactional backup needs.

use base::{TimeStamp, keys};
use bytes::Bytes;
use cdc::RangeDelete;
use engine::EngineSnapshot;
use mvcc::ReadError;
use mvcc::backup::{Selection, TxnSelection};
use mvcc::txn::key;
use proto::kvrpcpb::KeyRange;
use shard::{ApiMode, RangePlan, RegionError, RegionRead};

use super::Call;
use super::error::BackupError;

/// Returns what a backup of the user keys `range` must select. Fails if it would lack something.
pub(super) async fn check(
    call: &Call<'_>,
    (plan, read): (&RangePlan, &RegionRead),
    range: &KeyRange,
) -> Result<Selection, BackupError> {
    let (service, (since, until)) = (call.service, call.job.versions);
    let Selection::Txn(txn) = call.job.selection else { return Ok(call.job.selection) };
    let encode = |bound: &Bytes| if bound.is_empty() { Bytes::new() } else { key::encode(bound) };
    let (gate, start, end) = (&service.host.node.resources.mirror, encode(&range.start_key), encode(&range.end_key));
    gate.check_history(TimeStamp(until), [(&start, &end)]).map_err(BackupError::Failed)?;
    let has_raw_versions = service.host.node.api == ApiMode::V2;
    let search = async |after, counts_destructions: bool| {
        let (snapshot, start, end) = (read.snapshot.clone(), start.clone(), end.clone());
        let counts = move |record: &RangeDelete| {
            let is_raw = has_raw_versions && record.start.starts_with(b"r") && !keys::ends_before(b"s", &record.end);
            !is_raw && (counts_destructions || !record.is_destruction)
        };
        let found = plan.run(move || examine(&snapshot, (&start, &end), after, counts)).await;
        Ok::<_, BackupError>(found.map_err(RegionError::from)??)
    };
    let region = read.region.id;
    if since == 0 {
        let Some(counts_destructions) = call.job.intact else { return Ok(call.job.selection) };
        return match search(until, counts_destructions).await?.filter(|record| !record.is_import) {
            None => Ok(call.job.selection),
            Some(RangeDelete { start, end, ts, .. }) => {
                let keys = base::KeyRange { start, end }.user_keys().unwrap_or_default();
                Err(BackupError::Failed(format!("{}{keys} at {ts}", external_storage::BACKUP_NOT_INTACT)))
            }
        };
    }
    let remedy = |why: String| BackupError::Failed(why + "; make a full backup");
    gate.check_changes_after(TimeStamp(since)).map_err(remedy)?;
    // br repeats the DDL jobs that remove ranges, and asks for no signs of progress.
    if call.reported_at.get().is_none() {
        return Ok(call.job.selection);
    }
    match search(since, true).await? {
        None => Ok(call.job.selection),
        // The imported versions may have any timestamp, so this takes each key's newest put or delete.
        Some(RangeDelete { is_import: true, .. }) => {
            base::rare::reached("incremental backup after an import");
            Ok(Selection::Txn(TxnSelection { start_ts: TimeStamp(1), ..txn }))
        }
        Some(RangeDelete { ts, .. }) => Err(remedy(format!(
            "a range of region {region} was deleted at {ts}, which an incremental backup cannot hold"
        ))),
    }
}

/// Returns the first removal after `position`, or else an import.
fn examine(
    snapshot: &EngineSnapshot,
    (start, end): (&Bytes, &Bytes),
    mut position: u64,
    counts: impl Fn(&RangeDelete) -> bool,
) -> Result<Option<RangeDelete>, ReadError> {
    let mut import = None;
    loop {
        let page = shard::range_deletes_after(snapshot, position)?;
        for record in page.iter().filter_map(|record| record.within(start, end)).filter(&counts) {
            if !record.is_import {
                return Ok(Some(record));
            }
            import = Some(record);
        }
        let Some(last) = page.last() else { return Ok(import) };
        position = last.ts;
    }
}

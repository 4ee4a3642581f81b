//! The compactions that an operator asks for, with `basalt ctl compact`.

use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, ShardId};
use engine::{EngineError, data_range};
use executor::Class;
use mvcc::Cf;

use crate::router::core::CoreHost;
use crate::state::{EngineRange, Shard};
use crate::types::add;

const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The size of a range's SSTs around its compaction.
#[derive(Clone, Copy, Debug, serde::Serialize)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct Compacted {
    pub bytes_before: u64,
    pub bytes_after: u64,
}

/// Why a range was not compacted.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum CompactError {
    #[error("the node has no such shard")]
    NoShard,
    #[error("the range has a corrupt SST; wait for its repair")]
    Corrupt,
    #[error("the compaction may need {needed} bytes, but the disk has {free} free; compact a smaller range")]
    NoSpace { needed: u64, free: u64 },
    #[error("a compaction of the shard has failed; the node's log has the cause, such as a corrupt SST or a full disk")]
    Failed,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Compacts `[start, end)`, in the form of region bounds, of one CF of a shard. It may be called on any core, and runs
/// to its end even if the caller leaves.
///
/// # Errors
/// See [`CompactError`].
pub async fn compact(
    host: &CoreHost,
    id: ShardId,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
) -> Result<Compacted, CompactError> {
    for core in 0..host.node.mailboxes.len() {
        let range = data_range(start, end);
        let work = async move |host: Rc<CoreHost>| Some(compact_shard(&*host.shard(id)?, cf, range).await);
        if let Some(outcome) = host.run_on(CoreId(core as u16), work).await.ok_or(EngineError::Closed)? {
            return outcome;
        }
    }
    Err(CompactError::NoShard)
}

async fn compact_shard(shard: &Shard, cf: Cf, range: EngineRange) -> Result<Compacted, CompactError> {
    let _permit = loop {
        if shard.run_state.is_closing() {
            return Err(EngineError::Closed.into());
        }
        if let Some(permit) = shard.ctx.resources.storage.try_start_compaction() {
            break permit;
        }
        executor::sleep(PERMIT_POLL_INTERVAL).await;
    };
    if shard.repairs.overlaps(&range) {
        return Err(CompactError::Corrupt);
    }
    let bytes_before = sst_bytes(shard, cf, range.clone()).await;
    // The old SSTs stay until the new ones are complete.
    if let Ok((_, free)) = executor::fs::disk_space(&shard.ctx.snap_dir).await
        && free < bytes_before
    {
        return Err(CompactError::NoSpace { needed: bytes_before, free });
    }
    // An idle shard may hold an old snapshot, which would keep the dead data.
    shard.read_cache.release_snapshot();
    let (engine, (start, end)) = (shard.ctx.engine.clone(), range.clone());
    let has_failed = executor::blocking_wait(move || {
        // RocksDB's C API drops the status of a manual compaction. Only the shard's count of errors shows a failure.
        let errors = engine.stats().background_errors;
        engine.compact(cf, &start, &end).map(|()| engine.stats().background_errors > errors)
    });
    if has_failed.await? {
        return Err(CompactError::Failed);
    }
    add(&shard.ctx.metrics.compactions_total, 1);
    // Closing cancels a compaction without an error.
    if shard.run_state.is_closing() {
        return Err(EngineError::Closed.into());
    }
    Ok(Compacted { bytes_before, bytes_after: sst_bytes(shard, cf, range).await })
}

async fn sst_bytes(shard: &Shard, cf: Cf, (start, end): EngineRange) -> u64 {
    let engine = shard.ctx.engine.clone();
    executor::blocking(Class::Background, move || engine.approximate_bytes(cf, &[(&start, &end)]).iter().sum()).await
}

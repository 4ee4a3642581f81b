//! The target shard's side of a migration.

use std::rc::Rc;

use base::{Instant, RegionId};
use bytes::Bytes;
use engine::{EncodedBatch, Tier, WriteError, WriteMode, data_range};
use executor::Class;
use mvcc::Cf;
use raftlog::LogEntry;

use crate::gc::safe_point::adopt_gc_horizon;
use crate::migration::link::difference;
use crate::state::{EngineRange, LifecycleInput, MigrationInput, PeerInput, Shard};
use crate::types::{MigrationError, PeerRecord, add, copy_key, region_of};

/// Reserves and clears the range for `region`.
pub(crate) async fn prepare(
    shard: &Rc<Shard>,
    region: RegionId,
    start: Bytes,
    end: Bytes,
) -> Result<(), MigrationError> {
    if shard.incoming_ranges.is_reserved_by_other(region, &start, &end) || shard.peers.overlaps(None, &start, &end) {
        return Err(MigrationError::Failed("the range overlaps another region at the target".into()));
    }
    shard.incoming_ranges.reserve(region, start.clone(), end.clone());
    erase(shard, &start, &end).await
}

/// Erases the data of a cancelled migration. Does nothing if the region is already installed.
pub(crate) async fn cancel(shard: &Rc<Shard>, region: RegionId) -> Result<(), MigrationError> {
    let Some((start, end)) = shard.incoming_ranges.borrow().get(&region).cloned() else { return Ok(()) };
    let erased = if shard.peers.overlaps(None, &start, &end) { Ok(()) } else { erase(shard, &start, &end).await };
    shard.incoming_ranges.release(region);
    erased
}

/// Skips the CFs that have no key in the range, because no SST can be linked under a tombstone.
async fn erase(shard: &Rc<Shard>, start: &[u8], end: &[u8]) -> Result<(), MigrationError> {
    let (snapshot, (lower, upper)) = (shard.ctx.engine.snapshot(), data_range(start, end));
    let work = move || {
        let mut batch = EncodedBatch::new();
        let may_have_keys =
            |cf: &Cf| !matches!(snapshot.iter(*cf, &lower, &upper, Tier::Disk, false).first(), Ok(None));
        Cf::DATA.into_iter().filter(may_have_keys).for_each(|cf| batch.delete_range(cf, &lower, &upper));
        batch
    };
    write(shard, executor::blocking(Class::Background, work).await).await
}

/// Writes one chunk, or its difference from the range that it `replaces`.
pub(crate) async fn receive(
    shard: &Rc<Shard>,
    mut changes: EncodedBatch,
    replaces: Option<(Cf, EngineRange)>,
) -> Result<(), MigrationError> {
    if let Some(range) = replaces {
        let snapshot = shard.ctx.engine.snapshot();
        let compared = executor::blocking(Class::Background, move || difference(&snapshot, range, &changes)).await;
        changes = compared.map_err(|error| MigrationError::Failed(error.to_string()))?;
    }
    add(&shard.ctx.metrics.move_written_bytes_total, changes.data_bytes() as u64);
    write(shard, changes).await
}

/// Makes the received data durable.
pub(crate) async fn flush(shard: &Rc<Shard>) -> Result<(), MigrationError> {
    let engine = shard.ctx.engine.clone();
    let flushed = executor::blocking_wait(move || engine.flush()).await;
    flushed.map_err(|error| MigrationError::Failed(error.to_string()))
}

/// Makes the data durable and creates the peer, inactive.
pub(crate) async fn install(
    shard: &Rc<Shard>,
    mut record: Box<PeerRecord>,
    tail: Vec<LogEntry>,
    leader_seen_at: Instant,
) -> Result<(), MigrationError> {
    adopt_gc_horizon(shard, &mut record).await.map_err(|error| MigrationError::Failed(error.to_string()))?;
    let (region, mut stamp) = (region_of(&record), EncodedBatch::new());
    // An earlier attempt may have left its stamp.
    record.copy_stamp = executor::unix_time().0.max(1);
    stamp.put(Cf::Raft, &copy_key(region), &record.copy_stamp.to_be_bytes());
    write(shard, stamp).await?;
    flush(shard).await?;
    let installed = shard.call(|reply| LifecycleInput::Install { record, tail, leader_seen_at, reply });
    installed.await.map_err(|_| MigrationError::Closing)??;
    shard.incoming_ranges.release(region);
    Ok(())
}

/// Activates the peer after the source has released it.
pub(crate) fn activate(shard: &Shard, region: RegionId, was_leader: bool) {
    shard.inbox.push(PeerInput::Activate(region));
    if was_leader {
        shard.inbox.push(MigrationInput::ReclaimLeadership(region));
    }
}

/// Writes on the blocking pool, so that migrations do not block the core.
async fn write(shard: &Rc<Shard>, batch: EncodedBatch) -> Result<(), MigrationError> {
    if batch.is_empty() {
        return Ok(());
    }
    let engine = shard.ctx.engine.clone();
    let result = executor::blocking(Class::Background, move || engine.write(batch, WriteMode::Blocking)).await;
    result.map_err(|error| match error {
        WriteError::Incomplete(_) => MigrationError::Failed("the engine refused the write".into()),
        WriteError::Failed(error) => MigrationError::Failed(error.to_string()),
    })
}

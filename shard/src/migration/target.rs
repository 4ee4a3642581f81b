//! The target shard's side of a migration.

use std::rc::Rc;

use base::{Instant, RegionId};
use bytes::Bytes;
use engine::{EncodedBatch, WriteError, WriteMode};
use executor::Class;
use raftlog::LogEntry;

use crate::gc::safe_point::adopt_gc_horizon;
use crate::peer::erase_range;
use crate::state::{LifecycleInput, MigrationInput, PeerInput, Shard};
use crate::types::{MigrationError, PeerRecord, region_of};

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

async fn erase(shard: &Rc<Shard>, start: &[u8], end: &[u8]) -> Result<(), MigrationError> {
    let mut batch = shard.ctx.engine.batch();
    erase_range(&mut batch, start, end);
    write(shard, batch).await
}

/// Writes one chunk.
pub(crate) async fn receive(shard: &Rc<Shard>, changes: &EncodedBatch) -> Result<(), MigrationError> {
    let mut batch = shard.ctx.engine.batch();
    changes.ops().for_each(|change| batch.add(change));
    write(shard, batch).await
}

/// Makes the received data durable.
pub(crate) async fn flush(shard: &Rc<Shard>) -> Result<(), MigrationError> {
    let engine = shard.ctx.engine.clone();
    let flushed = executor::blocking(Class::Background, move || engine.flush()).await;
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
    flush(shard).await?;
    let region = region_of(&record);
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
    let engine = shard.ctx.engine.clone();
    let result = executor::blocking(Class::Background, move || engine.write(batch, WriteMode::Blocking)).await;
    result.map_err(|error| match error {
        WriteError::Incomplete(_) => MigrationError::Failed("the engine refused the write".into()),
        WriteError::Failed(error) => MigrationError::Failed(error.to_string()),
    })
}

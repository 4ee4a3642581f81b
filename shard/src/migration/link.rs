//! Gives the target of a migration the region's SSTs, so that the copy has little to write.
//!
//! No result depends on which SSTs are linked. The copy still reads the whole region. The target compares each chunk
//! with what it has, and writes the difference: newer data, deletions, and what lies in SSTs shared with other regions.

use std::rc::Rc;
use std::time::Duration;

use engine::{BatchOp, EncodedBatch, Engine, EngineSnapshot, FilterPauseGuard, ReadError, Tier};
use executor::Class;
use mvcc::Cf;

use crate::peer::PeerState;
use crate::router::core::CoreHost;
use crate::router::region_map::MigrationTicket;
use crate::state::{EngineRange, Shard};
use crate::types::{MigrationError, add};

/// How long a link waits for compactions that may be in its way.
const WAIT_MAX: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// It stops waiting at this size of the delta, which must not overflow.
const WAITING_DELTA_BYTES: usize = 2 << 20;
/// A chunk that would need more deletions is replaced as a whole.
const DELETES_MAX: usize = 1 << 16;

/// The result of one attempt.
enum Outcome {
    Linked(FilterPauseGuard),
    NothingLinked,
    /// A compaction may have been in the way.
    Blocked,
}

/// Links the source's SSTs in `range` into the target, unless the region is small or may have a corrupt SST. If there
/// were any, the result must be kept until the range is compared: GC could otherwise drop a version that only a deleted
/// record hides.
pub(super) async fn link(
    host: &CoreHost,
    source: &Shard,
    ticket: &MigrationTicket,
    (cf, range): (Cf, &EngineRange),
) -> Result<Option<FilterPauseGuard>, MigrationError> {
    let bytes = source.peers.find(ticket.region)?.meta.approximate_bytes;
    if bytes < source.ctx.config.precopy_bytes || source.repairs.overlaps(range) {
        return Ok(None);
    }
    let (shard, deadline) = (ticket.target, executor::now() + WAIT_MAX);
    // A frozen peer has no delta.
    let may_wait =
        |peer: &PeerState| peer.migration.delta.as_ref().is_some_and(|delta| delta.data_bytes() < WAITING_DELTA_BYTES);
    loop {
        let (engine, range) = (source.ctx.engine.clone(), range.clone());
        let work = async move |host: Rc<CoreHost>| {
            link_into(&*host.shard(shard).ok_or(MigrationError::Closing)?, engine, cf, range).await
        };
        match host.run_on(host.core_of(shard), work).await.ok_or(MigrationError::Closing)?? {
            Outcome::Linked(pause) => return Ok(Some(pause)),
            Outcome::Blocked if executor::now() < deadline && may_wait(&*source.peers.find(ticket.region)?) => {}
            Outcome::Blocked | Outcome::NothingLinked => return Ok(None),
        }
        executor::sleep(RETRY_DELAY).await;
    }
}

async fn link_into(
    target: &Shard,
    source: Engine,
    cf: Cf,
    (start, end): EngineRange,
) -> Result<Outcome, MigrationError> {
    let (engine, pause) = (target.ctx.engine.clone(), target.ctx.engine.gc_context().pause_filters());
    let work = move || {
        let is_compacting = engine.stats().background_jobs + source.stats().background_jobs > 0;
        (engine.link_ssts(&source, cf, &start, &end), is_compacting)
    };
    let (linked, is_compacting) = executor::blocking(Class::Background, work).await;
    Ok(match linked.map_err(|error| MigrationError::Failed(error.to_string()))? {
        None if is_compacting => Outcome::Blocked,
        None | Some(0) => Outcome::NothingLinked,
        Some(bytes) => {
            base::rare::reached("migration by linked SSTs");
            add(&target.ctx.metrics.move_linked_bytes_total, bytes);
            target.read_cache.clear_rows();
            Outcome::Linked(pause)
        }
    })
}

/// Returns the writes after which a range of `snapshot` holds exactly the ascending `puts`. Blocks.
pub(super) fn difference(
    snapshot: &EngineSnapshot,
    (cf, (start, end)): (Cf, EngineRange),
    puts: &EncodedBatch,
) -> Result<EncodedBatch, ReadError> {
    let entries =
        puts.ops().filter_map(|op| if let BatchOp::Put(_, key, value) = op { Some((key, value)) } else { None });
    let (mut wanted, mut changes, mut deletes) = (entries.peekable(), EncodedBatch::new(), 0);
    let mut iter = snapshot.iter(cf, &start, &end, Tier::Disk, false);
    let mut stored = iter.first()?;
    while let Some((key, value)) = stored {
        while let Some((missing, value)) = wanted.next_if(|(next, _)| *next < key) {
            changes.put(cf, missing, value);
        }
        match wanted.next_if(|(next, _)| *next == key) {
            Some((_, newest)) if newest == value => {}
            Some((_, newest)) => changes.put(cf, key, newest),
            None if deletes < DELETES_MAX => {
                deletes += 1;
                changes.delete(cf, key);
            }
            None => {
                changes = EncodedBatch::new();
                changes.delete_range(cf, &start, &end);
                puts.ops().for_each(|put| changes.add(put));
                return Ok(changes);
            }
        }
        stored = iter.next()?;
    }
    wanted.for_each(|(key, value)| changes.put(cf, key, value));
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use engine::WriteMode;
    use engine::sim::{SimEngine, SimEngineDisk};

    use super::*;

    #[test]
    fn only_what_differs_within_the_chunk_is_written() {
        let puts = |entries: &[&str]| {
            let mut batch = EncodedBatch::new();
            entries.iter().for_each(|entry| batch.put(Cf::Lock, &entry.as_bytes()[..1], entry.as_bytes()));
            batch
        };
        for (deleted, writes) in [(1, 4), (DELETES_MAX + 1, 5)] {
            let disk = SimEngineDisk::new();
            let engine = Engine::from(SimEngine::open(&disk, 1, Default::default()).expect("opens"));
            let mut linked = puts(&["a outside", "c same", "d old", "g outside"]);
            (0..deleted).for_each(|number| linked.put(Cf::Lock, format!("e{number}").as_bytes(), b"deleted"));
            engine.write(linked, WriteMode::Blocking).expect("writes");
            let chunk = puts(&["b new", "c same", "d new", "f new"]);
            let changes = difference(&engine.snapshot(), (Cf::Lock, ("b".into(), "g".into())), &chunk).expect("reads");
            assert_eq!(changes.count(), writes);
            engine.write(changes, WriteMode::Blocking).expect("writes");
            engine.flush().expect("flushes");
            let values: Vec<_> = disk.entries(Cf::Lock).into_iter().map(|(_, value)| value).collect();
            assert_eq!(values, ["a outside", "b new", "c same", "d new", "f new", "g outside"]);
        }
    }
}

//! Applies a committed import. Only its own region pauses:
//!
//! ```text
//!  pause ─▶ verify the files ─▶ flush ─▶ ingest ─▶ apply state ─▶ flush ─▶ respond, delete the files, resume
//!             ▲      │ missing or corrupt
//!             └──────┴─▶ see `lost`
//! ```
//!
//! An ingested SST is durable at once. The first flush makes the entries before it durable too, so that after a crash
//! the engine differs from a prefix of the apply order only by a part of this import, which is then ingested again.
//! The second flush precedes all later entries of the region. Recovery therefore never has to ingest, and no durable
//! state depends on files that may have been lost.

use std::rc::Rc;
use std::sync::Arc;

use engine::EngineError;
use executor::Class;
use mvcc::Cf;
use raftstore::Input as RaftInput;

use crate::apply::{apply_entry, apply_import};
use crate::import::confirm::verify;
use crate::import::lost::{RETRY_INTERVAL, attempt_recovery, may_skip};
use crate::import::visibility::ingest_values_first;
use crate::peer::{PausedImport, PeerState, Phase, WriteResponse};
use crate::raft::{AfterFlush, Flusher};
use crate::staging::StagedFile;
use crate::state::{Background, EngineInput, ImportId, Input, Shard, WRITE_PAUSE_MAX};
use crate::types::{ReadyBatch, RegionError, ShardFailure, TaskError, add, engine_failed};

/// Pauses the apply of `peer` at an import, and starts to verify its files.
pub(crate) fn pause_at_import(shard: &Rc<Shard>, peer: &mut PeerState, paused: Box<PausedImport>) {
    start_verifying(shard, ImportId { region: peer.meta.region_id(), pause: paused.pause }, &paused);
    peer.imports.paused = Some(paused);
}

fn start_verifying(shard: &Rc<Shard>, import: ImportId, paused: &PausedImport) {
    let (shard, ssts, is_retry) = (shard.clone(), paused.ingest.ssts.clone(), paused.is_stranded);
    executor::spawn_local(Class::Background, async move {
        if is_retry {
            executor::sleep(RETRY_INTERVAL).await;
        }
        let files = verify(&shard.ctx.resources.staging, &shard.ctx.engine, &ssts, None).await;
        shard.inbox.push(Input::ImportVerified { import, files });
    });
}

/// Runs `step` on the peer that has paused at `import`, with its pause taken out. Returns `None` if the peer has been
/// stopped or replaced since.
fn with_paused<T>(
    shard: &Shard,
    import: ImportId,
    step: impl FnOnce(&mut PeerState, &mut PausedImport) -> T,
) -> Option<T> {
    let mut peers = shard.peers.borrow_mut();
    let peer = peers.get_mut(&import.region).filter(|peer| matches!(peer.phase, Phase::Serving | Phase::Frozen))?;
    let mut paused = peer.imports.paused.take_if(|paused| paused.pause == import.pause)?;
    let result = step(peer, &mut paused);
    peer.imports.paused = Some(paused);
    Some(result)
}

/// Queues verified files for after the next flush. Without them the peer is stranded, and tries to recover.
pub(crate) async fn step_verified(
    shard: &Rc<Shard>,
    import: ImportId,
    files: Result<Vec<Arc<StagedFile>>, TaskError>,
    flusher: &mut Flusher,
) -> Result<(), ShardFailure> {
    let skips = with_paused(shard, import, |peer, paused| {
        let was_stranded = std::mem::replace(&mut paused.is_stranded, false);
        let why = match files {
            Ok(_) if paused.has_given_up => TaskError::Refused("the peer has given up the import"),
            Ok(files) => {
                flusher.after_flush(AfterFlush::Import { import, files });
                return false;
            }
            Err(why) => why,
        };
        if !was_stranded {
            add(&shard.ctx.metrics.import_files_lost_total, 1);
            base::rare::reached("replica without the files of an import");
            tracing::warn!(region = %import.region, %why, "this node lacks the files of an import");
        }
        if may_skip(shard, peer, paused) {
            tracing::error!(region = %import.region, "skipping an import whose files are lost on all replicas");
            return true;
        }
        paused.is_stranded = true;
        attempt_recovery(shard, import, peer, paused);
        start_verifying(shard, import, paused);
        false
    });
    match skips {
        Some(true) => write_apply_state(shard, import, Err(RegionError::Undetermined), flusher).await,
        _ => Ok(()),
    }
}

/// Starts ingesting `files` in the background after the first flush. Returns `false` if the peer is gone.
pub(crate) fn import_flushed(shard: &Rc<Shard>, import: ImportId, files: Vec<Arc<StagedFile>>) -> bool {
    let start = |_: &mut PeerState, _: &mut PausedImport| {
        let shard = shard.clone();
        executor::spawn_local(Class::Background, async move {
            compact_if_small(&shard).await;
            let ssts = files.iter().flat_map(|file| file.ssts()).collect();
            let result = ingest_values_first(&shard.ctx.engine, ssts).await;
            shard.inbox.push(EngineInput::SstOpFinished(result));
        });
    };
    with_paused(shard, import, start).is_some()
}

/// Removes the range tombstones that creating and moving empty regions has left in a new shard. SSTs that overlap one
/// would be ingested into level 0, as would all later ones that overlap its compactions, and be rewritten several times.
async fn compact_if_small(shard: &Shard) {
    let (engine, bytes_max) = (shard.ctx.engine.clone(), shard.ctx.config.import.compact_below_bytes);
    let work = move || {
        let is_small = engine.disk_bytes() < bytes_max;
        [Cf::Default, Cf::Write].into_iter().filter(|_| is_small).try_for_each(|cf| engine.compact(cf, b"", b""))
    };
    if let Err(error) = executor::blocking_wait(work).await {
        tracing::warn!(%error, "failed to compact a shard before an import");
    }
}

/// Writes the peer's apply state after the files are ingested. The peer resumes after the next flush.
///
/// A failed ingestion starts over once, because a file may have been damaged since it was verified.
pub(crate) async fn finish_import(
    shard: &Rc<Shard>,
    import: ImportId,
    result: Result<(), EngineError>,
    flusher: &mut Flusher,
) -> Result<(), ShardFailure> {
    if let Err(error) = result {
        let has_failed_before = with_paused(shard, import, |_, paused| {
            start_verifying(shard, import, paused);
            std::mem::replace(&mut paused.has_failed, true)
        });
        return if has_failed_before == Some(true) { Err(engine_failed(error)) } else { Ok(()) };
    }
    add(&shard.ctx.metrics.imports_total, 1);
    write_apply_state(shard, import, Ok(()), flusher).await
}

/// Advances the peer past the import, which was skipped if `result` is an error.
async fn write_apply_state(
    shard: &Shard,
    import: ImportId,
    result: Result<(), RegionError>,
    flusher: &mut Flusher,
) -> Result<(), ShardFailure> {
    let mut batch = shard.ctx.engine.batch();
    let applied = with_paused(shard, import, |peer, paused| {
        if result.is_ok() {
            apply_import(&mut peer.meta, &paused.committed.entry, &paused.ingest);
            paused.ingest.ssts.iter().for_each(|sst| peer.activity.record_write(sst.total_kvs, sst.total_bytes));
        } else {
            apply_entry(&mut peer.meta, &paused.committed.entry, &mut batch);
        }
        peer.consistency.hash_checkpoints.record(&peer.meta);
        // Cancel a running migration: the data that it has copied lacks the ingested files.
        peer.migration.delta = None;
        peer.meta.put_applied(&mut batch);
    });
    if applied.is_some() {
        add(&shard.ctx.metrics.applied_total, 1);
        shard.write_engine(batch, WRITE_PAUSE_MAX).await?;
        // The ingestion may not have advanced the sequence number. This write has, so earlier reads cache nothing more.
        shard.read_cache.clear_rows();
        flusher.after_flush(AfterFlush::Imported { import, result });
    }
    Ok(())
}

/// Responds, deletes the files and resumes the peer, once the import is durable in the engine.
pub(crate) fn resume_imported(
    shard: &Shard,
    import: ImportId,
    result: Result<(), RegionError>,
    ready: &mut ReadyBatch,
) {
    let resumed = with_paused(shard, import, |peer, paused| {
        let index = paused.committed.entry.index;
        shard.ctx.resources.staging.release(&paused.ingest.ssts, Some(index));
        // Reads report this index to followers and to the coprocessor cache, so it must advance before the response.
        peer.raft.handle(RaftInput::Applied { index });
        if let Some(waiter) = paused.committed.proposal.and_then(|id| peer.proposals.waiting.remove(&id)) {
            waiter.respond(result.map(|()| WriteResponse { index, ..Default::default() }));
        }
        // The apply pass that follows serves waiting reads and checks the size.
        ready.add_committed(import.region, std::mem::take(&mut paused.later));
    });
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&import.region).filter(|_| resumed.is_some()) {
        peer.imports.paused = None;
        shard.run_state.wake(Background::Gc);
    }
}

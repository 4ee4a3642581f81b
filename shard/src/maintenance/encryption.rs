//! Rewrites the SSTs from before encryption was turned on. Compactions would never reach those that nobody overwrites.

use std::rc::Rc;
use std::time::Duration;

use engine::{SstUsage, data_range};
use executor::Class;

use crate::state::{Background, Shard};
use crate::types::DiskUsage;

/// The pause while a rewrite cannot start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed rewrite, and while no SST is plain. A migration or an import may still bring one.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the shard closes. After each rewrite it pauses for as long as that took.
pub(crate) async fn encrypt_plain_ssts(shard: Rc<Shard>) {
    let sleep_while_open =
        async |pause| shard.run_state.sleep_while_open(Background::Encryption, executor::now() + pause).await;
    let mut pause = Duration::ZERO;
    while sleep_while_open(pause).await {
        let engine = shard.ctx.engine.clone();
        let ssts = executor::blocking(Class::Background, move || engine.plain_ssts()).await;
        pause = if ssts.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL };
        for sst in ssts {
            let started = executor::now();
            match try_rewrite(&shard, sst).await {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    tracing::warn!(shard = shard.ctx.id.0, file = sst.number, %error, "failed to encrypt an SST");
                    pause = CHECK_INTERVAL;
                    break;
                }
                None => break,
            }
            if !sleep_while_open(executor::now().since(started)).await {
                return;
            }
        }
    }
}

/// Returns `None` if the shard cannot afford a rewrite now.
async fn try_rewrite(shard: &Shard, sst: SstUsage) -> Option<Result<(), engine::EngineError>> {
    let ctx = &shard.ctx;
    if ctx.disk() != DiskUsage::Normal || shard.flow.pressure() > 0 || shard.repairs.overlaps(&data_range(b"", b"")) {
        return None;
    }
    let (_permit, engine) = (ctx.resources.storage.try_start_compaction()?, ctx.engine.clone());
    base::rare::reached("SST rewritten for encryption");
    let rewritten = executor::blocking(Class::Background, move || engine.rewrite_sst(&sst, sst.is_zstd)).await;
    // The shared snapshot's iterators would keep the plain file on disk.
    shard.read_cache.release_snapshot();
    Some(rewritten.map(drop))
}

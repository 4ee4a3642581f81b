//! Rewrites the SSTs from before encryption was turned on, and those with a retired key. Compactions would never reach
//! those that nobody overwrites.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;
use engine::{EngineError, SstUsage, data_range};
use executor::Class;

use crate::shared::DiskUsage;
use crate::state::{Background, Shard};

/// The pause while a rewrite cannot start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed rewrite, and while no SST is plain. A migration or an import may still bring one.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the shard closes.
pub(crate) async fn encrypt_plain_ssts(shard: Rc<Shard>) {
    let mut pause = Duration::ZERO;
    while shard.run_state.sleep_while_open(Background::Encryption, executor::now() + pause).await {
        let engine = shard.ctx.engine.clone();
        let ssts = executor::blocking(Class::Background, move || engine.ssts_to_encrypt()).await;
        pause = if ssts.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL };
        for sst in ssts {
            let Some(outcome) = rewrite(&shard, sst).await else { return };
            if let Err(error) = outcome {
                tracing::warn!(shard = shard.ctx.id.0, file = sst.number, %error, "failed to encrypt an SST");
                pause = CHECK_INTERVAL;
                break;
            }
        }
    }
}

/// Waits until the shard can afford the rewrite. Afterwards the node pauses for as long as it took, which leaves the
/// permits to compactions that free space. Returns `None` if the shard is closing.
async fn rewrite(shard: &Shard, sst: SstUsage) -> Option<Result<bool, EngineError>> {
    let (ctx, mut start) = (&shard.ctx, executor::now());
    let pause_end = || Instant(ctx.resources.rewrite_pause_end.load(Ordering::Acquire));
    let _permit = loop {
        shard.run_state.sleep_while_open(Background::Encryption, start.max(pause_end())).await.then_some(())?;
        start = executor::now();
        if pause_end() > start {
            continue;
        }
        let is_strained = ctx.disk() != DiskUsage::Normal
            || shard.flow.pressure() > 0
            || shard.repairs.overlaps(&data_range(b"", b""));
        match ctx.resources.storage.try_start_compaction().filter(|_| !is_strained) {
            Some(permit) => break permit,
            None => start = start + RETRY_INTERVAL,
        }
    };
    base::rare::reached("SST rewritten for encryption");
    let engine = ctx.engine.clone();
    let rewritten = executor::blocking_wait(move || engine.rewrite_sst(&sst, sst.is_zstd)).await;
    // The shared snapshot's iterators would keep the plain file on disk.
    shard.read_cache.release_snapshot();
    let now = executor::now();
    ctx.resources.rewrite_pause_end.fetch_max((now + now.since(start)).0, Ordering::Release);
    Some(rewritten)
}

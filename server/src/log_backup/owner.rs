//! The duties of the node that leads the first region. Two nodes that both believe so only duplicate the work.

use bytes::Bytes;
use futures_util::future::{join, join3, select};

use super::run::{Activity, Run, TICK};
use super::{advancer, audit, coverage};
use crate::coordinator::deadlock::leads_first_region;

pub(super) async fn run(run: &Run<'_>) {
    let wait_until = async |leads| {
        while Box::pin(leads_first_region(run.coordinator)).await != leads {
            executor::sleep(TICK).await;
        }
    };
    loop {
        wait_until(true).await;
        let checkpoints = async {
            if run.task.is_native() {
                join3(Box::pin(advancer::run(run)), Box::pin(coverage::run(run)), Box::pin(audit::run(run))).await;
            } else {
                copy_checkpoints(run).await;
            }
        };
        select(Box::pin(wait_until(false)), Box::pin(join(hold_gc(run), checkpoints))).await;
    }
}

async fn hold_gc(run: &Run<'_>) {
    loop {
        run.retry(Activity::Hold, async || {
            Ok(run.client.pd.hold_gc_for_log(&run.current(), run.is_api_v2(), true).await?)
        })
        .await;
        executor::sleep(run.node.settings().shard.gc.poll_interval.clamp(TICK, 60 * TICK)).await;
    }
}

/// Copies the checkpoints of TiDB's advancer to the storage, where `br restore point` looks for them.
async fn copy_checkpoints(run: &Run<'_>) {
    let copy = async || {
        let (task, store) = (run.current(), run.store());
        if task.checkpoint > task.stored_checkpoint {
            run.storage()
                .await?
                .put(
                    &format!("v1/global_checkpoint/{store}.ts"),
                    Bytes::copy_from_slice(&task.checkpoint.to_le_bytes()),
                )
                .await?;
            run.client.pd.raise_log_checkpoint(&task, Some(store), task.checkpoint).await?;
        }
        Ok(())
    };
    loop {
        run.retry(Activity::Checkpoint, &copy).await;
        executor::sleep(TICK).await;
    }
}

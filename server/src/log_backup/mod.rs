//! Runs the log backup task that PD's etcd has. See docs/internals/log-backup.md.
//!
//! ```text
//!  every node       recorder ─▶ flush ─▶ storage        locks: of dead clients     gaps: before an import
//!                                 └─ checkpoints ─▶ service ─┐
//!  one node         owner: holds GC back ◀─ global checkpoint ◀─ advancer, or TiDB's for a task of br
//! ```

mod advancer;
mod audit;
mod coverage;
mod flush;
pub(crate) mod gaps;
mod locks;
mod owner;
mod run;
pub(crate) mod service;
pub(crate) mod urgent;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, select};
use pd_client::LogTask;
use shard::{ApiMode, TxnMessage};

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::log_task::refresh;
use run::{Run, TICK};

/// How often a node looks for a new task. A call of the service makes it look at once.
const IDLE_POLL: Duration = Duration::from_secs(10);

/// A node that does not reach PD for this long hands the first region over, and with it the owner's duties.
const HANDOVER_DELAY: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    join(poll(&coordinator), Box::pin(run_tasks(&node, &coordinator))).await;
}

async fn poll(coordinator: &Coordinator) {
    let (state, mut reached_at) = (&coordinator.log_task, executor::now());
    loop {
        match refresh(coordinator).await {
            Ok(_) => reached_at = executor::now(),
            Err(error) => tracing::debug!(%error, "failed to read the log backup task"),
        }
        let (task, now_ms) = (state.task(), executor::unix_time().millis());
        if task.is_some()
            && executor::now().since(reached_at) >= HANDOVER_DELAY
            && let Ok(host) = coordinator.host()
            && let Some((first, _)) = coordinator.regions.map().overlapping(base::RegionId(0), b"", &[0]).first()
        {
            host.control_lossy(host.route(*first), TxnMessage::NeedsPd(*first));
        }
        state.metrics.uncovered_gap.set(task.as_deref().and_then(LogTask::uncovered_gap).is_some().into());
        state.metrics.lag_seconds.set(task.as_ref().map_or(0, |task| task.lag(now_ms).as_secs()));
        state.metrics.lag_limit_seconds.set(task.map_or(0, |task| task.lag_max().as_secs()));
        executor::sleep(TICK).await;
        let has_task = async {
            while state.is_known() && state.task().is_none() {
                state.refreshed.notified().await;
            }
        };
        let _ = executor::timeout(IDLE_POLL - TICK, has_task).await;
    }
}

/// Starts a run whenever a task starts or resumes, and drops it with its buffer when the task pauses or stops.
async fn run_tasks(node: &Node, coordinator: &Coordinator) {
    let (state, Ok(host), Ok(pd)) = (&coordinator.log_task, coordinator.host(), coordinator.pd()) else { return };
    let identity = |task: Option<&LogTask>| task.map(|task| (task.revision, task.is_paused));
    loop {
        let task = state.task();
        let changed = Box::pin(async {
            while identity(state.task().as_deref()) == identity(task.as_deref()) {
                state.refreshed.notified().await;
            }
        });
        match task.clone().filter(|task| !task.is_paused) {
            Some(task) => {
                tracing::info!(task = ?task.info.name, checkpoint = task.checkpoint, "the log backup runs");
                let run = Run::new(node, coordinator, &host, pd.clone(), task);
                let work = async {
                    futures_util::join!(
                        Box::pin(flush::run(&run)),
                        Box::pin(owner::run(&run)),
                        Box::pin(gaps::archive(&run)),
                        Box::pin(urgent::run(&run)),
                        Box::pin(run.report())
                    )
                };
                select(changed, Box::pin(work)).await;
                tracing::info!("the log backup has paused or stopped");
            }
            None => changed.await,
        }
        state.metrics.failing.set(0);
        state.metrics.buffered_bytes.set(0);
        if let Some(stopped) = task.as_ref().filter(|old| state.task().is_none_or(|new| new.revision != old.revision))
            && let Err(error) = Box::pin(pd.hold_gc_for_log(stopped, node.config.api == ApiMode::V2, false)).await
        {
            tracing::warn!(%error, "failed to release the safe point of a log backup, which expires by itself");
        }
    }
}

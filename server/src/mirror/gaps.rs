//! Records in PD the changes that a mirror's feed may lack.

use std::rc::Rc;
use std::time::Duration;

use client::Backoff;
use pd_client::StoredRange;
use shard::GapStep;

use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// It ends before the caller gives up.
const RETRY_TIME: Duration = Duration::from_secs(4);

/// Returns whether PD has recorded the step.
pub(crate) async fn record(coordinator: Rc<Coordinator>, id: u64, range: StoredRange, step: GapStep) -> bool {
    let attempt = async || -> Result<(), NodeError> {
        let (pd, name) = (coordinator.pd()?, format!("{}-{id:016x}", coordinator.host()?.node.store));
        match step {
            GapStep::Cancel => pd.cancel_mirror_gap(&name).await,
            _ => pd.put_mirror_gap(&name, range.clone(), step == GapStep::Close).await,
        }
        .map_err(pd_error)
    };
    let (deadline, mut backoff) = (executor::now() + RETRY_TIME, Backoff::default());
    while let Err(error) = Box::pin(attempt()).await {
        if executor::now() >= deadline {
            tracing::warn!(%error, "failed to record a gap of the mirror");
            return false;
        }
        backoff.wait().await;
    }
    true
}

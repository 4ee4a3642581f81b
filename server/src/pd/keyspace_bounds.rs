//! Requests splits at the default keyspace's bounds under API V2. Basalt's PD then splits the other keyspaces off.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use executor::Class;
use shard::ApiMode;

use crate::coordinator::Coordinator;

/// How long start-up waits for the splits. The regions may have no quorum until other nodes have started.
const START_WAIT: Duration = Duration::from_secs(2);
/// Pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Returns when the bounds exist, or after [`START_WAIT`]; the attempts then continue in the background.
pub(crate) async fn ensure(coordinator: &Rc<Coordinator>, api: ApiMode) {
    if api != ApiMode::V2 || executor::timeout(START_WAIT, split(coordinator.clone())).await.is_ok() {
        return;
    }
    executor::spawn_local(Class::Background, split(coordinator.clone()));
}

async fn split(coordinator: Rc<Coordinator>) {
    let keys: Vec<Bytes> = base::keyspace::bounds(0).into_iter().map(Bytes::from).collect();
    while !coordinator.is_stopping() {
        let Ok(pd) = coordinator.pd() else { return };
        match pd.split_regions(keys.clone()).await {
            // 100 percent of the bounds exist.
            Ok(100) => return,
            result => tracing::debug!(?result, "the default keyspace is not split off yet"),
        }
        executor::sleep(RETRY_PAUSE).await;
    }
}

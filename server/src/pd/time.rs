//! Keeps the node's [`ClusterTime`](shard::read::ClusterTime) current.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, TimeStamp};
use executor::{Class, Task};
use pd_client::PdClient;
use shard::NodeResources;
use shard::read::{ClockOffset, cluster_time, store_clocks};

/// The pause between two votes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same between two timestamps, while no read depends on them and the clocks are steady.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a vote waits for a timestamp. A recovered PD issues none before a store's first heartbeat.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// PD's clock, and the node's own at the same moment.
#[derive(Clone, Copy)]
struct Reading {
    pd: ClockOffset,
    own: ClockOffset,
    at: Instant,
}

struct Voter {
    pd: PdClient,
    resources: Arc<NodeResources>,
    last: Option<Reading>,
    is_outvoted: bool,
}

/// Feeds all of `pd`'s timestamps to the node's leases, and returns the task that holds the votes.
pub(crate) fn start(pd: PdClient, resources: Arc<NodeResources>) -> Task<()> {
    let observer = resources.clone();
    pd.observe_timestamps(move |ts, took| cluster_time(&observer).record_timestamp(TimeStamp(ts), took));
    let mut voter = Voter { pd, resources, last: None, is_outvoted: false };
    executor::spawn_local(Class::Foreground, async move {
        loop {
            voter.round().await;
            executor::sleep(INTERVAL).await;
        }
    })
}

impl Voter {
    async fn round(&mut self) {
        let is_current = |last: Reading| {
            executor::now().since(last.at) < IDLE_INTERVAL
                && last.own.agrees_with(last.pd)
                && last.own.agrees_with(ClockOffset::own())
        };
        if (cluster_time(&self.resources).take_estimate_used() || !self.last.is_some_and(is_current))
            && let Ok(Ok(ts)) = executor::timeout(FETCH_TIMEOUT, self.pd.timestamps(1)).await
        {
            let at = executor::now();
            self.last = Some(Reading { pd: ClockOffset::new(TimeStamp(ts).millis(), at), own: ClockOffset::own(), at });
        }
        // A step of the node's clock is judged only with a new timestamp. After a pause of the machine, the readings
        // from before it would outvote the only clock that is right.
        let Some(Reading { pd, own, .. }) = self.last else { return };
        let is_outvoted = cluster_time(&self.resources).vote(own, pd, store_clocks(&self.resources));
        match (std::mem::replace(&mut self.is_outvoted, is_outvoted), is_outvoted) {
            (false, true) => tracing::warn!(
                "the wall clock differs from the cluster's other clocks, so TTLs ignore it; check time synchronization"
            ),
            (true, false) => tracing::info!("the wall clock agrees with the cluster's other clocks again"),
            _ => {}
        }
    }
}

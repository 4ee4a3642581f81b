//! Keeps the node's [`ClusterTime`](shard::read::ClusterTime) current.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, TimeStamp};
use executor::{Class, Task};
use pd_client::{PdClient, PdClientError};
use shard::NodeResources;
use shard::read::{ClockOffset, RecentVotes, cluster_time, store_clocks};

/// The pause between two votes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same between two timestamps, while no read depends on them and the clocks are steady.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a vote waits for a timestamp. A recovered PD issues none before a store's first heartbeat.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// PD's wall clock counts only if its timestamps are further behind. They follow a shorter step at once.
const HELD_BACK_MS: u64 = 60_000;

/// PD's clock, and the node's own at the same moment.
#[derive(Clone, Copy)]
struct Reading {
    pd: ClockOffset,
    /// PD's wall clock, while its timestamps are held back after a downtime.
    pd_wall: Option<ClockOffset>,
    own: ClockOffset,
    at: Instant,
}

struct Voter {
    pd: PdClient,
    resources: Arc<NodeResources>,
    last: Option<Reading>,
    recent: RecentVotes,
    is_outvoted: bool,
}

/// Feeds all of `pd`'s timestamps to the node's leases, and returns the task that holds the votes.
pub(crate) fn start(pd: PdClient, resources: Arc<NodeResources>) -> Task<()> {
    let observer = resources.clone();
    pd.observe_timestamps(move |ts, took| cluster_time(&observer).record_timestamp(TimeStamp(ts), took));
    let mut voter = Voter { pd, resources, last: None, recent: RecentVotes::default(), is_outvoted: false };
    executor::spawn_local(Class::Foreground, async move {
        loop {
            voter.round().await;
            executor::sleep(INTERVAL).await;
        }
    })
}

impl Voter {
    async fn read(&self) -> Result<Reading, PdClientError> {
        let millis = TimeStamp(self.pd.timestamps(1).await?).millis();
        let (at, own) = (executor::now(), ClockOffset::own());
        let wall = self.pd.wall_clock().await?.filter(|wall| *wall > millis + HELD_BACK_MS);
        let pd_wall = wall.map(|wall| ClockOffset::new(wall, at));
        Ok(Reading { pd: ClockOffset::new(millis, at), pd_wall, own, at })
    }

    async fn round(&mut self) {
        let is_current = |last: Reading| {
            executor::now().since(last.at) < IDLE_INTERVAL
                && last.pd_wall.is_none()
                && last.own.agrees_with(last.pd)
                && last.own.agrees_with(ClockOffset::own())
        };
        if (cluster_time(&self.resources).take_estimate_used() || !self.last.is_some_and(is_current))
            && let Ok(Ok(reading)) = executor::timeout(FETCH_TIMEOUT, self.read()).await
        {
            self.last = Some(reading);
        }
        // A step of the node's clock is judged only with a new timestamp. After a pause of the machine, the readings
        // from before it would outvote the only clock that is right.
        let Some(Reading { pd, pd_wall, own, .. }) = self.last else { return };
        let stores = store_clocks(&self.resources);
        let is_outvoted = cluster_time(&self.resources).vote(&mut self.recent, own, pd, pd_wall, stores);
        match (std::mem::replace(&mut self.is_outvoted, is_outvoted), is_outvoted) {
            (false, true) => tracing::warn!(
                "the wall clock differs from the cluster's other clocks, so TTLs ignore it; check time synchronization"
            ),
            (true, false) => tracing::info!("the wall clock agrees with the cluster's other clocks again"),
            _ => {}
        }
    }
}

//! Graceful shutdown: evicts leaders, so that clients wait for a transfer instead of an election, then drains RPCs.

use std::collections::BTreeSet;
use std::time::Duration;

use base::CoreId;
use executor::MailboxReceiver;
use shard::CoreHost;

use crate::dispatch::Dispatcher;
use crate::node::{FromCore, Node, ToCore};

/// The time limit for leader eviction. A transfer takes a few round trips. Regions that are still led by this node
/// afterwards hold an election once it is gone.
pub(crate) const EVICT_LIMIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the node stays up without leaders, so that it can redirect clients to the new ones.
const REDIRECT_PERIOD: Duration = Duration::from_millis(100);
/// The maximum number of transfers that a shard starts per round. Each makes another node campaign.
const LEADERS_PER_ROUND: usize = 64;

/// The time limit for in-flight RPCs at shutdown. Clients that honour GOAWAY disconnect within a round trip. The limit
/// is below the time that a supervisor allows a process (`basalt dev`: 20 s).
pub(crate) const DRAIN_LIMIT: Duration = Duration::from_secs(5);
/// The extra time that the coordinator and the cores allow each other beyond a limit.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_secs(1);

/// Transfers all leaders of this core to responsive, up-to-date followers. Returns immediately if no leader can be
/// transferred, as in a single-node cluster.
pub(crate) async fn evict_leaders(host: &CoreHost) {
    let deadline = executor::now() + EVICT_LIMIT;
    let mut initial = None;
    let mut quiet_since = None;
    loop {
        let left: usize = host.shards().iter().map(|shard| shard::raft::evict_leaders(shard, LEADERS_PER_ROUND)).sum();
        let (initial, now) = (*initial.get_or_insert(left), executor::now());
        // Transfers to this node may still be in flight. Those leaders are evicted too.
        quiet_since = (left == 0).then(|| quiet_since.unwrap_or(now));
        let is_done = initial == 0 || quiet_since.is_some_and(|since| now.since(since) >= REDIRECT_PERIOD);
        if is_done || now >= deadline {
            if initial > 0 {
                let transferred = initial.saturating_sub(left);
                tracing::info!(core = host.core.0, transferred, left, "transferred leaders to other nodes");
            }
            return;
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Keeps this core's connections open, because they carry the Raft messages of all cores. Evicts leaders that arrive.
pub(crate) async fn wait_for_other_evictions(host: &CoreHost, commands: &mut MailboxReceiver<ToCore>) {
    let deadline = executor::now() + EVICT_LIMIT + DRAIN_GRACE;
    while executor::timeout(POLL_INTERVAL, commands.recv()).await.is_err() && executor::now() < deadline {
        for shard in host.shards() {
            shard::raft::evict_leaders(&shard, LEADERS_PER_ROUND);
        }
    }
}

/// Finishes the RPCs on this core's connections, then waits for the other cores, whose RPCs may need its shards.
pub(crate) async fn drain(node: &Node, core: CoreId, dispatcher: &Dispatcher, commands: &mut MailboxReceiver<ToCore>) {
    dispatcher.health.stop();
    let left = dispatcher.server.stop(DRAIN_LIMIT).await;
    if left > 0 {
        tracing::warn!(core = core.0, connections = left, "closed connections whose RPCs outlasted the shutdown limit");
    }
    // If core 0 has exited, no `Close` command will arrive.
    if node.to_coordinator.send(FromCore::Drained(core)).await.is_ok() {
        let close = async { while matches!(commands.recv().await, Some(ToCore::Drain)) {} };
        let _ = executor::timeout(DRAIN_LIMIT + 2 * DRAIN_GRACE, close).await;
    }
}

/// Waits until every core has evicted its leaders or exited. Adds the drained cores to `drained`.
pub(crate) async fn wait_all_evicted(
    from_cores: &mut MailboxReceiver<FromCore>,
    drained: &mut BTreeSet<CoreId>,
    cores: usize,
) {
    let mut evicted = BTreeSet::new();
    while evicted.len() < cores {
        match from_cores.recv().await {
            Some(FromCore::LeadersEvicted(core)) => drop(evicted.insert(core)),
            Some(FromCore::Drained(core)) => {
                evicted.insert(core);
                drained.insert(core);
            }
            Some(_) => {}
            None => return,
        }
    }
}

/// Waits until every core has reported that it has no RPCs in flight.
pub(crate) async fn wait_all_drained(
    from_cores: &mut MailboxReceiver<FromCore>,
    drained: &mut BTreeSet<CoreId>,
    cores: usize,
) {
    while drained.len() < cores {
        match from_cores.recv().await {
            Some(FromCore::Drained(core)) => drop(drained.insert(core)),
            Some(_) => {}
            None => return,
        }
    }
}

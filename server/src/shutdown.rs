//! Handing leaders away before a stop, so that clients wait for a transfer and not for an election.

use std::collections::BTreeSet;
use std::time::Duration;

use base::CoreId;
use executor::MailReceiver;
use shard::CoreHost;

use crate::dispatch::Mailroom;
use crate::node::{FromCore, Node, ToCore};

/// How long that may take. A transfer takes a few round trips; what is not away by then is elected elsewhere once this
/// node is gone.
pub(crate) const LIMIT: Duration = Duration::from_secs(3);
/// Time between two looks.
const ROUND: Duration = Duration::from_millis(20);
/// How long none leads here before the node goes. Clients still hear from here who leads instead.
const LAST_WORDS: Duration = Duration::from_millis(100);
/// Leaders that are asked to go at a time, per shard: each makes another node campaign.
const LEADERS_PER_ROUND: usize = 64;

/// How long calls under way may take once the node is asked to stop. Clients that go away when they are told to are gone
/// within a round trip; less than what a supervisor gives a process (`basalt dev`: 20 s).
pub(crate) const DRAIN_LIMIT: Duration = Duration::from_secs(5);
/// What core 0 and the others grant each other beyond that.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_secs(1);

/// Hands all leaders of this core to followers that answer and have the log. Returns at once if there are none, as on a
/// cluster of one node.
pub(crate) async fn hand_over(host: &CoreHost) {
    let until = executor::now() + LIMIT;
    let mut first = None;
    let mut quiet_since = None;
    loop {
        let left: usize = host.shards().iter().map(|shard| shard.hand_leaders_over(LEADERS_PER_ROUND)).sum();
        let (first, now) = (*first.get_or_insert(left), executor::now());
        // Some that were under way to this node may still come, and go again.
        quiet_since = (left == 0).then(|| quiet_since.unwrap_or(now));
        let is_done = first == 0 || quiet_since.is_some_and(|since| now.since(since) >= LAST_WORDS);
        if is_done || now >= until {
            if first > 0 {
                let handed_over = first.saturating_sub(left);
                tracing::info!(core = host.core.0, handed_over, left, "leaders were handed to other nodes");
            }
            return;
        }
        executor::sleep(ROUND).await;
    }
}

/// Finishes the calls of this core's connections, then waits until the other cores have done so: their calls may need our
/// shards.
pub(crate) async fn drain(node: &Node, core: CoreId, mailroom: &Mailroom, begin: &mut MailReceiver<ToCore>) {
    mailroom.health.stop();
    let left = mailroom.server.stop(DRAIN_LIMIT).await;
    if left > 0 {
        tracing::warn!(core = core.0, connections = left, "cut off: their calls took too long for a stop");
    }
    // Core 0 may be gone; then there is nobody to wait for.
    if node.up.send(FromCore::Drained(core)).await.is_ok() {
        let _ = executor::timeout(DRAIN_LIMIT + 2 * DRAIN_GRACE, begin.recv()).await;
    }
}

/// Waits until each of `cores` leads nothing any more, or has ended; notes those that have.
pub(crate) async fn all_handed_over(
    from_cores: &mut MailReceiver<FromCore>,
    drained: &mut BTreeSet<CoreId>,
    cores: usize,
) {
    let mut handed_over = BTreeSet::new();
    while handed_over.len() < cores {
        match from_cores.recv().await {
            Some(FromCore::HandedOver(core)) => drop(handed_over.insert(core)),
            Some(FromCore::Drained(core)) => {
                handed_over.insert(core);
                drained.insert(core);
            }
            Some(_) => {}
            None => return,
        }
    }
}

/// Waits until each of `cores` has said that it has no calls under way.
pub(crate) async fn all_drained(from_cores: &mut MailReceiver<FromCore>, drained: &mut BTreeSet<CoreId>, cores: usize) {
    while drained.len() < cores {
        match from_cores.recv().await {
            Some(FromCore::Drained(core)) => drop(drained.insert(core)),
            Some(_) => {}
            None => return,
        }
    }
}

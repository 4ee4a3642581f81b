//! Decides when a restarted node is ready, which means that another node may stop without stalling writes.
//!
//! No peer may lag, because the few that do are those of the busiest regions. A few may be blocked, since waiting does
//! not help a region that has lost its quorum. The node serves requests throughout, and stays ready once it is.

use std::rc::Rc;
use std::time::Duration;

use base::CoreId;
use futures_util::future::join_all;
use shard::CoreHost;
use shard::status::{CatchUp, LEADER_SILENCE, check_catch_up};

use crate::coordinator::{Coordinator, Readiness};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The node stops waiting if no further peer catches up for this long.
const STALL_LIMIT: Duration = Duration::from_secs(300);
/// The share of the peers that may be blocked.
const BLOCKED_PERCENT_MAX: usize = 1;

/// Marks a node as catching up, unless it has no peers or `is_alone` in its cluster. The returned future ends that state.
pub(crate) fn track(coordinator: Rc<Coordinator>, host: Rc<CoreHost>, is_alone: bool) -> impl Future<Output = ()> {
    let lagging = if is_alone { 0 } else { coordinator.regions.map().routes().len() };
    coordinator.readiness.set(judge(CatchUp { lagging, ..CatchUp::default() }, Duration::ZERO, Duration::ZERO));
    async move {
        let started = executor::now();
        let (mut most_done, mut progress_at) = (0, started);
        while coordinator.readiness.get() != Readiness::Ready {
            executor::sleep(CHECK_INTERVAL).await;
            let Some(peers) = check_node(&coordinator, &host).await else { return };
            let (now, behind) = (executor::now(), peers.lagging + peers.blocked);
            if peers.done > most_done {
                (most_done, progress_at) = (peers.done, now);
            }
            let readiness = judge(peers, now.since(started), now.since(progress_at));
            if coordinator.readiness.replace(readiness).is_busy() != readiness.is_busy() {
                coordinator.wake_store_heartbeat.notify();
            }
            match readiness {
                Readiness::Ready if behind > 0 => {
                    tracing::warn!(behind, "ready, although some peers have not caught up")
                }
                Readiness::Ready => tracing::info!("all peers have caught up"),
                Readiness::CatchingUp(_) | Readiness::Blocked(_) => {}
            }
        }
    }
}

/// Checks which peers have caught up. Returns `None` if a core is closing.
pub(crate) async fn check_node(coordinator: &Coordinator, host: &CoreHost) -> Option<CatchUp> {
    // These come from splits that the node has missed. Counting them first covers those that are created meanwhile.
    let lagging = coordinator.regions.uninitialized_count(LEADER_SILENCE);
    let check_core = async |host: Rc<CoreHost>| join_all(host.shards().iter().map(|shard| check_catch_up(shard))).await;
    let cores = (0..host.node.mailboxes.len()).map(|core| host.run_on(CoreId(core as u16), check_core));
    let mut total = CatchUp { lagging, ..CatchUp::default() };
    for shards in join_all(cores).await {
        shards?.into_iter().for_each(|peers| total += peers);
    }
    Some(total)
}

fn judge(peers: CatchUp, uptime: Duration, stalled: Duration) -> Readiness {
    let CatchUp { done, lagging, blocked } = peers;
    // No peer knows its leader at first.
    let may_find_leaders = blocked > 0 && uptime < LEADER_SILENCE;
    if stalled >= STALL_LIMIT {
        Readiness::Ready
    } else if lagging > 0 || may_find_leaders {
        Readiness::CatchingUp(lagging + blocked)
    } else if blocked * 100 > (done + blocked) * BLOCKED_PERCENT_MAX {
        Readiness::Blocked(blocked)
    } else {
        Readiness::Ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_each_lagging_peer_and_most_blocked_ones_while_they_progress() {
        for ((done, lagging, blocked), uptime_s, stalled_s, expected) in [
            ((0, 0, 0), 0, 0, Readiness::Ready),
            ((9999, 1, 0), 3600, 299, Readiness::CatchingUp(1)),
            ((9999, 1, 0), 3600, 300, Readiness::Ready),
            ((99, 0, 1), 1, 1, Readiness::CatchingUp(1)),
            ((99, 0, 1), 9, 9, Readiness::Ready),
            ((98, 0, 2), 9, 9, Readiness::Blocked(2)),
            ((98, 0, 2), 300, 300, Readiness::Ready),
        ] {
            let peers = CatchUp { done, lagging, blocked };
            let found = judge(peers, Duration::from_secs(uptime_s), Duration::from_secs(stalled_s));
            assert_eq!(found, expected, "{peers:?} after {uptime_s} s");
        }
    }
}

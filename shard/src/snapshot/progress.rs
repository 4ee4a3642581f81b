//! When a Raft snapshot counts as stalled.
//!
//! Rate limits and the disk budgets of both stores can slow a transfer by any factor, so it has no deadline. Each of its
//! steps has a timeout instead, and a peer that has requested the snapshot waits for as long as the transfer lasts.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;

use crate::peer::Health;
use crate::router::core::CoreHost;
use crate::snapshot::format::KEEPALIVE_INTERVAL;
use crate::types::{InjectedBug, add};

/// How long a peer waits for a requested snapshot while none is arriving.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The receiver aborts and frees the range after waiting this long without any data, even part of a chunk.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the sender's disk may take for one chunk. The wait for the rate limits does not count.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a receiver that responds to pings may take no chunk. It writes several MiB at a time, in turn with others.
pub(super) const RECEIVER_TIMEOUT: Duration = Duration::from_secs(600);

/// Keeps the local peer of `region` waiting for an arriving snapshot at `index`. Returns if a peer that needs a repair
/// has applied a later entry: it cannot install the snapshot, which only uses up the budget and blocks the next one.
pub(super) async fn until_outdated(host: &CoreHost, region: RegionId, index: u64) {
    loop {
        let announce = async move |host: Rc<CoreHost>| announce(&host, region, index);
        if host.run_on(host.route(region), announce).await == Some(false) {
            return;
        }
        executor::sleep(KEEPALIVE_INTERVAL).await;
    }
}

/// Extends the peer's wait. Returns false if the snapshot is outdated.
fn announce(host: &CoreHost, region: RegionId, index: u64) -> bool {
    let Ok(shard) = host.local(region) else { return true };
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region) else { return true };
    let needs_repair = peer.repair.data_health == Health::Corrupt || peer.consistency.is_rebuilding;
    if needs_repair && peer.meta.applied_index > index {
        add(&shard.ctx.metrics.snapshots_outdated_total, 1);
        return false;
    }
    if let Some(until) = peer.repair.waits_until
        && !shard.ctx.config.is_injected(InjectedBug::RepairWaitIgnoresProgress)
    {
        peer.repair.waits_until = Some(until.max(executor::now() + REQUEST_TIMEOUT));
    }
    true
}

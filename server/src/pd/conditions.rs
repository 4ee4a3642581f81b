//! Tells PD about cut links, corruption and lost data, for the health checks. Heartbeats show none of them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use futures_util::future::join_all;
use pd_client::{Conditions, Notice};
use shard::CoreHost;
use shard::status::{closed_regions, corrupt_files, is_log_corrupt};

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;

/// Longer than PD needs to notice a dead store, which is then not mistaken for a cut link.
const SILENCE: Duration = Duration::from_secs(25);
/// While there is a fault, its end is reported within this time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the size of a posting.
const CLOSED_REGIONS_MAX: usize = 1024;

/// The first posting replaces that of an earlier process. Later, a healthy store does not call PD.
pub(crate) async fn post(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let rounds = SILENCE.div_duration_f64(node.config.shard.tick) as u32;
    let (mut posted, mut renew_at) = (None, executor::now());
    loop {
        let replicas = inspect_node(&host).await;
        let mut unheard_stores = host.node.resources.unheard_stores(rounds);
        unheard_stores.retain(|store| !host.node.resources.removed_stores.contains(*store));
        let conditions =
            Conditions { unheard_stores: unheard_stores.iter().map(|store| store.0).collect(), ..replicas };
        let is_healthy = conditions == Conditions::default();
        if posted.as_ref() != Some(&conditions) || (!is_healthy && executor::now() >= renew_at) {
            let outcome = Box::pin(pd.post_conditions(host.node.store.0, conditions.clone())).await;
            (posted, renew_at) = (outcome.is_ok().then_some(conditions), executor::now() + Notice::LIFETIME / 4);
        }
        pause(&node, &coordinator, |settings| if is_healthy { settings.store_heartbeat } else { RECHECK_INTERVAL })
            .await;
    }
}

/// Returns the faults of the node's replicas.
async fn inspect_node(host: &CoreHost) -> Conditions {
    let loss = &host.node.resources.log_loss;
    let mut node = Conditions { lost_entries: loss.is_open(), ..Conditions::default() };
    let mut closed: BTreeSet<u64> = loss.unreadable().iter().map(|region| region.0).collect();
    let cores = (0..host.node.mailboxes.len()).map(|core| host.run_on(CoreId(core as u16), inspect_core));
    for core in join_all(cores).await.into_iter().flatten() {
        node.corrupt_ssts += core.corrupt_ssts;
        node.corrupt_logs.extend(core.corrupt_logs);
        closed.extend(core.closed_regions);
    }
    let closed_replicas = closed.len();
    Conditions { closed_replicas, closed_regions: closed.into_iter().take(CLOSED_REGIONS_MAX).collect(), ..node }
}

async fn inspect_core(host: Rc<CoreHost>) -> Conditions {
    let mut core = Conditions::default();
    for shard in host.shards() {
        core.corrupt_ssts += corrupt_files(&shard);
        core.corrupt_logs.extend(is_log_corrupt(&shard).then_some(shard.ctx.id.0));
        core.closed_regions.extend(closed_regions(&shard).await.iter().map(|region| region.0));
    }
    core
}

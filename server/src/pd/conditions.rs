//! Tells PD about cut links and corrupt SSTs, for the health checks. Heartbeats show neither.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use futures_util::future::join_all;
use pd_client::{Conditions, Notice};
use shard::CoreHost;
use shard::status::corrupt_files;

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;

/// Longer than PD needs to notice a dead store, which is then not mistaken for a cut link.
const SILENCE: Duration = Duration::from_secs(25);
/// While there is a fault, its end is reported within this time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The first posting replaces that of an earlier process. Later, a healthy store does not call PD.
pub(crate) async fn post(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let rounds = SILENCE.div_duration_f64(node.config.shard.tick) as u32;
    let (mut posted, mut renew_at) = (None, executor::now());
    loop {
        let corrupt_ssts = count_corrupt_ssts(&host).await;
        let mut unheard_stores = host.node.resources.unheard_stores(rounds);
        unheard_stores.retain(|store| !host.node.resources.removed_stores.contains(*store));
        let conditions =
            Conditions { unheard_stores: unheard_stores.iter().map(|store| store.0).collect(), corrupt_ssts };
        let is_healthy = conditions == Conditions::default();
        if posted.as_ref() != Some(&conditions) || (!is_healthy && executor::now() >= renew_at) {
            let outcome = Box::pin(pd.post_conditions(host.node.store.0, conditions.clone())).await;
            (posted, renew_at) = (outcome.is_ok().then_some(conditions), executor::now() + Notice::LIFETIME / 4);
        }
        pause(&node, &coordinator, |settings| if is_healthy { settings.store_heartbeat } else { RECHECK_INTERVAL })
            .await;
    }
}

async fn count_corrupt_ssts(host: &CoreHost) -> usize {
    let count = async |host: Rc<CoreHost>| host.shards().iter().map(|shard| corrupt_files(shard)).sum::<usize>();
    let cores = (0..host.node.mailboxes.len()).map(|core| host.run_on(CoreId(core as u16), count));
    join_all(cores).await.into_iter().flatten().sum()
}

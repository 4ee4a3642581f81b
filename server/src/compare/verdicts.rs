//! Follows the recorded differences in PD, and gives their verdicts to all shards.
//!
//! A node reads them before it accepts a connection, so it needs no copy on disk. The last ones stay in force while PD
//! is unavailable. The author of a change has the region's nodes read them at once.

use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;
use futures_util::future::join_all;
use pd_client::Difference;
use shard::CoreHost;
use shard::consistency::verdicts::{Verdict, Verdicts, adopt};

use crate::coordinator::Coordinator;
use crate::error::pd_error;
use crate::{Node, NodeError};

/// Reads the verdicts during the start.
pub(crate) async fn load(coordinator: &Coordinator) -> Result<Arc<Verdicts>, NodeError> {
    let (host, mut current) = (coordinator.host()?, Arc::default());
    let found = Box::pin(coordinator.pd()?.differences()).await.map_err(pd_error)?;
    publish(&host, &found, &mut current).await;
    Ok(current)
}

/// A long interval of the store heartbeats must not outlast its correction.
const PERIOD_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs until the node stops. `current` is the result of [`load`].
pub(crate) async fn follow(node: Arc<Node>, coordinator: Rc<Coordinator>, mut current: Arc<Verdicts>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let (sender, mut requests) = executor::mailbox(16);
    node.verdict_reloads.get_or_init(|| sender);
    loop {
        let period = node.settings().store_heartbeat.min(PERIOD_MAX);
        let mut replies = Vec::from_iter(executor::timeout(period, requests.recv()).await.ok().flatten());
        replies.extend(std::iter::from_fn(|| requests.try_recv()));
        match Box::pin(pd.poll_differences()).await {
            Ok(found) => {
                publish(&host, &found, &mut current).await;
                replies.into_iter().for_each(|reply| reply.send(()));
            }
            Err(error) => tracing::debug!(%error, "failed to fetch the differences between replicas"),
        }
    }
}

/// Serves `Reload` on any core. Returns `None` if the verdicts could not be read.
pub(super) async fn reload(node: &Node) -> Option<()> {
    let (reply, done) = shard::reply();
    node.verdict_reloads.get()?.send(reply).await.ok()?;
    done.wait().await
}

async fn publish(host: &CoreHost, found: &[Difference], current: &mut Arc<Verdicts>) {
    let verdicts = found.iter().map(|found| Verdict {
        range: found.range(),
        trusted: found.trusted_stores(),
        kept: found.kept_stores(),
        discarded: found.discarded_stores(),
        trusts_copies: found.trusts_copies(),
    });
    let verdicts: Verdicts = verdicts.collect();
    if verdicts == **current {
        return;
    }
    *current = Arc::new(verdicts);
    let on_core = |core: usize| {
        let verdicts = current.clone();
        let work =
            async move |host: Rc<CoreHost>| host.shards().iter().for_each(|shard| adopt(shard, verdicts.clone()));
        host.run_on(CoreId(core as u16), work)
    };
    join_all((0..host.node.mailboxes.len()).map(on_core)).await;
}

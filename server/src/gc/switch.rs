//! Applies `gc.ratio-threshold`. A negative value that was set at run time outlasts a restart, and stops GC on all
//! nodes through a key in PD. That reaches the nodes that were down or have joined since.
//!
//! `br restore point` sets it, and then writes old versions in any order. A replica that collected a Delete before an
//! older Put arrived would bring the row back.

use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use base::CoreId;
use pd_client::{PdClient, PdClientError};
use shard::{CoreHost, NodeResources};

use crate::{Node, state_file};

pub(crate) const KEY: &str = "gc.ratio-threshold";
const FILE: &str = "gc-stopped.json";
/// Exists once GC was ever stopped.
const PD_KEY: &str = "/basalt/gc/stopped";
const STOPPED: &str = "true";

/// Call it before any shard starts.
pub(crate) async fn load(node: &Node, resources: &NodeResources) {
    if node.config.source.is_none() {
        return;
    }
    let is_stopped = state_file::load(&node.config.data_dir.join(FILE)).await;
    resources.gc_stops.store(is_stopped.is_some().into(), SeqCst);
    if is_stopped == Some(true) {
        tracing::warn!("GC stays stopped until {KEY} is set to a positive value at run time");
    }
    resources.set_gc_ratio(if is_stopped == Some(true) { -1.0 } else { node.settings().gc_ratio });
}

/// Returns whether the file records a stop.
pub(crate) async fn is_stop_recorded(node: &Node) -> bool {
    state_file::load(&node.config.data_dir.join(FILE)).await == Some(true)
}

/// Applies the current value. Returns whether it is recorded.
pub(crate) async fn apply(node: &Node, host: &CoreHost, pd: Option<PdClient>, ratio: f64) -> bool {
    let (resources, is_stopped) = (&host.node.resources, ratio < 0.0);
    resources.set_gc_ratio(ratio);
    let is_published = match pd {
        Some(pd) => Box::pin(publish(&pd, is_stopped)).await.is_ok(),
        None => false,
    };
    if is_published && !is_stopped {
        resources.is_gc_stopped_in_cluster.store(false, SeqCst);
    }
    update_filters(host).await;
    resources.gc_stops.load(SeqCst) == 0
        || (state_file::save(&node.config.data_dir.join(FILE), &is_stopped).await && is_published)
}

/// `br` sets the value on all nodes at once, so a swap may lose against an equal one.
async fn publish(pd: &PdClient, is_stopped: bool) -> Result<(), PdClientError> {
    loop {
        let current = pd.etcd_get(&PD_KEY.into()).await?.unwrap_or_default();
        if (current.value == STOPPED) == is_stopped
            || pd.etcd_swap(&PD_KEY.into(), current.mod_revision, Some(is_stopped.to_string().into())).await?
        {
            return Ok(());
        }
    }
}

/// Follows the key in PD, whose revision was `seen`. Call it before the shards get a safe point.
pub(super) async fn follow(host: &CoreHost, pd: &PdClient, seen: &mut i64) -> Result<(), PdClientError> {
    let (current, resources) = (pd.etcd_poll(PD_KEY, false).await?.unwrap_or_default(), &host.node.resources);
    if std::mem::replace(seen, current.mod_revision) != current.mod_revision {
        resources.is_gc_stopped_in_cluster.store(current.value == STOPPED, SeqCst);
        // A node that has missed the whole stop must catch up as well.
        resources.gc_stops.fetch_add(1, SeqCst);
        update_filters(host).await;
    }
    Ok(())
}

async fn update_filters(host: &CoreHost) {
    for core in 0..host.node.mailboxes.len() {
        let update = async |host: Rc<CoreHost>| {
            host.shards()
                .iter()
                .for_each(|shard| shard.ctx.engine.gc_context().stop_filters(host.node.resources.is_gc_stopped()));
        };
        host.run_on(CoreId(core as u16), update).await;
    }
}

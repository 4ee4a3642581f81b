//! Applies `gc.ratio-threshold`. A negative value that was set at run time outlasts a restart.
//!
//! `br restore point` sets it, and then writes old versions in any order. A replica that collected a Delete before an
//! older Put arrived would bring the row back.

use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use base::CoreId;
use shard::{CoreHost, NodeResources};

use crate::{Node, state_file};

pub(crate) const KEY: &str = "gc.ratio-threshold";
const FILE: &str = "gc-stopped.json";

/// Call it before any shard starts.
pub(crate) async fn load(node: &Node, resources: &NodeResources) {
    let Some(source) = &node.config.source else { return };
    let is_stopped = state_file::load(&node.config.data_dir.join(FILE)).await;
    resources.gc_stops.store(is_stopped.is_some().into(), SeqCst);
    if is_stopped == Some(true) {
        tracing::warn!("GC stays stopped until {KEY} is set to a positive value at run time");
        source.update(&[(KEY.to_owned(), (-1).into())].into_iter().collect()).expect("the value is valid");
    }
    resources.set_gc_ratio(source.gc_ratio());
}

/// Applies the current value. Returns whether it is recorded.
pub(crate) async fn apply(node: &Node, host: &CoreHost, ratio: f64) -> bool {
    host.node.resources.set_gc_ratio(ratio);
    for core in 0..host.node.mailboxes.len() {
        let update = async |host: Rc<CoreHost>| {
            host.shards()
                .iter()
                .for_each(|shard| shard.ctx.engine.gc_context().stop_filters(host.node.resources.is_gc_stopped()));
        };
        host.run_on(CoreId(core as u16), update).await;
    }
    host.node.resources.gc_stops.load(SeqCst) == 0
        || state_file::save(&node.config.data_dir.join(FILE), &host.node.resources.is_gc_stopped()).await
}

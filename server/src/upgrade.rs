//! Follows PD's list of stores, and moves the data directory to format 2, which releases up to 0.2.0 refuse.
//!
//! ```text
//!  no store is old, or one has the mark ─▶ format 2 ─▶ mark in PD ─▶ all stores have the mark ─▶ inline values
//! ```
//!
//! A store that registers after the last step sees a mark before it accepts connections. Every node that may hold
//! inline values thus keeps them from old stores, whichever PD the cluster has.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pd_client::StoreStart;
use proto::metapb;

use crate::coordinator::{Coordinator, addresses};
use crate::error::pd_error;
use crate::{Node, NodeError, NodeIdent};

/// The start of the `git_hash` of a store, and its end once the directory has format 2.
const PREFIX: &str = "basalt-";
const MARK: &str = "+format.2";

/// The first pause while other stores lack the mark. It doubles up to the interval of the store heartbeats.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Returns the `git_hash` with which a node registers.
pub(crate) fn git_hash(ident: &NodeIdent) -> String {
    [PREFIX, env!("CARGO_PKG_VERSION"), if ident.is_upgraded() { MARK } else { "" }].concat()
}

fn lacks_mark(store: &metapb::Store) -> bool {
    store.git_hash.starts_with(PREFIX)
        && !store.git_hash.ends_with(MARK)
        && store.state() != metapb::StoreState::Tombstone
}

/// Upgrades the directory if that is due with these `stores`, which the version gate has seen.
pub(crate) async fn upgrade_if_due(
    node: &Node,
    coordinator: &Coordinator,
    ident: &mut NodeIdent,
    stores: &[metapb::Store],
) {
    let is_open = coordinator.host().is_ok_and(|host| host.node.resources.version_gate.is_open());
    if !ident.is_upgraded() && (is_open || stores.iter().any(|store| store.git_hash.ends_with(MARK))) {
        coordinator.addresses.exclude_old_releases();
        if let Err(error) = ident.upgrade(&node.config.data_dir).await {
            tracing::warn!(%error, "failed to upgrade the data directory's format; retrying later");
        }
    }
}

/// Runs until the node stops. The removal of shards also writes `node.json`, so it starts after the upgrade.
pub(crate) async fn follow_stores(
    node: Arc<Node>,
    coordinator: Rc<Coordinator>,
    mut ident: NodeIdent,
    start: Option<StoreStart>,
) {
    let period = node.config.store_heartbeat;
    let log = |error: &NodeError| tracing::debug!(%error, "failed to refresh the stores; using the cached ones");
    while !ident.is_upgraded() {
        executor::sleep(period).await;
        if let Ok(stores) = addresses::fetch_all(&coordinator).await.inspect_err(log) {
            upgrade_if_due(&node, &coordinator, &mut ident, &stores).await;
        }
    }
    let refresh = async {
        let mut pause = FIRST_PAUSE;
        loop {
            let is_done = exchange_marks(&coordinator, &ident, start.as_ref()).await.inspect_err(log).unwrap_or(false);
            pause = if is_done { period } else { pause.min(period) };
            executor::sleep(pause).await;
            pause = pause.saturating_mul(2);
        }
    };
    futures_util::join!(crate::drain::remove_surplus_shards(node.clone(), coordinator.clone(), ident.clone()), refresh);
}

/// Refreshes the stores, and gives this one the mark if PD lacks it. Returns whether all had it.
async fn exchange_marks(
    coordinator: &Coordinator,
    ident: &NodeIdent,
    start: Option<&StoreStart>,
) -> Result<bool, NodeError> {
    let (stores, host) = (addresses::fetch_all(coordinator).await?, coordinator.host()?);
    let Some(own) = stores.iter().find(|store| store.id == ident.store_id) else { return Ok(false) };
    if lacks_mark(own) {
        let marked = metapb::Store { git_hash: git_hash(ident), ..own.clone() };
        coordinator.pd()?.put_store(marked, start).await.map_err(pd_error)?;
    }
    let gate = &host.node.resources.version_gate;
    let is_done = gate.is_open() && !stores.iter().any(lacks_mark);
    if is_done {
        gate.record_directory_upgrade();
    }
    Ok(is_done)
}

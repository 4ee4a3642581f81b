//! Follows PD's list of stores, and raises the level of the data directory and of the version gate.
//!
//! ```text
//!  all stores support the level and it is finalized, or one store reports it
//!      ─▶ its messages ─▶ level in node.json ─▶ reported to PD ─▶ all stores report it ─▶ its stored formats
//! ```
//!
//! A store that registers after the last step sees the level before it accepts connections. Every node that may hold
//! a new format thus keeps it from old stores, whichever PD the cluster has.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pd_client::{StoreStart, UpgradeDecision};
use proto::metapb::{Store, StoreState};
use proto::{ClusterLevels, Level, Release};

use crate::coordinator::{Coordinator, addresses};
use crate::error::pd_error;
use crate::{Node, NodeError};

/// The first pause while other stores report a lower level. It doubles up to the interval of the store heartbeats.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// A node's part in an upgrade.
pub(crate) struct Upgrader {
    node: Arc<Node>,
    coordinator: Rc<Coordinator>,
    /// The level in `node.json`.
    level: Level,
    start: Option<StoreStart>,
    /// A new cluster has no release to go back to, unless it begins with an older store.
    is_new_cluster: bool,
}

impl Upgrader {
    pub(crate) fn new(
        node: Arc<Node>,
        coordinator: Rc<Coordinator>,
        level: Level,
        start: Option<StoreStart>,
        is_new_cluster: bool,
    ) -> Upgrader {
        Upgrader { node, coordinator, level, start, is_new_cluster }
    }

    /// Raises the level if that is due with these `stores`, which the version gate has seen.
    pub(crate) async fn raise_if_due(&mut self, stores: &[Store]) {
        let Ok(host) = self.coordinator.host() else { return };
        let levels = ClusterLevels::of(stores);
        let supported = levels.supported.min(Level::NEWEST);
        self.is_new_cluster &= supported == Level::NEWEST;
        let reached = levels.highest.clamp(self.level, Level::NEWEST);
        let decision = if reached < supported { self.fetch_decision().await } else { None };
        let due = decision.map_or(reached, |decision| decision.level.clamp(reached, supported));

        // One reminder is enough.
        let first = stores.iter().filter(|store| store.state() != StoreState::Tombstone).map(|store| store.id).min();
        let is_undecided = due < supported && decision.is_some_and(|decision| !decision.is_held);
        self.node.reminds_of_upgrade.store(is_undecided && first == Some(host.node.store.0), Ordering::Relaxed);

        self.coordinator.addresses.exclude_below(due);
        host.node.resources.version_gate.finalize(due);
        if due > self.level {
            match self.node.ident_file.update(move |ident| ident.raise_level(due)).await {
                Ok(_) => {
                    self.level = due;
                    tracing::info!(level = due.0, "the data directory now needs release {} or later", due.release());
                }
                Err(error) => tracing::warn!(%error, "failed to raise the data directory's level; retrying later"),
            }
        }
    }

    async fn fetch_decision(&self) -> Option<UpgradeDecision> {
        match Box::pin(self.coordinator.pd().ok()?.upgrade_decision()).await {
            Ok(None) if self.is_new_cluster => Some(UpgradeDecision { level: Level::NEWEST, is_held: false }),
            Ok(decision) => Some(decision.unwrap_or_default()),
            Err(error) => {
                tracing::warn!(%error, "failed to learn whether the upgrade is finalized; retrying later");
                None
            }
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn follow_stores(mut self) {
        let log = |error: &NodeError| tracing::debug!(%error, "failed to refresh the stores; using the cached ones");
        let mut pause = FIRST_PAUSE;
        loop {
            let is_done = Box::pin(self.exchange_levels()).await.inspect_err(log).unwrap_or(false);
            let period = self.node.settings().store_heartbeat;
            pause = if is_done { period } else { pause.min(period) };
            crate::coordinator::pause::pause(&self.node, &self.coordinator, |new| pause.min(new.store_heartbeat)).await;
            pause = pause.saturating_mul(2);
        }
    }

    /// Refreshes the stores, and reports this one's level if PD lacks it. Returns whether all had that level.
    async fn exchange_levels(&mut self) -> Result<bool, NodeError> {
        let (stores, host) = (addresses::fetch_all(&self.coordinator).await?, self.coordinator.host()?);
        let Some(own) = stores.iter().find(|store| store.id == host.node.store.0) else { return Ok(false) };
        self.raise_if_due(&stores).await;
        let listed = Release::of(own);
        if listed.level < self.level.min(listed.supported) && own.state() != StoreState::Tombstone {
            let raised = Store { git_hash: Release::git_hash(self.level), ..own.clone() };
            self.coordinator.pd()?.put_store(raised, self.start.as_ref()).await.map_err(pd_error)?;
        }
        let lowest = ClusterLevels::of(&stores).lowest;
        host.node.resources.version_gate.record_directories(lowest);
        Ok(lowest >= self.level)
    }
}

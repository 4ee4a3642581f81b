//! Changes the settings of a running node.
//!
//! Core 0 makes one change at a time. The [`ConfigSource`] checks the whole result first, so a refused change has no
//! effect. Core 0 then stores the overrides, sets the limits that the cores share, and sends each shard its copy.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;
use executor::{Class, Semaphore};
use shard::CoreHost;

use crate::coordinator::Coordinator;
use crate::gc::switch;
use crate::{ConfigChange, ConfigSource, Node, NodeSettings, OVERRIDES_FILE};

/// Why a change is not complete.
#[derive(Debug)]
pub(crate) enum ChangeError {
    /// Nothing has changed.
    Refused(String),
    /// The change applies, but a restart or another node may miss it.
    Unrecorded(String),
}

/// The owner of the current configuration, on core 0.
pub(crate) struct Configurator {
    node: Arc<Node>,
    coordinator: Rc<Coordinator>,
    host: Rc<CoreHost>,
    current: RefCell<Arc<dyn ConfigSource>>,
    turn: Arc<Semaphore>,
}

impl Configurator {
    /// Returns `None` if the node has no [`ConfigSource`].
    pub(crate) async fn start(node: &Arc<Node>, coordinator: &Rc<Coordinator>) -> Option<Rc<Configurator>> {
        let configurator = Configurator {
            current: node.config.source.clone()?.into(),
            host: coordinator.host().ok()?,
            node: node.clone(),
            coordinator: coordinator.clone(),
            turn: Semaphore::new(1),
        };
        // An override that the start has dropped must not return if the configuration file is edited back.
        if let Err(error) = configurator.store(&*configurator.current()).await {
            tracing::warn!(%error, "failed to update {OVERRIDES_FILE}");
        }
        if switch::is_stop_recorded(node).await && node.settings().gc_ratio >= 0.0 {
            let values = [(switch::KEY.to_owned(), (-1).into())].into_iter().collect();
            if let Ok((stopped, _)) = configurator.check(ConfigChange::Set { values, is_persistent: false }).await {
                node.settings.store(Arc::new(stopped.settings()));
                configurator.current.replace(stopped);
            }
        }
        Some(Rc::new(configurator))
    }

    pub(crate) fn current(&self) -> Arc<dyn ConfigSource> {
        self.current.borrow().clone()
    }

    /// Returns what [`ConfigSource::after`] says of `change`.
    pub(crate) async fn check(&self, change: ConfigChange) -> Result<(Arc<dyn ConfigSource>, Vec<String>), String> {
        let current = self.current();
        executor::blocking(Class::Foreground, move || current.after(&change)).await
    }

    /// Makes a change and returns its warnings. The change runs to its end even if the caller leaves.
    pub(crate) async fn change(self: Rc<Self>, change: ConfigChange) -> Result<Vec<String>, ChangeError> {
        executor::spawn_local(Class::Foreground, async move { self.make(change).await }).await
    }

    async fn make(&self, change: ConfigChange) -> Result<Vec<String>, ChangeError> {
        let _turn = self.turn.acquire().await;
        let (next, warnings) = self.check(change.clone()).await.map_err(ChangeError::Refused)?;
        let is_temporary = matches!(change, ConfigChange::Set { is_persistent: false, .. });
        // A full disk is a common reason for a change, so a failed write does not prevent it.
        let stored = if is_temporary { Ok(()) } else { self.store(&*next).await };
        let settings = Arc::new(next.settings());
        let before = self.node.settings.swap(settings.clone());
        next.activate();
        self.current.replace(next);
        self.set_shared_limits(&settings);
        if settings.store_heartbeat != before.store_heartbeat {
            self.coordinator.wake_store_heartbeat.notify();
        }
        self.coordinator.settings_changed.notify();
        self.update_shards(&settings).await;
        tracing::info!(?change, ?warnings, "changed the configuration at run time");
        let names_gc = matches!(&change, ConfigChange::Set { values, .. } if values.contains_key(switch::KEY));
        if (names_gc || settings.gc_ratio != before.gc_ratio)
            && !switch::apply(&self.node, &self.host, self.coordinator.pd().ok(), settings.gc_ratio).await
        {
            let reason = "the change applies, but could not be recorded for a restart and for the other nodes";
            return Err(ChangeError::Unrecorded(reason.into()));
        }
        stored.map(|()| warnings).map_err(|error| {
            ChangeError::Unrecorded(format!(
                "the change applies, but a restart ends it: failed to write {OVERRIDES_FILE}: {error}"
            ))
        })
    }

    /// Replaces the file, unless it is current. The first override creates it.
    async fn store(&self, source: &dyn ConfigSource) -> io::Result<()> {
        let (path, contents) = (self.node.config.data_dir.join(OVERRIDES_FILE), source.stored());
        match executor::fs::read(&path).await {
            Ok(found) if found == contents => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !source.has_stored() => Ok(()),
            _ => executor::fs::write_atomic_owned(&path, contents).await,
        }
    }

    fn set_shared_limits(&self, settings: &NodeSettings) {
        let (node, resources) = (&self.node, &self.host.node.resources);
        let NodeSettings { shard, service, .. } = settings;
        resources.snapshot_io.set_rate(settings.snapshots.bytes_per_second);
        resources.set_gc_rate(shard.gc.bytes_per_second);
        resources.disk_budget.set_limit(shard.background_bytes_per_second);
        node.compare_io.set_rate(shard.compare.bytes_per_second);
        node.services.change(service);
        node.backup_workers.change(service.backup);
        node.cdc_limits.limit_scans(service.cdc.scans, service.cdc.scan_bytes_per_second);
        self.coordinator.detector.set_wait_max(shard.pessimistic.wait_max);
    }

    async fn update_shards(&self, settings: &Arc<NodeSettings>) {
        let on_core = |core: usize| {
            let settings = settings.clone();
            self.host.run_on(CoreId(core as u16), async move |host: Rc<CoreHost>| {
                for shard in host.shards() {
                    shard::change_settings(&shard, settings.shard.clone()).await;
                    let Some(engines) = settings.engines else { continue };
                    let engine = shard.ctx.engine.clone();
                    engine.gc_context().enable_filters(engines.has_compaction_filter);
                    let jobs = engines.background_jobs;
                    executor::blocking(Class::Foreground, move || engine.set_background_jobs(jobs)).await;
                }
            })
        };
        futures_util::future::join_all((0..self.node.mailboxes.len()).map(on_core)).await;
        if let Some(engines) = settings.engines {
            let source = self.node.source.clone();
            executor::blocking(Class::Foreground, move || source.resize_cache(engines.block_cache_bytes)).await;
        }
    }
}

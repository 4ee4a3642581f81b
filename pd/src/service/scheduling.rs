//! Drives the scheduler: runs its ticks, supplies peer ids, sends operator steps and persists its settings.

use super::LeaderState;
use crate::config::PdConfig;
use base::{Instant, UnixTime};
use bytes::Bytes;
use pd_core::schedule::{
    AdmitError, DISCONNECTED_AFTER, Plan, Request, RequestError, ScheduleCommand, ScheduleConfig, Scheduler, StoreView,
};
use pd_core::state::State;
use proto::metapb::{self, StoreState};
use proto::pdpb::RegionHeartbeatResponse;
use proto::rpc::Status;
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the timeout of an unsafe recovery is checked.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An Offline store without peers becomes a tombstone after this much silence, without its own confirmation.
const TOMBSTONE_AFTER_SILENCE: Duration = Duration::from_secs(20);

/// The scheduler and its current settings.
pub(crate) struct Scheduling {
    pub(super) scheduler: RefCell<Scheduler>,
    defaults: ScheduleConfig,
    /// The settings decoded from `persisted`, without temporary overrides.
    settings: RefCell<ScheduleConfig>,
    persisted: RefCell<Option<Bytes>>,
    /// When the first temporary override expires.
    override_expiry: Cell<Option<UnixTime>>,
    started: Instant,
}

impl Scheduling {
    pub(super) fn new(config: &PdConfig, state: &State, now: Instant) -> Scheduling {
        let defaults = ScheduleConfig { max_replicas: u64::from(config.max_replicas), ..config.schedule.clone() };
        let scheduler = RefCell::new(Scheduler::new(defaults.clone(), now));
        scheduler.borrow_mut().labels_mut().update(&[], super::region_labels::load(state));
        scheduler.borrow_mut().set_rules(super::placement_rules::load(state, &defaults));
        let settings = RefCell::new(defaults.clone());
        Scheduling {
            scheduler,
            defaults,
            settings,
            persisted: RefCell::default(),
            override_expiry: Cell::new(None),
            started: now,
        }
    }

    /// Encodes settings for storage.
    pub(super) fn encode(&self, config: &ScheduleConfig) -> Vec<u8> {
        config.to_persisted(&self.defaults).to_string().into_bytes()
    }

    /// Decodes stored settings.
    pub(super) fn decode(&self, persisted: Option<&Bytes>) -> ScheduleConfig {
        let mut config = self.defaults.clone();
        match persisted.map(|json| serde_json::from_slice(json)) {
            Some(Ok(json)) => config.restore(&json),
            Some(Err(error)) => {
                tracing::warn!(%error, "the persisted scheduling settings are not valid JSON; using the defaults")
            }
            None => {}
        }
        config
    }
}

/// The reason a requested operator was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddOperatorError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Refused(#[from] AdmitError),
    #[error("store {store}, which leads region {region}, has no heartbeat stream")]
    NoStream { region: u64, store: u64 },
    #[error("unsafe recovery is running")]
    Recovering,
}

impl LeaderState {
    /// Runs the scheduler until the term ends.
    pub(crate) async fn schedule(self: Rc<Self>) {
        let mut wait = BOOTSTRAP_POLL_INTERVAL.min(self.scheduling.defaults.patrol_region_interval);
        loop {
            executor::sleep(wait).await;
            if !self.is_serving() || !self.peek().is_bootstrapped() {
                wait = BOOTSTRAP_POLL_INTERVAL;
                continue;
            }
            if self.is_recovering() {
                let _ = self.time_out_recovery().await;
                wait = RECOVERY_POLL_INTERVAL;
                continue;
            }
            // This call also lets an idle leader detect a step of the wall clock.
            let time = self.now();
            if self.scheduling.override_expiry.get().is_some_and(|expiry| expiry <= time) {
                // Force a reload of the settings.
                self.scheduling.persisted.take();
            }
            self.refresh_stores();
            let now = executor::now();
            let ticked = executor::with_rng(|prng| {
                let region_tree = self.region_tree.borrow();
                self.scheduler_mut().tick(now, &region_tree, prng)
            });
            wait = ticked.wait;
            self.push_all(ticked.commands).await;
            // Ignore errors from a slow journal: the next tick retries.
            let _ = self.fetch_ids().await;
            let _ = self.expire_labels().await;
            let _ = self.save_disconnected_stores().await;
            let _ = self.tombstone_silent_stores().await;
        }
    }

    /// Returns the settings without temporary overrides.
    pub(crate) fn settings(&self) -> Ref<'_, ScheduleConfig> {
        self.refresh_settings();
        self.scheduling.settings.borrow()
    }

    /// Borrows the scheduler, with up-to-date settings.
    pub(crate) fn scheduler(&self) -> Ref<'_, Scheduler> {
        self.refresh_settings();
        self.scheduling.scheduler.borrow()
    }

    /// Mutably borrows the scheduler, with up-to-date settings.
    pub(crate) fn scheduler_mut(&self) -> RefMut<'_, Scheduler> {
        self.refresh_settings();
        self.scheduling.scheduler.borrow_mut()
    }

    /// Reloads the settings if their value in the state has changed.
    fn refresh_settings(&self) {
        let state = self.peek();
        let persisted = state.settings();
        if *self.scheduling.persisted.borrow() == persisted.cloned() {
            return;
        }
        let config = self.scheduling.decode(persisted);
        let (effective, expiry) = config.effective_at(self.now());
        self.scheduling.scheduler.borrow_mut().set_config(effective);
        self.scheduling.override_expiry.set(expiry);
        self.scheduling.settings.replace(config);
        self.scheduling.persisted.replace(persisted.cloned());
    }

    /// Changes the settings and waits for the commit.
    pub(crate) async fn change_settings(&self, change: impl FnOnce(&mut ScheduleConfig)) -> Result<(), Status> {
        self.admit_write().await?;
        let mut config = self.settings().clone();
        change(&mut config);
        let json = self.scheduling.encode(&config);
        self.write(|state| state.put_settings(json)).await
    }

    /// Updates the scheduler's view of the stores.
    pub(crate) fn refresh_stores(&self) {
        let reports = self.store_stats.borrow();
        // A store that returned while PD had no leader gets time to report before its replicas are replaced.
        let is_past_grace = executor::now().since(self.scheduling.started) >= DISCONNECTED_AFTER;
        let view = |store: metapb::Store| {
            let report = reports.get(store.id);
            let stats = &report.stats;
            let labels = store.labels.iter().map(|label| (label.key.to_lowercase(), label.value.clone())).collect();
            let view = StoreView {
                id: store.id,
                state: store.state(),
                last_heartbeat: report.last_contact.unwrap_or(self.scheduling.started),
                silent_before: if is_past_grace { report.silent_before } else { Duration::ZERO },
                has_reported: report.heartbeat_ns > 0,
                labels,
                capacity: stats.capacity,
                available: stats.available,
                snapshots: u64::from(
                    stats.sending_snap_count.max(stats.receiving_snap_count).max(stats.applying_snap_count),
                ),
                is_busy: stats.is_busy || stats.is_stopping,
                slow_score: stats.slow_score,
            };
            (store.id, view)
        };
        let stores: BTreeMap<u64, StoreView> = self.peek().stores().into_iter().map(view).collect();
        self.scheduler_mut().set_stores(stores);
    }

    /// Returns the operator step to send in response to a region's heartbeat.
    pub(super) fn step_for(&self, region: u64) -> Option<RegionHeartbeatResponse> {
        if self.is_recovering() {
            return None;
        }
        let region_tree = self.region_tree.borrow();
        let step = self.scheduler_mut().heartbeat(executor::now(), &region_tree, region)?;
        Some(RegionHeartbeatResponse { header: self.header(), ..step.message })
    }

    /// Forgets regions that other regions have replaced.
    pub(super) fn regions_removed(&self, ids: &[u64]) {
        self.resolved_ts.borrow_mut().forget_regions(ids);
        let (mut scheduler, now) = (self.scheduler_mut(), executor::now());
        ids.iter().for_each(|id| scheduler.region_removed(now, *id));
    }

    /// Reports the regions of a split to the scheduler.
    pub(super) fn regions_split(&self, ids: impl IntoIterator<Item = u64>) {
        self.scheduler_mut().regions_split(executor::now(), ids);
    }

    /// Sends operator steps. A lost step is sent again on the region's next heartbeat, or after a few seconds.
    async fn push_all(&self, steps: Vec<ScheduleCommand>) {
        let mut unreachable = BTreeSet::new();
        for step in steps {
            if !unreachable.contains(&step.store) && !self.push(&step).await {
                unreachable.insert(step.store);
            }
        }
    }

    async fn push(&self, step: &ScheduleCommand) -> bool {
        let message = RegionHeartbeatResponse { header: self.header(), ..step.message.clone() };
        !self.is_recovering() && self.streams.send(step.store, &message).await
    }

    /// Allocates ids for new peers if the controller needs them.
    async fn fetch_ids(&self) -> Result<(), Status> {
        let wanted = self.scheduler().controller().ids_wanted();
        if wanted > 0 {
            let count = u32::try_from(wanted).unwrap_or(1);
            let last = self.write(|state| state.alloc_id(count)).await?;
            self.scheduler_mut().controller_mut().add_ids(last + 1 - u64::from(count)..=last);
        }
        Ok(())
    }

    /// Reports that ids up to `last` were allocated to nodes. New peers need higher ids.
    pub(super) fn ids_allocated(&self, last: u64) {
        self.scheduler_mut().controller_mut().discard_ids_up_to(last);
    }

    async fn tombstone_silent_stores(&self) -> Result<(), Status> {
        let now = executor::now();
        let empty: Vec<u64> = {
            let (scheduler, region_tree) = (self.scheduler(), self.region_tree.borrow());
            let offline = scheduler.stores().values().filter(|store| store.state == StoreState::Offline);
            let silent = offline.filter(|store| now.since(store.last_heartbeat) >= TOMBSTONE_AFTER_SILENCE);
            silent.map(|store| store.id).filter(|id| !region_tree.has_peer_on(*id)).collect()
        };
        for store in empty {
            self.admit_write().await?;
            if self.store_silence(store) >= TOMBSTONE_AFTER_SILENCE {
                tracing::info!(store, "marking a silent Offline store without peers as Tombstone");
                self.tombstone_if_empty(store).await?;
            }
        }
        Ok(())
    }

    /// Starts an operator requested by an administrator and sends its first step at once.
    ///
    /// # Errors
    /// [`AddOperatorError`] if the request is invalid or rejected. A split is cancelled if its region's leader is
    /// unreachable; other operators wait for the next heartbeat.
    pub(crate) async fn add_operator(&self, region: u64, request: &Request) -> Result<(), AddOperatorError> {
        if self.is_recovering() {
            return Err(AddOperatorError::Recovering);
        }
        self.refresh_stores();
        let plan = self.scheduler().request(executor::now(), &self.region_tree.borrow(), region, request)?;
        let Some(step) = self.start_operator(plan).await? else { return Ok(()) };
        if !self.push(&step).await && matches!(request, Request::Split(..)) {
            self.scheduler_mut().controller_mut().cancel(region, executor::now());
            return Err(AddOperatorError::NoStream { region, store: step.store });
        }
        Ok(())
    }

    /// Starts an operator, allocating ids for its new peers if necessary.
    async fn start_operator(&self, plan: Plan) -> Result<Option<ScheduleCommand>, AdmitError> {
        let start = |plan| self.scheduler_mut().start(executor::now(), &self.region_tree.borrow(), plan);
        match start(plan.clone()) {
            Err(AdmitError::NoIds) => {
                let _ = self.fetch_ids().await;
                start(plan)
            }
            other => other,
        }
    }

    /// Scatters one region of a group, allocating ids if necessary.
    pub(crate) async fn scatter_one(&self, region: u64, group: &str) -> Result<(), AdmitError> {
        let scatter = || self.scheduler_mut().scatter(executor::now(), &self.region_tree.borrow(), region, group);
        let mut outcome = scatter();
        if outcome == Err(AdmitError::NoIds) {
            let _ = self.fetch_ids().await;
            outcome = scatter();
        }
        if let Some(step) = outcome? {
            self.push(&step).await;
        }
        Ok(())
    }
}

//! Drives the scheduler: runs its ticks, updates its view of the stores, and persists its settings.

pub(crate) mod affinity_groups;
mod initial_settings;
pub(crate) mod keyspace_bounds;
pub(crate) mod operators;
pub(crate) mod placement_rules;
pub(crate) mod range_jobs;
pub(crate) mod region_labels;
pub(crate) mod scatter;
pub(crate) mod split;
mod verdicts;

use super::LeaderState;
use super::cluster_clock::ClusterClock;
use super::stores::liveness::save_disconnected_stores;
use super::stores::removal::tombstone_silent_stores;
use super::unsafe_recovery::time_out_recovery;
use crate::config::PdConfig;
use crate::slices::Slice;
use base::{Instant, UnixTime};
use bytes::Bytes;
use operators::{fetch_ids, push_all};
use pd_core::schedule::affinity::AffinityGroups;
use pd_core::schedule::range::RangeJobs;
use pd_core::schedule::{DISCONNECTED_AFTER, ScheduleConfig, Scheduler, StoreView};
use pd_core::state::State;
use proto::metapb::{self};
use proto::rpc::Status;
use region_labels::expire_labels;
use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the timeout of an unsafe recovery is checked.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Ticks reuse their view of the stores for this long per store, and for at most a second.
const PAUSE_PER_STORE: Duration = Duration::from_millis(1);

/// The scheduler and its current settings.
pub(crate) struct Scheduling {
    scheduler: RefCell<Scheduler>,
    defaults: ScheduleConfig,
    /// The settings decoded from `persisted`, without temporary overrides.
    settings: RefCell<ScheduleConfig>,
    persisted: RefCell<Option<Bytes>>,
    /// When the first temporary override expires.
    override_expiry: Cell<Option<UnixTime>>,
    /// The number and the last revision of the records that the scheduler's verdicts stem from.
    loaded_verdicts: Cell<(usize, i64)>,
    range_jobs: RefCell<RangeJobs>,
    affinity_groups: RefCell<AffinityGroups>,
    started: Instant,
}

impl Scheduling {
    pub(super) fn new(config: &PdConfig, state: &mut State, now: Instant) -> Scheduling {
        let defaults = ScheduleConfig { max_replicas: u64::from(config.max_replicas), ..config.schedule.clone() };
        let scheduler = RefCell::new(Scheduler::new(defaults.clone(), now));
        scheduler.borrow_mut().labels_mut().update(&[], region_labels::load(state));
        scheduler.borrow_mut().set_rules(placement_rules::load(state, &defaults));
        let range_jobs = RefCell::new(range_jobs::load(state, &mut scheduler.borrow_mut(), now));
        let settings = RefCell::new(defaults.clone());
        let scheduling = Scheduling {
            scheduler,
            defaults,
            settings,
            persisted: RefCell::default(),
            override_expiry: Cell::new(None),
            loaded_verdicts: Cell::default(),
            range_jobs,
            affinity_groups: RefCell::new(affinity_groups::load(state)),
            started: now,
        };
        initial_settings::apply(&config.initial_settings, &scheduling, state);
        scheduling
    }

    pub(super) fn scheduler(&self, state: &State, clock: &ClusterClock) -> &RefCell<Scheduler> {
        self.refresh_settings(state, clock);
        &self.scheduler
    }

    pub(super) fn settings(&self, state: &State, clock: &ClusterClock) -> Ref<'_, ScheduleConfig> {
        self.refresh_settings(state, clock);
        self.settings.borrow()
    }

    /// Reloads the settings if their value in the state has changed.
    fn refresh_settings(&self, state: &State, clock: &ClusterClock) {
        let persisted = state.settings();
        if *self.persisted.borrow() == persisted.cloned() {
            return;
        }
        let config = self.decode(persisted);
        let (effective, expiry) = config.effective_at(clock.now());
        self.scheduler.borrow_mut().set_config(effective);
        self.scheduler.borrow_mut().load_pauses(executor::now(), clock.now());
        self.override_expiry.set(expiry);
        self.settings.replace(config);
        self.persisted.replace(persisted.cloned());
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

/// Runs the scheduler until the term ends.
pub(crate) async fn schedule(leader_state: Rc<LeaderState>) {
    let mut wait = BOOTSTRAP_POLL_INTERVAL.min(leader_state.scheduling.defaults.patrol_region_interval);
    let mut stores_due = executor::now();
    loop {
        executor::sleep(wait).await;
        if !leader_state.is_serving() || !leader_state.peek().is_bootstrapped() {
            wait = BOOTSTRAP_POLL_INTERVAL;
            continue;
        }
        if leader_state.unsafe_recovery.is_running() {
            let _ = time_out_recovery(&leader_state).await;
            wait = RECOVERY_POLL_INTERVAL;
            continue;
        }
        // This call also lets an idle leader detect a step of the wall clock.
        let time = leader_state.clock.now();
        if leader_state.scheduling.override_expiry.get().is_some_and(|expiry| expiry <= time) {
            // Force a reload of the settings.
            leader_state.scheduling.persisted.take();
        }
        let checks_stores = executor::now() >= stores_due;
        if checks_stores {
            refresh_stores(&leader_state);
            stores_due = executor::now() + PAUSE_PER_STORE * leader_state.scheduler().stores().len().min(1000) as u32;
        }
        let Some(next) = tick(&leader_state).await else { continue };
        wait = next;
        executor::yield_now().await;
        // Ignore errors from a slow journal: the next tick retries.
        let _ = fetch_ids(&leader_state).await;
        let _ = expire_labels(&leader_state).await;
        let _ = range_jobs::finish_job(&leader_state).await;
        if checks_stores {
            let _ = save_disconnected_stores(&leader_state).await;
            let _ = tombstone_silent_stores(&leader_state).await;
        }
    }
}

/// Runs a tick in slices. Returns the time until the next, or `None` if an unsafe recovery starts meanwhile.
/// Steps are sent before each yield, because their operators may be cancelled then.
async fn tick(leader_state: &LeaderState) -> Option<Duration> {
    let (regions, mut slice, mut unreachable) = (&leader_state.regions, Slice::start(), BTreeSet::new());
    let scheduler = || (!leader_state.unsafe_recovery.is_running()).then(|| leader_state.scheduler_mut());
    let (steps, ids) = scheduler()?.start_tick(executor::now(), &regions.tree());
    push_all(leader_state, steps, &mut unreachable).await;
    for id in ids {
        let step = scheduler()?.patrol(executor::now(), &regions.tree(), id);
        push_all(leader_state, step, &mut unreachable).await;
        slice.step().await;
    }
    // A range job goes before the other schedulers, with which it shares the schedule limits.
    while scheduler()?.has_range_work() {
        let step = executor::with_rng(|prng| scheduler()?.balance_range(executor::now(), &regions.tree(), prng));
        push_all(leader_state, step, &mut unreachable).await;
        slice.step().await;
    }
    let now = executor::now();
    let output = executor::with_rng(|prng| Some(scheduler()?.finish_tick(now, &regions.tree(), prng, Vec::new())))?;
    push_all(leader_state, output.commands, &mut unreachable).await;
    while scheduler()?.balance_next_store(executor::now(), &regions.tree()) {
        slice.step().await;
    }
    Some(output.wait)
}

/// Changes the settings and waits for the commit.
pub(crate) async fn change_settings(
    leader_state: &LeaderState,
    change: impl FnOnce(&mut ScheduleConfig),
) -> Result<(), Status> {
    leader_state.admit_write().await?;
    let mut config = leader_state.settings().clone();
    change(&mut config);
    let json = leader_state.scheduling.encode(&config);
    leader_state.write(|state| state.put_settings(json)).await
}

/// Updates the scheduler's view of the stores, and of the replicas that differ.
pub(crate) fn refresh_stores(leader_state: &LeaderState) {
    let reports = &leader_state.stores;
    // A store that returned while PD had no leader gets time to report before its replicas are replaced.
    let is_past_grace = executor::now().since(leader_state.scheduling.started) >= DISCONNECTED_AFTER;
    let view = |store: metapb::Store| {
        let report = reports.report(store.id);
        let stats = &report.stats;
        let labels = store.labels.iter().map(|label| (label.key.to_lowercase(), label.value.clone())).collect();
        let view = StoreView {
            id: store.id,
            state: store.state(),
            last_heartbeat: report.last_contact.unwrap_or(leader_state.scheduling.started),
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
    let stores: BTreeMap<u64, StoreView> = leader_state.peek().stores().into_iter().map(view).collect();
    leader_state.scheduler_mut().set_stores(stores);
    verdicts::refresh(leader_state);
}

/// Reports the regions of a split to the scheduler.
pub(crate) fn regions_split(leader_state: &LeaderState, ids: impl IntoIterator<Item = u64>) {
    leader_state.scheduler_mut().regions_split(executor::now(), ids);
}

/// Reports that ids up to `last` were allocated to nodes. New peers need higher ids.
pub(crate) fn ids_allocated(leader_state: &LeaderState, last: u64) {
    leader_state.scheduler_mut().controller_mut().discard_ids_up_to(last);
}

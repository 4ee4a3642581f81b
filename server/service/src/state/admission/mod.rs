//! Admission control by queueing delay. Each core decides for the requests of its own regions, before it decodes them.
//!
//! `controller` makes the decisions, and `lane` classifies the commands. This module supplies the measurements, and
//! encodes the rejections.

mod controller;
mod hold;
mod lane;
mod surge;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Instant;
use base::metrics::{Family, Samples};
use bytes::Bytes;
use executor::Class;
use proto::errorpb;
use proto::shallow::tag;

use crate::shared::ServiceResources;
use crate::state::metrics::count;
use crate::types::header::Header;
use crate::types::response::{encode_region_error, text_error};
use crate::types::stage::Stage;
use crate::types::tracker::Tracker;
pub(crate) use controller::SHEDDING_SCORE;
use controller::{Controller, nanos};
use lane::Lane;

/// A core whose tasks run for this share of the time is saturated. The kernel's work for it is not included.
const SATURATED_PERCENT: u64 = 50;
/// The blocking pool is saturated for a class once a core has this many unfinished jobs in it.
const SATURATED_JOBS: u64 = 8;
const REASON: &str = "the estimated wait is too long";

/// One core's admission control.
pub(crate) struct Admission {
    controller: Rc<RefCell<Controller>>,
    resources: Arc<ServiceResources>,
    /// The core's total time in tasks at the start of the window.
    busy_nanos: Cell<u64>,
    /// The core's utilization in the previous window.
    busy_percent: Cell<u64>,
    /// The latest rejection and its wait in milliseconds, for ordinary commands and for the coprocessor.
    rejections: RefCell<[(u32, Bytes); 2]>,
    shed: [Cell<u64>; Lane::COUNT],
    over_threshold: Cell<u64>,
}

/// Counts requests as in flight until it is dropped.
pub(crate) struct InFlight {
    controller: Rc<RefCell<Controller>>,
    lane: Lane,
    requests: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.controller.borrow_mut().finish(self.lane, self.requests);
    }
}

base::metrics! {
    const METRICS("basalt_admission_", ["core"]) = |admission: Admission| {
        Counter shed_total["lane"] "Requests rejected to keep the latency target." = admission.by_lane(|_, lane| admission.shed[lane as usize].get());
        Counter over_threshold_total "Reads rejected because of their `busy_threshold_ms`." = admission.over_threshold.get();
        Gauge shedding["lane"] "Whether the lane is shedding load." = admission.by_lane(|state, lane| state.is_shedding(lane).into());
        Gauge wait_nanoseconds["lane"] "The mean estimated wait of recent requests." = admission.by_lane(Controller::mean_wait);
    }
}

/// Returns whether the command with this tag is a point read or a scan.
pub(crate) fn is_read(tag: u32) -> bool {
    matches!(Lane::of(tag), Some(Lane::Read | Lane::Scan))
}

impl Admission {
    pub(crate) fn new(resources: Arc<ServiceResources>) -> Admission {
        Admission {
            controller: Rc::new(RefCell::new(Controller::new(executor::now()))),
            resources,
            busy_nanos: Cell::new(0),
            busy_percent: Cell::new(0),
            rejections: RefCell::default(),
            shed: Default::default(),
            over_threshold: Cell::new(0),
        }
    }

    /// Returns the `ServerIsBusy` response for a request that has been queued from `since` until `now`, and the
    /// milliseconds for which to hold it. Returns `None` to admit the request.
    pub(crate) fn reject(
        &self,
        tag: u32,
        body: &[u8],
        header: &Header,
        since: Instant,
        now: Instant,
    ) -> Option<(Bytes, u32)> {
        self.advance(now);
        let (mut controller, lane) = (self.controller.borrow_mut(), Lane::of(tag));
        let wait = controller.observe(lane, now.since(since), now);
        let lane = lane?;
        // Like TiKV's, this estimate is an average. One late read is better served than sent to a follower.
        let threshold = u64::from(header.busy_threshold_ms) * 1_000_000;
        let hold_ms = if threshold > 0 && lane != Lane::Write && wait.min(controller.mean_wait(lane)) > threshold {
            count(&self.over_threshold);
            0
        } else if controller.sheds(lane, wait, header.priority, || lane::holds_locks(tag, body)) {
            count(&self.shed[lane as usize]);
            controller.hold_ms(lane)
        } else {
            return None;
        };
        Some((self.rejection(tag, wait), hold_ms))
    }

    /// Counts `requests` admitted requests that cannot finish at once. Replica reads wait for the leader instead of
    /// this node, and are not counted.
    pub(crate) fn track(&self, tag: u32, header: &Header, requests: usize) -> Option<InFlight> {
        let (lane, requests) = (Lane::occupied_by(tag).filter(|_| !header.is_replica_read)?, requests as u64);
        self.controller.borrow_mut().start(lane, requests);
        Some(InFlight { controller: self.controller.clone(), lane, requests })
    }

    /// Records how long `requests` finished requests that shared `tracker` waited for other replicas.
    pub(crate) fn record_replication(&self, requests: usize, tracker: &Tracker) {
        if tracker.write.is_some() {
            let waited = tracker.stages.time(Stage::Replication) + tracker.stages.time(Stage::Apply);
            self.controller.borrow_mut().record_replication(requests as u64, waited);
        }
    }

    /// Returns the share of recent time in which the core ran tasks.
    pub(crate) fn busy_percent(&self) -> u64 {
        self.busy_percent.get()
    }

    /// Closes the controller's window if it is due. Requests drive it, so an idle core needs no timer.
    fn advance(&self, now: Instant) {
        let mut controller = self.controller.borrow_mut();
        let Some(elapsed) = controller.due_window(now) else { return };
        let core = executor::metrics();
        let total = core.busy_nanos_total.iter().map(Cell::get).fold(0, u64::wrapping_add);
        let busy = total.wrapping_sub(self.busy_nanos.replace(total));
        self.busy_percent.set((busy / (nanos(elapsed) / 100)).min(100));
        let has_jobs = |class: Class| core.blocking_queued[class.index()].get() >= SATURATED_JOBS;
        let is_saturated = |lane| match lane {
            _ if self.busy_percent.get() >= SATURATED_PERCENT => true,
            Lane::Read => has_jobs(Class::Foreground),
            Lane::Scan => has_jobs(Class::Scan),
            Lane::Write => false,
        };
        controller.close_window(now, self.resources.latency_target.get(), is_saturated);
        self.resources.overload.report(controller.slow_score(), now);
    }

    /// Returns the encoded rejection. Consecutive rejections have nearly the same wait, and share one encoding.
    fn rejection(&self, tag: u32, wait: u64) -> Bytes {
        // Never zero: client-go takes a rejection without an estimate as a sign of a broken store.
        let estimated_wait_ms = u32::try_from(Duration::from_nanos(wait).as_millis()).unwrap_or(u32::MAX).max(1);
        let latest = &mut self.rejections.borrow_mut()[usize::from(tag == tag::COPROCESSOR)];
        if latest.0 != estimated_wait_ms {
            let busy = errorpb::ServerIsBusy { reason: REASON.into(), estimated_wait_ms, ..Default::default() };
            let error = errorpb::Error { server_is_busy: Some(busy), ..text_error("server is busy".into()) };
            *latest = (estimated_wait_ms, encode_region_error(tag, &error));
        }
        latest.1.clone()
    }

    fn by_lane(&self, value: impl Fn(&Controller, Lane) -> u64) -> Samples {
        let controller = self.controller.borrow();
        Samples::labelled(Lane::ALL.map(|lane| ([lane.name()], value(&controller, lane))))
    }

    pub(crate) fn metric_families() -> Vec<Family> {
        METRICS.describe()
    }

    pub(crate) fn read_metrics(&self, core: &str) -> Vec<Family> {
        self.advance(executor::now());
        METRICS.read(self, &[core])
    }
}

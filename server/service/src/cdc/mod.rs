//! The `cdcpb.ChangeData` service, which streams the changes of regions. See docs/internals/cdc.md.
//!
//! ```text
//!  connection's core                   region's core
//!  stream: requests ── Registration ─▶ subscription: tap, scan, rows ◀── resolver: a timestamp per round
//!  stream: responses ◀───── sink ───── rows, resolved timestamps, and at last an error
//! ```

pub(crate) mod consumer;
pub(crate) mod error;
mod feed;
pub(crate) mod quota;
pub(crate) mod resolver;
mod sink;
mod stream;
pub(crate) mod subscription;

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::TokenBucket;
use executor::{Class, Semaphore};
use proto::cdcpb::{ChangeData, ChangeDataEvent, ChangeDataRequest, ChangeDataService};
use proto::rpc::{CallContext, Inbound, Outbound, Status};

use crate::TikvService;
use crate::config::CdcConfig;
use crate::state::cdc_metrics::CdcMetrics;
use quota::NodeQuota;
use resolver::{Pace, Resolver};

/// The feature of a stream whose resolved timestamps name their request.
const MULTIPLEXING: &str = "stream-multiplexing";

/// A core's jobs that convert writes at a time. A round may wake thousands, and requests need the blocking pool too.
const CONVERSIONS_MAX: usize = 4;
const PACE: Pace = Pace { least: Duration::ZERO, per_feed: Duration::from_micros(75) };

/// The limits that all change feeds of a node share.
pub struct CdcLimits {
    config: CdcConfig,
    scans: Arc<Semaphore>,
    scan_rate: TokenBucket,
    memory: Arc<NodeQuota>,
    lag_seconds: AtomicU64,
    failures: AtomicU64,
}

impl CdcLimits {
    /// Creates the limits of a node.
    pub fn new(config: CdcConfig) -> Arc<CdcLimits> {
        let scan_rate = TokenBucket::new(config.scan_bytes_per_second, config.scan_bytes_per_second / 10);
        Arc::new(CdcLimits {
            config,
            scans: Semaphore::new(config.scans),
            scan_rate,
            memory: NodeQuota::new(config.memory_bytes),
            lag_seconds: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        })
    }

    /// Sets how many scans run at a time, and their rate in bytes per second.
    pub fn limit_scans(&self, scans: usize, bytes_per_second: u64) {
        self.scans.resize(scans);
        self.scan_rate.set_rate(bytes_per_second);
    }

    /// Returns the highest lag, and the number of subscriptions that have failed, since the last call.
    pub fn take_lag_and_failures(&self) -> (Duration, u64) {
        (Duration::from_secs(self.lag_seconds.swap(0, Ordering::Relaxed)), self.failures.swap(0, Ordering::Relaxed))
    }
}

/// One core's instance of the service. It runs no task while it has no subscription.
pub struct CdcEndpoint {
    service: Rc<TikvService>,
    limits: Arc<CdcLimits>,
    metrics: Rc<CdcMetrics>,
    resolver: Rc<Resolver>,
    conversions: Arc<Semaphore>,
    /// The feeds of a log backup.
    log_feeds: RefCell<BTreeMap<base::RegionId, Vec<Weak<feed::Feed>>>>,
}

impl CdcEndpoint {
    /// Creates the endpoint for the core of `service`.
    pub fn new(service: &Rc<TikvService>, limits: Arc<CdcLimits>) -> Rc<CdcEndpoint> {
        CdcEndpoint::with(service, limits, service.cdc.clone(), PACE)
    }

    pub(crate) fn with(
        service: &Rc<TikvService>,
        limits: Arc<CdcLimits>,
        metrics: Rc<CdcMetrics>,
        pace: Pace,
    ) -> Rc<CdcEndpoint> {
        Rc::new(CdcEndpoint {
            service: service.clone(),
            resolver: Resolver::new(service, limits.clone(), metrics.clone(), pace),
            metrics,
            conversions: Semaphore::new(CONVERSIONS_MAX),
            log_feeds: RefCell::default(),
            limits,
        })
    }

    /// Returns whether a log's subscription to `region` gets no more writes, as after an import or a destruction. Its
    /// task notices that only in the resolver's next round.
    pub(crate) fn is_log_interrupted(&self, region: base::RegionId) -> bool {
        let feeds = self.log_feeds.borrow();
        feeds.get(&region).into_iter().flatten().filter_map(Weak::upgrade).any(|feed| feed.tap.check().is_err())
    }

    fn forget_ended_feeds(&self, region: base::RegionId) {
        let feeds = &mut *self.log_feeds.borrow_mut();
        let mut running = feeds.remove(&region).unwrap_or_default();
        running.retain(|feed| feed.strong_count() > 0);
        feeds.extend((!running.is_empty()).then_some((region, running)));
    }

    /// Adds the service to `router`.
    pub fn add_to(self: &Rc<Self>, router: net::Router) -> net::Router {
        router.add(Rc::new(ChangeDataService::new(self.clone())))
    }

    /// Serves the contents of a [`Control::Subscribe`](shard::Control::Subscribe).
    pub fn subscribe(self: &Rc<Self>, registration: Box<dyn Any + Send>) {
        let registration = registration.downcast().expect("only streams send registrations");
        executor::spawn_local(Class::Foreground, subscription::serve(self.clone(), registration));
    }
}

impl ChangeData for CdcEndpoint {
    async fn event_feed(
        &self,
        cx: CallContext,
        requests: Inbound<ChangeDataRequest>,
        responses: Outbound<ChangeDataEvent>,
    ) -> Result<(), Status> {
        stream::serve(self, &cx, false, requests, responses).await
    }

    async fn event_feed_v2(
        &self,
        cx: CallContext,
        requests: Inbound<ChangeDataRequest>,
        responses: Outbound<ChangeDataEvent>,
    ) -> Result<(), Status> {
        let features = cx.metadata.get_str("features").unwrap_or_default();
        let mut features = features.split(',').map(str::trim).filter(|name| !name.is_empty());
        if features.clone().any(|name| name != MULTIPLEXING) {
            return Err(Status::unimplemented(format!("the only supported feature is {MULTIPLEXING}")));
        }
        stream::serve(self, &cx, features.next().is_some(), requests, responses).await
    }
}

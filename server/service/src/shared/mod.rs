//! The state that the services of all cores share. It is atomic or published, so no request waits for another core.

mod background_limit;
mod background_limits;
pub(crate) mod metering;
mod overload;
pub(crate) mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::config::ServiceConfig;
pub use background_limit::BackgroundLimit;
pub use background_limits::BackgroundLimits;
pub use metering::Metering;
pub use overload::OverloadGauge;
pub use usage::{Label, Usage};

/// A node's gauges and limits for requests, and the settings that can change at run time.
pub struct ServiceResources {
    /// `basalt.latency-target`. Zero disables load shedding.
    pub latency_target: OnlineDuration,
    /// `basalt.slow-request-threshold`.
    pub slow_request_threshold: OnlineDuration,
    /// `cdc.min-ts-interval`.
    pub cdc_interval: OnlineDuration,
    /// The load of the cores.
    pub overload: OverloadGauge,
    /// The CPU limits for TiDB's background tasks.
    pub background: Arc<BackgroundLimits>,
    /// Who uses the node.
    pub metering: Arc<Metering>,
    /// Whether a core holds a response that is too large for its quota.
    pub(crate) has_oversize_response: AtomicBool,
}

impl ServiceResources {
    /// Creates the resources of a node, with the initial settings of `config`.
    pub fn new(config: &ServiceConfig) -> Arc<ServiceResources> {
        Arc::new(ServiceResources {
            latency_target: OnlineDuration::new(config.latency_target),
            slow_request_threshold: OnlineDuration::new(config.slow_request_threshold),
            cdc_interval: OnlineDuration::new(config.cdc.interval),
            overload: OverloadGauge::default(),
            background: Arc::default(),
            metering: Arc::default(),
            has_oversize_response: AtomicBool::new(false),
        })
    }

    /// Applies the settings of `config` that requests read on all cores.
    pub fn change(&self, config: &ServiceConfig) {
        self.latency_target.set(config.latency_target);
        self.slow_request_threshold.set(config.slow_request_threshold);
        self.cdc_interval.set(config.cdc.interval);
    }
}

/// A duration that can change at run time.
pub struct OnlineDuration {
    nanos: AtomicU64,
}

impl OnlineDuration {
    fn new(value: Duration) -> OnlineDuration {
        let duration = OnlineDuration { nanos: AtomicU64::new(0) };
        duration.set(value);
        duration
    }

    /// Returns the value.
    pub fn get(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Ordering::Relaxed))
    }

    /// Replaces the value for all cores.
    pub fn set(&self, value: Duration) {
        self.nanos.store(u64::try_from(value.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

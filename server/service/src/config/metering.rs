//! The configuration of metering.

use std::time::Duration;

/// What a subscriber of Top SQL gets. The defaults are TiKV's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct MeteringConfig {
    /// The time between two reports (`resource-metering.report-receiver-interval`).
    #[default(Duration::from_secs(60))]
    pub report_interval: Duration,
    /// The tags that are named in each second (`resource-metering.max-resource-groups`).
    #[default(100)]
    pub tags_max: usize,
}

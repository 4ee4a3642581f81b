//! The settings of the hot-region scheduler, with PD's names and defaults.

use super::config::{ConfigError, as_float};
use super::load::HotPeer;
use super::spread::Tolerance;
use serde_json::{Value, json};

/// The tolerance ratio at which the thresholds of [`Tolerance`] apply unchanged.
const DEFAULT_RATIO: f64 = 1.05;

/// The thresholds of the hot-region scheduler. Every hot peer exceeds one of the default rates.
#[derive(Clone, Copy, Debug, PartialEq, smart_default::SmartDefault)]
pub struct HotThresholds {
    /// Per second. A peer that is below both rates is not moved.
    #[default(100.0)]
    min_byte_rate: f64,
    #[default(10.0)]
    min_query_rate: f64,
    /// Scales how far above the mean a store must be to shed load.
    #[default(DEFAULT_RATIO)]
    source_ratio: f64,
    /// Scales how far below its source the target of a move must stay.
    #[default(DEFAULT_RATIO)]
    target_ratio: f64,
}

impl HotThresholds {
    /// Returns the scheduler's configuration.
    pub fn to_json(&self) -> Value {
        json!({
            "min-hot-byte-rate": self.min_byte_rate,
            "min-hot-query-rate": self.min_query_rate,
            "src-tolerance-ratio": self.source_ratio,
            "dst-tolerance-ratio": self.target_ratio,
        })
    }

    /// Sets one item. A ratio must be at least 1.
    pub fn set(&mut self, name: &str, value: &Value) -> Result<(), ConfigError> {
        let (item, least) = match name {
            "min-hot-byte-rate" => (&mut self.min_byte_rate, 0.0),
            "min-hot-query-rate" => (&mut self.min_query_rate, 0.0),
            "src-tolerance-ratio" => (&mut self.source_ratio, 1.0),
            "dst-tolerance-ratio" => (&mut self.target_ratio, 1.0),
            _ => return Err(ConfigError::Unknown(name.to_owned())),
        };
        let bad = || ConfigError::Value { name: name.to_owned(), value: value.to_string() };
        *item = as_float(value).filter(|number| *number >= least).ok_or_else(bad)?;
        Ok(())
    }

    pub(super) fn is_worth_moving(&self, peer: &HotPeer) -> bool {
        peer.query_rate >= self.min_query_rate || peer.byte_rate >= self.min_byte_rate
    }

    pub(super) fn scale(&self, tolerance: Tolerance) -> Tolerance {
        tolerance.widened(self.source_ratio / DEFAULT_RATIO, self.target_ratio / DEFAULT_RATIO)
    }
}

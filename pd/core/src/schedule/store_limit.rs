//! Store limits: token buckets that bound how fast each store adds and removes peers.

use base::Instant;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Cost of a peer of an ordinary region, in tokens.
pub const PEER_COST: f64 = 1.0;
/// Cost of a peer of a small region, whose snapshot is cheap.
pub const SMALL_PEER_COST: f64 = 0.2;
/// Regions up to this many MiB are small.
const SMALL_MIB: u64 = 20;

/// A store's limits, in peers per minute.
#[derive(Clone, Copy, Debug, PartialEq, smart_default::SmartDefault)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Rates {
    #[default(15.0)]
    pub add_peer: f64,
    #[default(15.0)]
    pub remove_peer: f64,
}

impl Rates {
    /// Returns the limits in PD's JSON format.
    pub fn to_json(self) -> Value {
        json!({ "add-peer": self.add_peer, "remove-peer": self.remove_peer })
    }

    /// Parses PD's JSON format. Returns `None` if a rate is missing or negative.
    pub fn from_json(value: &Value) -> Option<Rates> {
        let rate = |name: &str| super::config::as_float(&value[name]);
        Some(Rates { add_peer: rate("add-peer")?, remove_peer: rate("remove-peer")? })
    }

    /// Loads the rates that `value` contains and keeps the others.
    pub fn restore(&mut self, value: &Value) {
        for (name, rate) in [("add-peer", &mut self.add_peer), ("remove-peer", &mut self.remove_peer)] {
            *rate = super::config::as_float(&value[name]).unwrap_or(*rate);
        }
    }

    fn rate(self, limit_type: LimitType) -> f64 {
        match limit_type {
            LimitType::Add => self.add_peer,
            LimitType::Remove => self.remove_peer,
        }
    }
}

/// Selects one of a store's two buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum LimitType {
    Add,
    Remove,
}

/// Returns the cost of a peer of a region of `size_mib`.
pub fn cost(size_mib: u64) -> f64 {
    if size_mib > SMALL_MIB { PEER_COST } else { SMALL_PEER_COST }
}

/// The buckets of all stores. A bucket holds one minute's tokens and starts full.
#[derive(Debug, Default)]
pub struct Limits(BTreeMap<(u64, LimitType), Bucket>);

#[derive(Clone, Copy, Debug)]
struct Bucket {
    used: f64,
    at: Instant,
}

impl Limits {
    /// Returns whether `store` has `cost` tokens left.
    pub fn is_available(&self, now: Instant, store: u64, limit_type: LimitType, rates: Rates, cost: f64) -> bool {
        self.used(now, store, limit_type, rates) + cost <= rates.rate(limit_type)
    }

    /// Takes `cost` tokens, even if that overdraws the bucket.
    pub fn take(&mut self, now: Instant, store: u64, limit_type: LimitType, rates: Rates, cost: f64) {
        let used = self.used(now, store, limit_type, rates) + cost;
        self.0.insert((store, limit_type), Bucket { used, at: now });
    }

    fn used(&self, now: Instant, store: u64, limit_type: LimitType, rates: Rates) -> f64 {
        let Some(bucket) = self.0.get(&(store, limit_type)) else { return 0.0 };
        let refilled = now.since(bucket.at).as_secs_f64() * rates.rate(limit_type) / 60.0;
        (bucket.used - refilled).max(0.0)
    }

    /// Drops the buckets of the stores that `known` rejects.
    pub fn retain(&mut self, known: impl Fn(u64) -> bool) {
        self.0.retain(|(store, _), _| known(*store));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn bucket_holds_one_minute_of_tokens_and_refills() {
        let mut limits = Limits::default();
        let (rates, start) = (Rates::default(), Instant(0));
        for _ in 0..15 {
            assert!(limits.is_available(start, 1, LimitType::Add, rates, 1.0));
            limits.take(start, 1, LimitType::Add, rates, 1.0);
        }
        assert!(!limits.is_available(start, 1, LimitType::Add, rates, 0.2));
        assert!(
            limits.is_available(start, 1, LimitType::Remove, rates, 1.0)
                && limits.is_available(start, 2, LimitType::Add, rates, 1.0)
        );
        assert!(!limits.is_available(start + Duration::from_millis(3_900), 1, LimitType::Add, rates, 1.0));
        assert!(limits.is_available(start + Duration::from_millis(4_100), 1, LimitType::Add, rates, 1.0));
        // A rate of 0 never admits a peer.
        let closed = Rates { add_peer: 0.0, remove_peer: 0.0 };
        assert!(!limits.is_available(start + Duration::from_secs(3600), 3, LimitType::Add, closed, 0.2));
        limits.retain(|store| store != 1);
        assert!(limits.is_available(start, 1, LimitType::Add, rates, 1.0));
    }
}

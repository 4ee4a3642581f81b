//! Finds the live entries among the keys that a region's SSTs have sampled. They stand in for a scan of a large region.

use std::collections::BTreeSet;

use engine::{Engine, EngineSnapshot, TableProperties, Tier, TtlFilter, entry_bytes, is_sampled};
use mvcc::Cf;

use crate::state::EngineRange;
use crate::types::TaskError;

/// A CF with fewer live entries in its sample is scanned.
const ENTRIES_MIN: usize = 8;

/// What the lookup of a small entry counts as: one block of the default size.
const LOOKUP_BYTES: u64 = 8 << 10;

/// The data that an entry stands for: itself in a scan, and more in a sample.
#[derive(Clone, Copy)]
pub(super) struct Weight {
    pub(super) bytes: u64,
    pub(super) entries: u64,
    pub(super) expiry: Option<u64>,
}

/// Engine keys in order, with their weights.
pub(super) type CfSample = Vec<(Vec<u8>, Weight)>;

/// The samples of a region. A CF without one has to be scanned.
#[derive(Default)]
pub(super) struct SizeSample {
    pub(super) default: Option<CfSample>,
    pub(super) write: Option<CfSample>,
    pub(super) read_bytes: u64,
}

impl SizeSample {
    /// Samples `range`. Keeps nothing if that shows less than `bytes_min`, where the error would be too large. Blocks.
    pub(super) fn take(
        engine: &Engine,
        snapshot: &EngineSnapshot,
        range: &EngineRange,
        bytes_min: u64,
    ) -> Result<SizeSample, TaskError> {
        let mut sample = SizeSample::default();
        let mut of = |cf, ttl| match sampled_keys(engine, cf, range) {
            Some(keys) => sample.look_up(snapshot, cf, keys, ttl),
            None => Ok(None),
        };
        let (default, write) = (of(Cf::Default, engine.ttl())?, of(Cf::Write, None)?);
        let now = engine.ttl().map_or(0, |ttl| ttl.now());
        let weights = default.iter().chain(&write).flatten().map(|(_, weight)| weight);
        if weights.filter(|weight| weight.expiry.is_none_or(|at| at > now)).map(|weight| weight.bytes).sum::<u64>()
            >= bytes_min
        {
            base::rare::reached("size estimated from a sample");
            (sample.default, sample.write) = (default, write);
        }
        Ok(sample)
    }

    fn look_up(
        &mut self,
        snapshot: &EngineSnapshot,
        cf: Cf,
        (keys, interval): (BTreeSet<Vec<u8>>, u64),
        ttl: Option<TtlFilter>,
    ) -> Result<Option<CfSample>, TaskError> {
        let mut live = CfSample::new();
        for key in keys {
            executor::share_cpu_in_background();
            let value = snapshot.get(cf, &key, Tier::Disk)?;
            let size = value.as_ref().map_or(0, |value| entry_bytes(&key, value));
            self.read_bytes += size.max(LOOKUP_BYTES.min(interval));
            // An older, larger value may have put the key into the sample.
            if let Some(value) = value.filter(|value| is_sampled(&key, value, interval)) {
                let (bytes, expiry) = (size.max(interval), ttl.as_ref().and_then(|ttl| ttl.expiry(&key, &value)));
                live.push((key, Weight { bytes, entries: (bytes + size / 2) / size, expiry }));
            }
        }
        Ok(Some(live).filter(|live| live.len() >= ENTRIES_MIN))
    }
}

/// Returns the sampled keys in a range and their interval, unless a table has no sample.
fn sampled_keys(engine: &Engine, cf: Cf, (lower, upper): &EngineRange) -> Option<(BTreeSet<Vec<u8>>, u64)> {
    let tables = engine.properties(cf, lower, upper)?;
    let intervals = tables.iter().map(|table| table.sample_interval);
    // A denser sample includes every sparser one.
    let interval = intervals.clone().max().filter(|_| intervals.min() > Some(0))?;
    let keys = tables.iter().flat_map(TableProperties::sampled_keys).filter(|key| lower <= key && key < upper);
    Some((keys.collect(), interval))
}

//! Estimates a large region's garbage from SST properties, which postpones the sweep after a snapshot, merge or import.

use std::cmp::Reverse;

use base::{RegionId, keys};
use engine::{TableProperties, data_range};
use mvcc::{Cf, GarbageForecast, GarbageSpan};

use crate::peer::PeerMeta;
use crate::state::{EngineRange, Purpose, RangePlan, Shard};

/// With fewer, a region's part of a shared SST is uncertain, and a sweep reads little.
const SAMPLED_RECORDS_MIN: u64 = 8;

/// Returns whether the region's garbage is unknown, and should be estimated. Properties do not count raw versions.
pub(super) fn needs_estimate(shard: &Shard, meta: &PeerMeta) -> bool {
    let (config, region) = (&shard.ctx.config, &meta.region);
    let is_raw = config.versioned_raw_keys && keys::overlaps(&region.start_key, &region.end_key, b"r", b"s");
    meta.stats.garbage.is_none() && meta.approximate_bytes >= config.sampled_region_bytes && !is_raw
}

/// Returns the forecast for `region`, unless its range changes meanwhile, has few records, or has an SST without properties.
pub(super) async fn estimate(shard: &Shard, region: RegionId, safe_point: u64) -> Option<GarbageForecast> {
    let plan = RangePlan::begin_at(shard, region, Purpose::Gc { safe_point, outlives_peer: false }).ok()?;
    let range = data_range(&plan.region().start_key, &plan.region().end_key);
    let (engine, bytes) = (shard.ctx.engine.clone(), shard.peers.find(region).ok()?.meta.approximate_bytes);
    let now_ts = executor::unix_time().millis() << base::LOGICAL_BITS;
    let work = move || {
        let tables = engine.properties(Cf::Write, &range.0, &range.1)?;
        let sampled: u64 = tables.iter().map(|table| sampled_in(table, &range)).sum();
        (sampled >= SAMPLED_RECORDS_MIN).then(|| forecast(tables, &range, bytes, now_ts))
    };
    plan.run(work).await.ok()?.inspect(|_| base::rare::reached("garbage estimated from properties"))
}

/// Errs towards more garbage: any record of a table that overlaps a larger one may hide a record there.
fn forecast(mut tables: Vec<TableProperties>, range: &EngineRange, region_bytes: u64, now_ts: u64) -> GarbageForecast {
    tables.retain(|table| table.first < range.1 && range.0 <= table.last);
    tables.sort_by_key(|table| Reverse(table.entries));
    let (mut base, mut records, mut old_records) = (Vec::<&TableProperties>::new(), 0, 0);
    let mut old_bytes = 0;
    for table in &tables {
        let entries = entries_in(table, range);
        // The old records of a shared table may all belong to this region.
        old_records += table.old_records.min(entries);
        let bytes = sampled_in(table, range) * table.sample_interval;
        // The sample may understate the bytes in the range.
        old_bytes += table.old_bytes.min(2 * bytes);
        if base.iter().any(|other| other.first <= table.last && table.first <= other.last) {
            old_records += entries;
            old_bytes += bytes;
        } else {
            records += entries;
            base.push(table);
        }
    }
    let mut forecast = GarbageForecast::default();
    forecast.add_span(GarbageSpan {
        first_ts: tables.iter().filter_map(|table| table.min_ts).min().unwrap_or(0).min(now_ts),
        // One record from the far future must not postpone all the garbage.
        last_ts: tables.iter().filter_map(|table| table.max_ts).max().unwrap_or(0).min(now_ts),
        // The average size covers values in the default CF. Only a sweep can show that there is no garbage.
        bytes: old_records.saturating_mul(region_bytes.div_ceil(records.max(1))).max(old_bytes).max(1),
    });
    forecast
}

/// Estimates a table's entries in a range by its sample.
fn entries_in(table: &TableProperties, range: &EngineRange) -> u64 {
    (table.entries * (sampled_in(table, range) + 1)).div_ceil(table.sampled_keys().count() as u64 + 1)
}

fn sampled_in(table: &TableProperties, (lower, upper): &EngineRange) -> u64 {
    table.sampled_keys().filter(|key| lower <= key && key < upper).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_records_and_overlapping_tables_count_as_garbage() {
        let table = |&(first, last, entries, old_records): &(u8, u8, u64, u64)| {
            let mut table = TableProperties::default();
            (table.first, table.last) = (vec![b'z', first], vec![b'z', last]);
            (table.entries, table.old_records, table.min_ts, table.max_ts) =
                (entries, old_records, Some(5), Some(u64::MAX));
            table
        };
        for (tables, expected) in [
            (&[(1, 2, 50, 0), (3, 4, 50, 0), (8, 9, 50, 50)][..], 1),
            (&[(1, 2, 50, 0), (3, 4, 50, 20)], 200),
            // Ten deletes also free the ten records below them.
            (&[(2, 3, 10, 10), (1, 4, 100, 0)], 200),
        ] {
            let forecast = forecast(tables.iter().map(table).collect(), &data_range(b"", &[7]), 1000, 9);
            assert_eq!([4, 9].map(|ts| forecast.bytes_at(ts)), [0, expected], "{tables:?}");
        }
    }
}

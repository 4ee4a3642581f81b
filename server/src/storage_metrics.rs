//! The metrics of a shard's files, compactions and repairs.

use shard::Shard;

/// Each metric's name and value.
pub(super) fn of(shard: &Shard) -> [(&'static str, u64); 14] {
    let (metrics, engine) = (&shard.metrics, shard.engine_stats());
    [
        ("basalt_shard_sst_bytes", engine.disk_bytes),
        ("basalt_shard_l0_files", engine.l0_files),
        ("basalt_shard_pending_compaction_bytes", engine.pending_compaction_bytes),
        ("basalt_shard_block_cache_bytes", engine.block_cache_bytes),
        ("basalt_shard_memtable_tombstones", engine.memtable_tombstones),
        ("basalt_shard_write_pressure_permille", shard.write_pressure()),
        ("basalt_shard_throttled_writes_total", metrics.throttled_writes_total.get()),
        ("basalt_shard_measured_bytes_total", metrics.measured_bytes_total.get()),
        ("basalt_shard_compactions_total", metrics.compactions_total.get()),
        ("basalt_shard_scrubbed_bytes_total", metrics.scrubbed_bytes_total.get()),
        ("basalt_shard_scrub_passes_total", metrics.scrub_passes_total.get()),
        ("basalt_shard_corruptions_total", metrics.corruptions_total.get()),
        ("basalt_shard_repairs_total", metrics.repairs_total.get()),
        ("basalt_shard_corrupt_ranges", shard.corrupt_files() as u64),
    ]
}

//! The RocksDB options that differ from the defaults, with reasons.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use encryption::Encryption;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ChecksumType, ColumnFamilyDescriptor,
    CompactOptions, CompactionDecision, DBCompressionType, DataBlockIndexType, Error, InfoLogger, LogLevel, Options,
    SliceTransform,
};

use super::lookup::Lookup;
use super::memtable;
use super::partitioner::SstBounds;
use super::throttle;
use crate::ttl::TOMBSTONE_V2;
use crate::{DiskBudget, GcContext, TtlDecision, TtlFilter, WriteCompactionFilter};
use mvcc::Cf;
use mvcc::txn::key::TS_BYTES;

/// The cache of uncompressed blocks that all shards of a node share.
#[derive(Clone)]
pub struct BlockCache {
    pub(super) cache: Cache,
    pub(super) capacity_bytes: Arc<AtomicUsize>,
}

impl BlockCache {
    /// Creates a cache for `capacity_bytes` of data, index and filter blocks. Memory is allocated as it fills.
    ///
    /// It is a HyperClockCache, whose lookups are lock-free; the cores would contend on the LRU cache's shard locks. No
    /// entry size is estimated, so its table grows by `mmap` as needed.
    pub fn new(capacity_bytes: usize) -> BlockCache {
        let cache = Cache::new_hyper_clock_cache(capacity_bytes, 0);
        BlockCache { cache, capacity_bytes: Arc::new(capacity_bytes.into()) }
    }

    /// Returns the configured capacity.
    pub fn capacity_bytes(&self) -> usize {
        self.capacity_bytes.load(Ordering::Relaxed)
    }

    /// Returns the current usage.
    pub fn used_bytes(&self) -> usize {
        self.cache.get_usage()
    }
}

/// The configurable options of a shard's database.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct RocksOptions {
    /// Memtable size per CF at which RocksDB flushes by itself. It is a backstop: the shard flushes much earlier.
    /// Default 512 MiB, twice a shard's replay cap. Memory is allocated on demand.
    #[default(512 << 20)]
    pub memtable_bytes_max: usize,
    /// Threads for flushes and compactions of the whole process. Default 4: one flush and three compactions.
    #[default(4)]
    pub background_jobs: i32,
    /// Expiry of raw values in compactions. Default none.
    pub ttl: Option<TtlFilter>,
    /// Whether compactions drop MVCC versions below the safe point (`gc.enable-compaction-filter`). Default true.
    #[default(true)]
    pub enable_compaction_filter: bool,
    /// Uncompressed size of the data blocks of new SSTs. A get that misses the cache reads and decompresses a whole
    /// block, while scans, the index and a cold page cache favour large ones. Default 8 KiB.
    #[default(8 << 10)]
    pub block_bytes: usize,
    /// Compression of the bottommost level, which holds 90% of the data. Default LZ4.
    #[default(Compression::Lz4)]
    pub bottommost_compression: Compression,
    /// Whether [`Tier::Cache`](crate::Tier::Cache) includes the page cache. Default true. Without it, a read in that
    /// tier shows whether a block is in the block cache.
    #[default(true)]
    pub reads_page_cache: bool,
    /// Once the indexes and filters of all SSTs exceed this size, new ones are partitioned. A cache miss then reads one
    /// partition, but a hit costs more. Default 64 MiB.
    #[default(64 << 20)]
    pub partition_above_index_bytes: u64,
    /// The budget for the writes of flushes and compactions.
    pub disk_budget: Arc<DiskBudget>,
    /// The node's data keys, which must be loaded before a database is opened. Default none.
    pub encryption: Encryption,
}

/// A compression algorithm for SST blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Cheap to read.
    Lz4,
    /// Smaller files, for more CPU on each cache miss.
    Zstd,
}

/// Returns the database-wide options.
pub(super) fn db_options(options: &RocksOptions) -> Result<Options, Error> {
    // The binding has no setters for these. By default, dropping the last handle flushes on the dropping thread, which
    // may be a core. `Engine::close` flushes explicitly instead. Strict writeback bounds what a file queues at the disk.
    let mut db =
        Options::default().get_options_from_string("avoid_flush_during_shutdown=true;strict_bytes_per_sync=true")?;
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    // Without a WAL, only atomic flushes keep the durable state a prefix of the write order across CFs.
    db.set_atomic_flush(true);
    // Files are deleted and memtables freed by a background thread, not by the core that drops the last iterator.
    db.set_avoid_unnecessary_blocking_io(true);
    // All table readers stay open, so a cache-tier read never has to open one. `sst_handle` limits their descriptors.
    db.set_max_open_files(-1);
    // There is one writer at a time (the core or one blocking call), so concurrent inserts would only add overhead.
    db.set_allow_concurrent_memtable_write(false);
    // With one writer, spinning for a write group is useless.
    db.set_enable_write_thread_adaptive_yield(false);
    // A long compaction may use two threads.
    db.set_max_subcompactions(2);
    // Incremental writeback keeps the Raft log's syncs on the same disk from waiting behind a whole SST. They
    // wait behind this much of each file that is being written.
    db.set_bytes_per_sync(256 << 10);
    // A compaction cannot yield inside a system call, so keep its calls short (the defaults are 1 and 2 MiB).
    db.set_writable_file_max_buffer_size(128 << 10);
    db.set_compaction_readahead_size(128 << 10);
    // Avoid periodic wake-ups for statistics.
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    // With the DB id in the manifest, a copied database is recognised without the IDENTITY file.
    db.set_write_dbid_to_manifest(true);
    // The manifests of many shards add up, and each open reads one in full.
    db.set_max_manifest_file_size(16 << 20);
    db.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, log));
    super::full_disk::install(&mut db);
    super::rate_limiter::install(&mut db, &options.disk_budget);
    Ok(db)
}

/// Warnings that are normal when SSTs are linked or recompressed. The caller of a failed ingest reports its error.
const NORMAL_WARNINGS: [&str; 6] = [
    "Failed to link file",
    "Failed to assign levels",
    "File ingestion handle destroyed",
    "Tail prefetch size",
    "opened without unique ID",
    "`CompactionOptions::compression`",
];

/// Forwards RocksDB's warnings and errors to the node's log.
fn log(level: LogLevel, message: &str) {
    let message = message.trim_end();
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "rocksdb", "{message}"),
        LogLevel::Warn if NORMAL_WARNINGS.iter().any(|text| message.contains(text)) => {
            tracing::debug!(target: "rocksdb", "{message}")
        }
        LogLevel::Warn => tracing::warn!(target: "rocksdb", "{message}"),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => tracing::trace!(target: "rocksdb", "{message}"),
    }
}

/// Returns the four CFs in id order.
pub(super) fn cf_descriptors(
    options: &RocksOptions,
    cache: &BlockCache,
    gc: &Arc<GcContext>,
    lookup: &Lookup,
    bounds: &Arc<SstBounds>,
) -> Result<Vec<ColumnFamilyDescriptor>, Error> {
    let descriptor = |cf: Cf| {
        let mut cf_opts = cf_options(cf, options, cache, gc, lookup)?;
        if matches!(cf, Cf::Default | Cf::Write) {
            bounds.install(&mut cf_opts);
        }
        Ok(ColumnFamilyDescriptor::new(cf.name(), cf_opts))
    };
    Cf::ALL.into_iter().map(descriptor).collect()
}

fn cf_options(
    cf: Cf,
    options: &RocksOptions,
    cache: &BlockCache,
    gc: &Arc<GcContext>,
    lookup: &Lookup,
) -> Result<Options, Error> {
    // `uncache_aggressiveness=300`: when an SST becomes obsolete, RocksDB looks up its blocks in the cache and evicts
    // them, for as long as about one lookup in twenty finds a block. Otherwise a small, often overwritten data set
    // fills the whole cache with unreachable blocks. `memtable_max_range_deletions` flushes a memtable that has many
    // range tombstones: the first read after each new one fragments them all again, which is quadratic if they overlap.
    // `bottommost_file_compaction_delay`: RocksDB would rewrite an SST to clear its sequence numbers as soon as a
    // migration or a snapshot has added it, while the node is busy with the next one.
    let extra_options =
        "uncache_aggressiveness=300;memtable_max_range_deletions=64;bottommost_file_compaction_delay=600";
    let mut cf_opts = Options::default().get_options_from_string(extra_options)?;
    cf_opts.set_block_based_table_factory(&table_options(cf, options, &cache.cache));
    memtable::install(&mut cf_opts);
    super::properties::install(&mut cf_opts, cf);
    cf_opts.set_write_buffer_size(options.memtable_bytes_max);
    // Writes stall when all memtables but one await a flush. Flushes are serial, so this is slack for slow disks.
    cf_opts.set_max_write_buffer_number(6);
    // The default is an eighth of the memtable, which is too much with four CFs per shard.
    cf_opts.set_arena_block_size(64 << 10);
    // A filter saves the search of the memtable for most keys that are not in it.
    cf_opts.set_memtable_prefix_bloom_ratio(memtable_filter_bytes(cf) as f64 / options.memtable_bytes_max as f64);
    cf_opts.set_memtable_whole_key_filtering(cf != Cf::Write);
    // The top levels are rewritten soon, so they are not compressed.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    cf_opts.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    cf_opts.set_bottommost_compression_type(bottommost_compression(cf, options));
    // Dynamic level sizes limit space amplification to about 10%.
    cf_opts.set_level_compaction_dynamic_level_bytes(true);
    cf_opts.set_target_file_size_base(match cf {
        Cf::Default | Cf::Write => 32 << 20,
        Cf::Lock | Cf::Raft => 8 << 20,
    });
    cf_opts.set_max_bytes_for_level_base(256 << 20);
    // The shard's flow control throttles clients instead. A write stall inside RocksDB would also stop flushes, the
    // apply and with it Raft, and the repair of a corrupt SST that keeps level 0 from being compacted.
    cf_opts.set_level_zero_slowdown_writes_trigger(1 << 30);
    cf_opts.set_level_zero_stop_writes_trigger(1 << 30);
    cf_opts.set_soft_pending_compaction_bytes_limit(0);
    cf_opts.set_hard_pending_compaction_bytes_limit(0);
    if cf != Cf::Raft {
        // A new SST with 3072 tombstones among 4096 consecutive entries is compacted at once, since scans pay for each
        // of them.
        cf_opts.add_compact_on_deletion_collector_factory(4096, 3072, 0.0);
    }
    if cf == Cf::Write {
        cf_opts.set_prefix_extractor(without_timestamp());
    }
    let ttl = options.ttl.clone().filter(|ttl| cf == Cf::Default && ttl.is_needed());
    let gc = (cf == Cf::Write).then(|| gc.clone());
    if ttl.is_none() && !(gc.is_some() && options.enable_compaction_filter) {
        // With a compaction filter set, RocksDB would otherwise rewrite all SSTs every 30 days.
        cf_opts.set_periodic_compaction_seconds(0);
    }
    cf_opts.set_compaction_filter_factory(FilterFactory { ttl, gc, lookup: lookup.clone() });
    Ok(cf_opts)
}

fn bottommost_compression(cf: Cf, options: &RocksOptions) -> DBCompressionType {
    match (cf, options.bottommost_compression) {
        (Cf::Default | Cf::Write, Compression::Zstd) => DBCompressionType::Zstd,
        // The lock and Raft CFs have few and short-lived entries.
        _ => DBCompressionType::Lz4,
    }
}

/// Returns the size of a memtable's filter, which gives about ten bits per key when a busy shard flushes.
fn memtable_filter_bytes(cf: Cf) -> usize {
    match cf {
        Cf::Default => 1 << 20,
        Cf::Lock | Cf::Write => 512 << 10,
        Cf::Raft => 0,
    }
}

/// Returns the prefix extractor that strips the timestamp. Each SST records the extractor's name, and RocksDB ignores
/// the prefix filter of an SST that was built under another name.
fn without_timestamp() -> SliceTransform {
    let name = "basalt.without-timestamp";
    SliceTransform::create(name, |key| &key[..key.len().saturating_sub(TS_BYTES)], Some(is_versioned))
}

/// Returns whether `key` is `z`, one complete memcomparable key and a timestamp. No other key may probe a prefix
/// filter: RocksDB reseeks to the end of a deleted range, which may have any length and lie among a key's versions.
fn is_versioned(key: &[u8]) -> bool {
    // Eight bytes and a marker, which is 0xFF in all groups but the last.
    let (groups, ts) = key.get(1..).unwrap_or_default().as_chunks::<9>();
    let last = groups.iter().position(|[.., marker]| *marker != 0xFF);
    ts.len() == TS_BYTES && last.is_some_and(|last| last + 1 == groups.len())
}

/// Creates a filter for each compaction. RocksDB calls it from several threads at once, so it has no mutable state.
struct FilterFactory {
    ttl: Option<TtlFilter>,
    gc: Option<Arc<GcContext>>,
    lookup: Lookup,
}

impl CompactionFilterFactory for FilterFactory {
    type Filter = Filter;

    fn create(&mut self, _: CompactionFilterContext) -> Filter {
        Filter { ttl: self.ttl.clone(), gc: self.gc.as_ref().map(|gc| gc.filter()), lookup: self.lookup.clone() }
    }

    fn name(&self) -> &CStr {
        c"basalt.garbage"
    }
}

struct Filter {
    ttl: Option<TtlFilter>,
    gc: Option<WriteCompactionFilter>,
    lookup: Lookup,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        throttle::step();
        // A recompression runs on the blocking pool.
        executor::share_cpu_in_background();
        if self.gc.as_mut().is_some_and(|gc| gc.should_drop_with(key, value, |key| self.lookup.has_write_record(key))) {
            return CompactionDecision::Remove;
        }
        match self.ttl.as_ref().map_or(TtlDecision::Keep, |ttl| ttl.decide(key, value)) {
            TtlDecision::Keep => CompactionDecision::Keep,
            TtlDecision::Remove => CompactionDecision::Remove,
            TtlDecision::MarkDeleted => CompactionDecision::Change(TOMBSTONE_V2),
        }
    }

    fn name(&self) -> &CStr {
        c"basalt.garbage"
    }
}

fn table_options(cf: Cf, options: &RocksOptions, cache: &Cache) -> BlockBasedOptions {
    let mut table_options = BlockBasedOptions::default();
    table_options.set_block_cache(cache);
    table_options.set_block_size(options.block_bytes);
    // Delta-encoded entries shrink the index and its binary search, each step of which misses the CPU cache.
    table_options.set_index_block_restart_interval(8);
    if cf != Cf::Write {
        // A hash table in each block, of about a byte per key, replaces the binary search of a get.
        table_options.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
    }
    // Version 6 checksums cover a block's file and offset, which detects misplaced blocks.
    table_options.set_format_version(6);
    // Index and filter blocks count against the cache, which bounds a node's memory whatever its data size. Those of
    // level 0 are pinned, because every read checks them.
    table_options.set_cache_index_and_filter_blocks(true);
    table_options.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Ten bits per key give 1% false positives. Flushes build Bloom filters. Compactions into lower levels build Ribbon
    // filters, which take 30% less memory but more CPU to build.
    table_options.set_hybrid_ribbon_filter(10.0, 1);
    // The write CF is read by seeks to a key at a timestamp, so its filters hold only key prefixes.
    table_options.set_whole_key_filtering(cf != Cf::Write);
    table_options
}

/// The change that gives an open CF partitioned indexes and filters.
pub(super) const PARTITIONED: (&str, &str) =
    ("block_based_table_factory", "{index_type=kTwoLevelIndexSearch;partition_filters=true}");

/// Returns the options for the SSTs that a node builds in order to ingest them, mostly into the bottommost level.
pub(super) fn external_sst_options(
    cf: Cf,
    options: &RocksOptions,
    cache: &BlockCache,
    is_partitioned: bool,
) -> Options {
    let mut table_options = table_options(cf, options, &cache.cache);
    // A prebuilt RocksDB computes CRC-32C in software, which would take a tenth of an import's CPU time.
    table_options.set_checksum_type(ChecksumType::XXH3);
    if is_partitioned {
        table_options.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table_options.set_partition_filters(true);
    }
    let mut external = Options::default();
    super::file_system::install(&mut external, &options.encryption);
    external.set_block_based_table_factory(&table_options);
    super::properties::install(&mut external, cf);
    external.set_compression_type(bottommost_compression(cf, options));
    if cf == Cf::Write {
        external.set_prefix_extractor(without_timestamp());
    }
    external
}

/// Returns the options for manual compactions. They also rewrite the bottommost level, which holds the expired values.
pub(super) fn full_compaction() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    options
}

//! RocksDB's settings: every one that differs from its default, and why.

use std::ffi::CStr;
use std::sync::Arc;

use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ChecksumType, ColumnFamilyDescriptor, CompactOptions,
    CompactionDecision, DBCompressionType, Error, InfoLogger, LogLevel, Options, SliceTransform,
};

use super::throttle::Pace;
use crate::ttl::TOMBSTONE_V2;
use crate::{Garbage, GarbageFilter, TtlFilter, Verdict};
use mvcc::Cf;
use mvcc::txn::key::TS_BYTES;

/// The cache of uncompressed blocks that all shards of a node share.
#[derive(Clone)]
pub struct BlockCache {
    pub(super) cache: Cache,
    capacity_bytes: usize,
}

impl BlockCache {
    /// An empty cache for `capacity_bytes` of blocks, indexes and filters. It takes memory as it fills.
    ///
    /// RocksDB's HyperClock cache: a lookup takes no lock, where the LRU cache takes one per shard of it that all
    /// cores' reads would meet in. Without an estimate of the entry size its table grows by `mmap` as needed.
    pub fn new(capacity_bytes: usize) -> BlockCache {
        BlockCache { cache: Cache::new_hyper_clock_cache(capacity_bytes, 0), capacity_bytes }
    }

    /// What it was made for.
    pub fn capacity_bytes(&self) -> usize {
        self.capacity_bytes
    }

    /// What it holds now.
    pub fn used_bytes(&self) -> usize {
        self.cache.get_usage()
    }
}

/// What a shard may choose about its database.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Memtable size at which RocksDB flushes by itself, per family. The shard flushes long before: this is the limit
    /// if it does not. Default 512 MiB, twice the replay cap of a shard; memory is taken as it is written.
    pub memtable_bytes_max: usize,
    /// Threads for flushes and compactions of the whole process. Default 4: one flush and three compactions.
    pub background_jobs: i32,
    /// Expiry of raw values in compactions. Default none.
    pub ttl: Option<TtlFilter>,
    /// Compactions drop records of transactions below the safe point (`gc.enable-compaction-filter`). Default true.
    pub drops_garbage: bool,
    /// Uncompressed size of the data blocks of new SSTs. A get that misses the cache reads and decompresses a whole block, while
    /// scans, the index and a cold page cache favour large ones. Default 16 KiB.
    pub block_bytes: usize,
    /// Compression of the last level, which holds nine tenths of the data. Default LZ4.
    pub bottommost_compression: Compression,
}

/// A compression of SST blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Cheap to read.
    Lz4,
    /// Smaller files, for more CPU on each cache miss.
    Zstd,
}

impl Default for RocksOptions {
    fn default() -> RocksOptions {
        RocksOptions {
            memtable_bytes_max: 512 << 20,
            background_jobs: 4,
            ttl: None,
            drops_garbage: true,
            block_bytes: 16 << 10,
            bottommost_compression: Compression::Lz4,
        }
    }
}

/// Settings of the database.
pub(super) fn database(options: &RocksOptions) -> Result<Options, Error> {
    // A setting that the binding has no function for. Without it the drop of the last handle would flush, on
    // whatever thread that is; `Engine::close` flushes where it is wanted.
    let mut db = Options::default().get_options_from_string("avoid_flush_during_shutdown=true")?;
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    // All families reach the disk together or not at all. With the log off this is what makes the durable state a
    // prefix of the order of writes.
    db.set_atomic_flush(true);
    // Files are deleted and memtables freed by a background thread, not by the core that drops the last iterator.
    db.set_avoid_unnecessary_blocking_io(true);
    // Every table reader stays open: a cache-tier read then never meets one that it would have to open.
    db.set_max_open_files(-1);
    // One writer at a time (the core, or its helper while the core holds back), so a memtable that several threads
    // may fill at once would only cost.
    db.set_allow_concurrent_memtable_write(false);
    // Nobody to yield to, and no spinning.
    db.set_enable_write_thread_adaptive_yield(false);
    db.set_max_background_jobs(options.background_jobs);
    // A long compaction may use two of them.
    db.set_max_subcompactions(2);
    // Writeback in small steps, so that the raft log's syncs on the same disk do not wait behind a whole file.
    db.set_bytes_per_sync(1 << 20);
    // A compaction cannot give way within a system call, so those are short (1 and 2 MiB by default).
    db.set_writable_file_max_buffer_size(128 << 10);
    db.set_compaction_readahead_size(128 << 10);
    // No thread that wakes to count.
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    // Identity in the manifest: a copied database is recognised without the IDENTITY file.
    db.set_write_dbid_to_manifest(true);
    // Kept small: with many shards the manifests add up, and each open reads one.
    db.set_max_manifest_file_size(16 << 20);
    db.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, log));
    Ok(db)
}

/// RocksDB's warnings and errors go to the node's log.
fn log(level: LogLevel, message: &str) {
    let message = message.trim_end();
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "rocksdb", "{message}"),
        LogLevel::Warn => tracing::warn!(target: "rocksdb", "{message}"),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => {
            tracing::trace!(target: "rocksdb", "{message}");
        }
    }
}

/// The four families in the order of their numbers.
pub(super) fn families(
    options: &RocksOptions,
    cache: &BlockCache,
    garbage: &Arc<Garbage>,
) -> Result<Vec<ColumnFamilyDescriptor>, Error> {
    let family = |cf: Cf| Ok(ColumnFamilyDescriptor::new(cf.name(), family(cf, options, cache, garbage)?));
    Cf::ALL.into_iter().map(family).collect()
}

fn family(cf: Cf, options: &RocksOptions, cache: &BlockCache, garbage: &Arc<Garbage>) -> Result<Options, Error> {
    // Blocks of files that a compaction has replaced leave the cache with them, for as long as one in twenty is found there. Else
    // a node with little data that is often overwritten fills the whole cache with what nobody can read.
    // After each range tombstone the next read fragments all those of the memtable again, which is quadratic where they overlap.
    let unbound = "uncache_aggressiveness=300;memtable_max_range_deletions=64";
    let mut family = Options::default().get_options_from_string(unbound)?;
    family.set_block_based_table_factory(&table(cf, options, &cache.cache));
    family.set_write_buffer_size(options.memtable_bytes_max);
    // A stall begins when all but one wait for a flush. Ours come one at a time, so this is slack for slow disks.
    family.set_max_write_buffer_number(6);
    // RocksDB would take an eighth of the memtable at once. Small, because there are four families a shard.
    family.set_arena_block_size(64 << 10);
    // Young files change soon, so they are cheap to write and to read; the last level holds nine tenths of the data.
    family.set_compression_per_level(&[
        DBCompressionType::None,
        DBCompressionType::None,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
    ]);
    family.set_bottommost_compression_type(match (cf, options.bottommost_compression) {
        (Cf::Default | Cf::Write, Compression::Zstd) => DBCompressionType::Zstd,
        // The lock and Raft CFs have few and short-lived entries.
        _ => DBCompressionType::Lz4,
    });
    // Levels sized from the last one upwards: at most about a tenth more space than the data.
    family.set_level_compaction_dynamic_level_bytes(true);
    family.set_target_file_size_base(match cf {
        // An index and a filter that are read whole on a miss stay at some 100 KiB.
        Cf::Default | Cf::Write => 32 << 20,
        Cf::Lock | Cf::Raft => 8 << 20,
    });
    family.set_max_bytes_for_level_base(256 << 20);
    // The shard throttles clients by these figures (`core/flow_control.rs`). A stall inside RocksDB would also stop flushes, the
    // apply and with it Raft, and the repair of a corrupt SST that keeps level 0 from being compacted.
    family.set_level_zero_slowdown_writes_trigger(1 << 30);
    family.set_level_zero_stop_writes_trigger(1 << 30);
    family.set_soft_pending_compaction_bytes_limit(0);
    family.set_hard_pending_compaction_bytes_limit(0);
    if cf != Cf::Raft {
        // A new SST with a dense run of tombstones is compacted at once, since scans pay for each of them.
        family.add_compact_on_deletion_collector_factory(4096, 3072, 0.0);
    }
    if cf == Cf::Write {
        family.set_prefix_extractor(without_timestamp());
    }
    let ttl = options.ttl.clone().filter(|ttl| cf == Cf::Default && ttl.is_needed());
    let garbage = (cf == Cf::Write && options.drops_garbage).then(|| garbage.clone());
    if ttl.is_none() && garbage.is_none() {
        // With a filter RocksDB rewrites all files once a month, for what it may drop.
        family.set_periodic_compaction_seconds(0);
    }
    family.set_compaction_filter_factory(Filters { ttl, garbage });
    Ok(family)
}

/// What the versions of a key have in common. Files bear its name; the filters of those that do not are not asked.
fn without_timestamp() -> SliceTransform {
    SliceTransform::create(
        "basalt.without-timestamp",
        |key| &key[..key.len().saturating_sub(TS_BYTES)],
        Some(is_versioned),
    )
}

/// Whether it is `z`, one whole memcomparable key, and a timestamp. No filter may be asked for anything else: RocksDB goes on with a
/// seek at the end of a deleted range, which may lie among the versions of a key and be of any length.
fn is_versioned(key: &[u8]) -> bool {
    // Eight bytes and a marker, which is 0xFF in all groups but the last.
    let (groups, ts) = key.get(1..).unwrap_or_default().as_chunks::<9>();
    let last = groups.iter().position(|[.., marker]| *marker != 0xFF);
    ts.len() == TS_BYTES && last.is_some_and(|last| last + 1 == groups.len())
}

/// Makes a filter for each compaction. RocksDB asks it on several threads at once, so it has no state of its own.
struct Filters {
    ttl: Option<TtlFilter>,
    garbage: Option<Arc<Garbage>>,
}

impl CompactionFilterFactory for Filters {
    type Filter = Filter;

    fn create(&mut self, _: CompactionFilterContext) -> Filter {
        Filter {
            pace: Pace::new(),
            ttl: self.ttl.clone(),
            garbage: self.garbage.as_ref().map(|garbage| garbage.filter()),
        }
    }

    fn name(&self) -> &CStr {
        c"basalt.garbage"
    }
}

struct Filter {
    pace: Pace,
    ttl: Option<TtlFilter>,
    garbage: Option<GarbageFilter>,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        self.pace.step();
        if self.garbage.as_mut().is_some_and(|garbage| garbage.drops(key, value)) {
            return CompactionDecision::Remove;
        }
        match self.ttl.as_ref().map_or(Verdict::Keep, |ttl| ttl.judge(key, value)) {
            Verdict::Keep => CompactionDecision::Keep,
            Verdict::Remove => CompactionDecision::Remove,
            Verdict::Bury => CompactionDecision::Change(TOMBSTONE_V2),
        }
    }

    fn name(&self) -> &CStr {
        c"basalt.garbage"
    }
}

fn table(cf: Cf, options: &RocksOptions, cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(options.block_bytes);
    // Delta-encoded index entries: a smaller index, and fewer steps of its binary search, each of which waits for memory.
    table.set_index_block_restart_interval(8);
    // Checksums that know which file and place a block belongs to, so that a misplaced one is caught.
    table.set_format_version(6);
    // Indexes and filters count against the cache, so a node's memory is bounded however large its data; those of
    // level 0, which every read asks, stay.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Ten bits a key: one needless block in a hundred. In the last level ribbon takes 30% less memory for more CPU when a file is
    // built; above it bloom.
    table.set_hybrid_ribbon_filter(10.0, 1);
    // Family `write` is read by seeks to a key at a timestamp: its filters have the keys without that.
    table.set_whole_key_filtering(cf != Cf::Write);
    table
}

/// Settings for table files that leave the node or enter it by ingest: what TiKV's older RocksDB reads as well.
pub(super) fn portable_table() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_size(16 << 10);
    table.set_format_version(5);
    table.set_checksum_type(ChecksumType::CRC32c);
    table.set_bloom_filter(10.0, false);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options
}

/// A compaction that was asked for rewrites the last level too, which is where expired values are.
pub(super) fn full_compaction() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    options
}

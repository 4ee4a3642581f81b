//! Opens the RocksDB instances of a node's shards with the configured options.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use base::ShardId;
use encryption::{KeyId, Usage, UsageScanner};
use engine::rocks::{BlockCache, Compression, RocksEngine, RocksOptions};
use engine::{DiskBudget, Engine, RawFormat, TtlFilter};
use server::EngineSource;
use shard::ApiMode;

use crate::config::{Config, Sizing, SstCompression};

/// Opens one RocksDB per shard. All of them share one block cache.
pub struct RocksSource {
    cache: BlockCache,
    options: RocksOptions,
    unix_seconds: Arc<AtomicU64>,
    scanner: Mutex<UsageScanner>,
}

impl EngineSource for RocksSource {
    fn open(&self, _shard: ShardId, dir: &Path) -> Result<Engine, String> {
        RocksEngine::open(dir, &self.cache, &self.options).map(Engine::Rocks).map_err(|error| error.to_string())
    }
    fn generation(&self, _shard: ShardId, dir: &Path) -> std::io::Result<u64> {
        engine::rocks::manifest_number(dir)
    }
    fn progress(&self, _shard: ShardId, dir: &Path, generation: u64, known: Option<u64>) -> std::io::Result<u64> {
        engine::rocks::manifest_bytes(dir, generation, known)
    }
    fn disk_budget(&self) -> Arc<DiskBudget> {
        self.options.disk_budget.clone()
    }
    fn is_same_device(&self, data_dir: &Path, log_dir: &Path) -> bool {
        let device = |dir: &Path| dir.metadata().ok().map(|metadata| std::os::unix::fs::MetadataExt::dev(&metadata));
        device(data_dir) == device(log_dir)
    }
    fn encryption_usage(&self, data_dir: &Path) -> std::io::Result<Usage> {
        self.scanner
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .scan(data_dir, |path| server::has_user_data(data_dir, path))
    }
    fn keys_of_files(&self, data_dir: &Path) -> std::io::Result<BTreeSet<KeyId>> {
        encryption::keys_of_files(data_dir, |path| server::may_be_encrypted(data_dir, path))
    }
    fn has_sst(&self, dir: &Path, file: &engine::SstFile) -> bool {
        encryption::is_whole_file(&dir.join(format!("{:06}.sst", file.number)), file.bytes).unwrap_or(false)
    }
    fn resize_cache(&self, bytes: u64) {
        self.cache.resize(bytes as usize);
    }
    fn tick(&self, unix_seconds: u64) {
        self.unix_seconds.store(unix_seconds, Ordering::Relaxed);
    }
}

impl RocksSource {
    /// Creates the block cache and derives RocksDB's options from the configuration.
    pub fn new(config: &Config, sizing: &Sizing) -> RocksSource {
        let unix_seconds = Arc::new(AtomicU64::new(0));
        let format = match config.api() {
            ApiMode::V1 => RawFormat::V1,
            ApiMode::V1Ttl => RawFormat::V1Ttl,
            ApiMode::V2 => RawFormat::V2,
        };
        let defaults = RocksOptions::default();
        let ttl = Some(TtlFilter::new(format, unix_seconds.clone())).filter(TtlFilter::is_needed);
        RocksSource {
            cache: BlockCache::new(sizing.block_cache_bytes as usize),
            options: RocksOptions {
                ttl,
                block_bytes: config.block_size as usize,
                bottommost_compression: match config.bottommost_compression {
                    SstCompression::Lz4 => Compression::Lz4,
                    SstCompression::Zstd => Compression::Zstd,
                },
                enable_compaction_filter: config.gc_compaction_filter,
                memtable_bytes_max: defaults.memtable_bytes_max.min(2 * sizing.shard.replay_cap_bytes as usize),
                background_jobs: sizing.background_jobs as i32,
                reads_page_cache: true,
                disk_budget: Arc::default(),
                encryption: sizing.log.encryption.clone(),
                partition_above_index_bytes: sizing.block_cache_bytes / sizing.cores as u64 / 16,
            },
            unix_seconds,
            scanner: Mutex::default(),
        }
    }
}

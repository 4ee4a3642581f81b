//! Measures RocksDB without a server, by calling the engine directly on the server's CPU.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base::{Prng, keys};
use engine::rocks::{BackupCompression, BlockCache, RocksEngine, RocksOptions, SstStream};
use engine::{Engine, Tier, WriteMode};
use mvcc::Cf;

use crate::case::Settings;
use crate::client::http2::BATCH;
use crate::load::latency::{Latency, LatencySummary};
use crate::server::cpus::Cpus;
use crate::server::proc_stats;
use crate::workload::data::{KEY_BYTES, RAW, VALUE_BYTES, block_samples, key, scan_range};

const CACHE_BYTES: usize = 256 << 20;
/// Number of calls between checks of the deadline.
const ROUND: u64 = 64;
/// Keys per write while loading.
const LOAD_KEYS: u64 = 1000;
/// Scans start among this many keys. On more data their cost varies between processes, and is no lower bound of a
/// server's.
const SCANNED_KEYS_MAX: u64 = 100_000;
/// Keys between two writes to a backup SST: about 1 MiB.
const SST_WRITE_KEYS: u64 = 8192;

/// Results for one kind of RocksDB call.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct RocksCase {
    pub(crate) call: String,
    pub(crate) keys_per_call: usize,
    pub(crate) keys_per_second: f64,
    /// CPU microseconds per key. For puts this includes flushes and compactions, as it does in a server.
    pub(crate) cpu_micros: f64,
    /// Latency of a whole call in microseconds, including one clock read.
    pub(crate) latency: LatencySummary,
}

/// Names of the calls that the cost model uses. `GET` and `MULTI_GET` are followed by where the data was.
pub(crate) const GET: &str = "get, ";
pub(crate) const MULTI_GET: &str = "multi_get, ";
pub(crate) const PUT: &str = "put";
pub(crate) const PUT_BATCH: &str = "put, batched";
/// `SEEK` creates an iterator and seeks to a key. `SCAN` also advances it.
pub(crate) const SEEK: &str = "seek";
pub(crate) const SCAN: &str = "scan";
pub(crate) const SCAN_ROWS: usize = 100;

/// Measures get, seek, scan and put, each for one window.
pub(crate) async fn measure(dir: PathBuf, cpus: Cpus, settings: Settings) -> Result<Vec<RocksCase>> {
    let Settings { keys, window, seed, .. } = settings;
    cpus.on_server(move || {
        let mut bench = Bench::open(&dir, CACHE_BYTES, keys, seed)?;
        let cases = bench.run(window);
        bench.close()?;
        cases
    })
    .await
}

/// The settings of a shard that bare RocksDB copies. Importing them would recompile this crate whenever `shard` changes.
pub struct ShardDefaults {
    /// The memtable size that triggers a flush.
    pub flush_at_bytes: u64,
    /// The lower threshold of an engine with few bytes of SSTs.
    pub early_flush_bytes: fn(u64) -> u64,
    /// The size of a backup's files.
    pub backup_piece_bytes: u64,
}

pub(crate) static SHARD_DEFAULTS: OnceLock<ShardDefaults> = OnceLock::new();

fn shard_defaults() -> &'static ShardDefaults {
    SHARD_DEFAULTS.get().expect("`run` sets them")
}

/// A RocksDB instance with a shard's settings and the keys of the raw workloads. All methods block.
pub(crate) struct Bench {
    engine: Engine,
    keys: u64,
    prng: Prng,
    /// Memtable size that triggers a flush.
    flush_bytes: u64,
}

impl Bench {
    /// Opens or creates the instance in `dir`.
    pub(crate) fn open(dir: &Path, cache_bytes: usize, keys: u64, seed: u64) -> Result<Bench> {
        let engine = RocksEngine::open(dir, &BlockCache::new(cache_bytes), &RocksOptions::default())?;
        let flush_bytes = shard_defaults().flush_at_bytes;
        Ok(Bench { engine: Engine::Rocks(engine), keys, prng: Prng::new(seed), flush_bytes })
    }

    /// Flushes and closes the instance.
    pub(crate) fn close(self) -> Result<()> {
        Ok(self.engine.close()?)
    }

    fn run(&mut self, window: Duration) -> Result<Vec<RocksCase>> {
        self.load()?;
        let mut cases = self.gets("memtable", window)?;
        cases.extend(self.scans(window)?);
        self.warm()?;
        cases.extend(self.gets("block cache", window)?);
        cases.push(self.time(PUT, 1, window, Bench::put_random)?);
        cases.push(self.batched_puts(window)?);
        Ok(cases)
    }

    /// Writes all keys in order.
    pub(crate) fn load(&mut self) -> Result<()> {
        for first in (0..self.keys).step_by(LOAD_KEYS as usize) {
            self.put(first..self.keys.min(first + LOAD_KEYS))?;
            if self.engine.memtable_bytes() >= self.flush_bytes {
                self.engine.flush()?;
            }
        }
        Ok(())
    }

    /// Flushes and compacts everything, so that no compaction runs during later reads.
    pub(crate) fn compact(&mut self) -> Result<()> {
        self.flush()?;
        Ok(self.engine.compact(Cf::Default, b"", b"")?)
    }

    /// Flushes, and reads every block once.
    pub(crate) fn warm(&mut self) -> Result<()> {
        self.flush()?;
        block_samples(self.keys)
            .try_for_each(|number| check(self.engine.get(Cf::Default, &engine_key(number), Tier::Disk)))
    }

    /// Measures single and batched gets of data that is in `place`, each for `window`.
    pub(crate) fn gets(&mut self, place: &str, window: Duration) -> Result<Vec<RocksCase>> {
        // As in a shard, gets use a snapshot. Only those leave most of their blocks out of a full cache.
        let snapshot = self.engine.snapshot();
        let get = |bench: &mut Bench, _| {
            check(snapshot.get(Cf::Default, &engine_key(bench.prng.below(bench.keys)), Tier::Disk))
        };
        Ok(vec![
            self.time(&format!("{GET}{place}"), 1, window, get)?,
            self.time(&format!("{MULTI_GET}{place}"), BATCH, window, Bench::multi_get)?,
        ])
    }

    /// Measures seeks and scans, each for `window`.
    pub(crate) fn scans(&mut self, window: Duration) -> Result<Vec<RocksCase>> {
        Ok(vec![self.time(SEEK, 1, window, Bench::scan)?, self.time(SCAN, SCAN_ROWS, window, Bench::scan)?])
    }

    /// Flushes, and then copies all keys into synced SSTs in `dir`, with the size and the compression of a backup's.
    /// Returns the time of the copy.
    pub(crate) fn scan_into_ssts(&mut self, dir: &Path) -> Result<Duration> {
        self.flush()?;
        let keys_per_file = shard_defaults().backup_piece_bytes / (KEY_BYTES + VALUE_BYTES) as u64;
        let started = executor::now();
        let mut iter = self.engine.snapshot().iter(Cf::Default, b"", b"", Tier::Disk, false);
        for first in (0..self.keys).step_by(keys_per_file as usize) {
            let mut file = File::create(dir.join(format!("{first}.sst")))?;
            let mut sst = SstStream::new(BackupCompression::Zstd, 0)?;
            for number in first..self.keys.min(first + keys_per_file) {
                let entry = if number == 0 { iter.seek(&engine_key(0)) } else { iter.next() };
                let entry = entry.map_err(|error| anyhow!("RocksDB scan failed: {error}"))?;
                let (key, value) = entry.ok_or_else(|| anyhow!("a loaded key is missing from RocksDB"))?;
                sst.put(keys::origin_key(key).unwrap_or(key), value)?;
                if number % SST_WRITE_KEYS == 0 {
                    file.write_all(&sst.take_bytes())?;
                }
            }
            file.write_all(&sst.finish()?)?;
            file.sync_all()?;
        }
        Ok(executor::now().since(started))
    }

    /// Measures batches of random overwrites.
    pub(crate) fn batched_puts(&mut self, window: Duration) -> Result<RocksCase> {
        self.time(PUT_BATCH, BATCH, window, Bench::put_random)
    }

    /// Flushes, and sets the next flush threshold as a shard would.
    fn flush(&mut self) -> Result<()> {
        self.engine.flush()?;
        let shard = shard_defaults();
        self.flush_bytes = (shard.early_flush_bytes)(self.engine.disk_bytes()).min(shard.flush_at_bytes);
        Ok(())
    }

    /// Runs `call` repeatedly for `window`, with `keys` keys per call.
    fn time(
        &mut self,
        name: &str,
        keys: usize,
        window: Duration,
        call: impl Fn(&mut Bench, usize) -> Result<()>,
    ) -> Result<RocksCase> {
        let mut latency = Latency::new();
        let (started, cpu) = (executor::now(), cpu_nanos());
        let mut last = started;
        while last.since(started) < window {
            for _ in 0..ROUND {
                call(self, keys)?;
                let now = executor::now();
                latency.record(now.since(last), 1);
                last = now;
            }
            if self.engine.memtable_bytes() >= self.flush_bytes {
                self.flush()?;
                last = executor::now();
            }
        }
        let count = (latency.count() * keys as u64) as f64;
        let cpu = cpu_nanos().saturating_sub(cpu) as f64;
        Ok(RocksCase {
            call: name.to_owned(),
            keys_per_call: keys,
            keys_per_second: count / last.since(started).as_secs_f64(),
            cpu_micros: cpu / count / 1000.0,
            latency: latency.summary(),
        })
    }

    fn multi_get(&mut self, keys: usize) -> Result<()> {
        let count = self.keys;
        let keys: Vec<_> = (0..keys).map(|_| engine_key(self.prng.below(count))).collect();
        // Only `Tier::Disk` issues a single RocksDB MultiGet.
        self.engine.multi_get(Cf::Default, &keys, Tier::Disk).into_iter().try_for_each(check)
    }

    /// Scans `rows` rows from a random key, with a new iterator on a new snapshot.
    fn scan(&mut self, rows: usize) -> Result<()> {
        let first = scan_range(&mut self.prng, self.keys.min(SCANNED_KEYS_MAX), rows as u64).start;
        let mut iter = self.engine.snapshot().iter(Cf::Default, b"", b"", Tier::Disk, true);
        let mut found = iter.seek(&engine_key(first)).map(|entry| entry.is_some());
        for _ in 1..rows {
            found = iter.next().map(|entry| entry.is_some());
        }
        let found = found.map_err(|error| anyhow!("RocksDB scan failed: {error}"))?;
        ensure!(found || rows as u64 > self.keys, "a loaded key is missing from RocksDB");
        Ok(())
    }

    fn put_random(&mut self, keys: usize) -> Result<()> {
        let mut prng = self.prng.fork();
        let count = self.keys;
        self.put((0..keys).map(|_| prng.below(count)))
    }

    /// Writes one batch in blocking mode, so that a full memtable delays the write instead of failing the run.
    fn put(&mut self, numbers: impl Iterator<Item = u64>) -> Result<()> {
        let mut batch = self.engine.batch();
        for number in numbers {
            let mut value = [0; VALUE_BYTES];
            self.prng.fill(&mut value);
            batch.put(Cf::Default, &engine_key(number), &value);
        }
        self.engine.write(batch, WriteMode::Blocking).map_err(|_| anyhow!("RocksDB rejected a write"))
    }
}

/// Returns the CPU time of the whole process, which is otherwise idle.
fn cpu_nanos() -> u64 {
    proc_stats::process_cpu_nanos(std::process::id())
}

fn engine_key(number: u64) -> Vec<u8> {
    keys::data_key(&key(RAW, number))
}

fn check<E: std::fmt::Display>(found: Result<Option<bytes::Bytes>, E>) -> Result<()> {
    match found {
        Ok(Some(value)) if value.len() == VALUE_BYTES => Ok(()),
        Ok(_) => Err(anyhow!("a loaded key is missing from RocksDB")),
        Err(error) => Err(anyhow!("RocksDB read failed: {error}")),
    }
}

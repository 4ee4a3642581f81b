//! Measures RocksDB without a server, by calling the engine directly on the server's CPU.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base::{Prng, keys};
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{Engine, Tier, WriteMode};
use executor::Class;
use mvcc::Cf;
use shard::ShardConfig;

use crate::case::Settings;
use crate::client::http2::BATCH;
use crate::load::latency::{Latency, LatencySummary};
use crate::server::cpus::Cpus;
use crate::server::proc_stats;
use crate::workload::data::{RAW, VALUE_BYTES, key, scan_range};

const CACHE_BYTES: usize = 256 << 20;
/// Number of calls between checks of the deadline.
const ROUND: u64 = 64;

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

/// Names of the calls that the cost model uses.
pub(crate) const GET: &str = "get, memtable";
pub(crate) const MULTI_GET: &str = "multi_get, memtable";
pub(crate) const PUT: &str = "put";
pub(crate) const PUT_BATCH: &str = "put, batched";
/// `SEEK` creates an iterator and seeks to a key. `SCAN` also advances it.
pub(crate) const SEEK: &str = "seek";
pub(crate) const SCAN: &str = "scan";
pub(crate) const SCAN_ROWS: usize = 100;

/// Measures get, seek, scan and put, each for one window.
pub(crate) async fn measure(dir: PathBuf, cpus: Cpus, settings: Settings) -> Result<Vec<RocksCase>> {
    let Settings { keys, window, seed, .. } = settings;
    // The calls block their thread, so they run on the blocking pool.
    executor::blocking(Class::Background, move || {
        cpus.pin_to_server();
        let cache = BlockCache::new(CACHE_BYTES);
        let engine = RocksEngine::open(&dir, &cache, &RocksOptions::default()).map(Engine::Rocks)?;
        let mut bench = Bench { engine, keys, window, prng: Prng::new(seed), flush_bytes: u64::MAX };
        let cases = bench.run();
        bench.engine.close()?;
        cases
    })
    .await
}

struct Bench {
    engine: Engine,
    keys: u64,
    window: Duration,
    prng: Prng,
    /// Memtable size that triggers a flush.
    flush_bytes: u64,
}

impl Bench {
    fn run(&mut self) -> Result<Vec<RocksCase>> {
        for number in 0..self.keys {
            self.put(std::iter::once(number))?;
        }
        let mut cases = vec![
            self.time(GET, 1, Bench::get)?,
            self.time(MULTI_GET, BATCH, Bench::multi_get)?,
            self.time(SEEK, 1, Bench::scan)?,
            self.time(SCAN, SCAN_ROWS, Bench::scan)?,
        ];
        self.flush()?;
        for number in 0..self.keys {
            check(self.engine.get(Cf::Default, &engine_key(number), Tier::Disk))?;
        }
        cases.push(self.time("get, block cache", 1, Bench::get)?);
        cases.push(self.time("multi_get, block cache", BATCH, Bench::multi_get)?);
        cases.push(self.time(PUT, 1, Bench::put_random)?);
        cases.push(self.time(PUT_BATCH, BATCH, Bench::put_random)?);
        Ok(cases)
    }

    /// Flushes, and sets the next flush threshold as a shard would.
    fn flush(&mut self) -> Result<()> {
        self.engine.flush()?;
        let shard = ShardConfig::default();
        self.flush_bytes = shard.early_flush_bytes(self.engine.disk_bytes()).min(shard.flush_at_bytes);
        Ok(())
    }

    /// Runs `call` repeatedly for the window, with `keys` keys per call.
    fn time(&mut self, name: &str, keys: usize, call: impl Fn(&mut Bench, usize) -> Result<()>) -> Result<RocksCase> {
        let mut latency = Latency::new();
        let (started, cpu) = (executor::now(), cpu_nanos());
        let mut last = started;
        while last.since(started) < self.window {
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

    fn get(&mut self, _keys: usize) -> Result<()> {
        let number = self.prng.below(self.keys);
        check(self.engine.get(Cf::Default, &engine_key(number), Tier::Cache))
    }

    fn multi_get(&mut self, keys: usize) -> Result<()> {
        let count = self.keys;
        let keys: Vec<_> = (0..keys).map(|_| engine_key(self.prng.below(count))).collect();
        // All data is in memory, but only `Tier::Disk` issues a single RocksDB MultiGet.
        self.engine.multi_get(Cf::Default, &keys, Tier::Disk).into_iter().try_for_each(check)
    }

    /// Scans `rows` rows from a random key, with a new iterator on a new snapshot.
    fn scan(&mut self, rows: usize) -> Result<()> {
        let first = scan_range(&mut self.prng, self.keys, rows as u64).start;
        let mut iter = self.engine.snapshot().iter(Cf::Default, b"", b"", Tier::Cache, true);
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

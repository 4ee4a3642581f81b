//! Runs random scripts on RocksDB and on the simulated engine, and compares every result with a naive model. After a
//! kill, the durable state must be a prefix of the write order that includes the last flush, plus all ingests.
//!
//! RocksDB runs in a child process (this binary), which the parent kills with SIGKILL at the end of each generation.
//! One child runs the scripts of all seeds, so a generation costs one process.

mod model;
mod script;

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use base::Prng;
use engine::Engine;
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use model::Model;
use script::{Coverage, Script};

/// A generation is one run of an engine, from its opening to the kill. The next one reopens the same data.
const GENERATIONS: u64 = 4;
const STEPS: u64 = 80;
const ROCKS_SEEDS: std::ops::Range<u64> = 0..64;
const SIM_SEEDS: std::ops::Range<u64> = 0..400;
/// The child's arguments: start seed, end seed, generation and directory.
const CHILD: &str = "BASALT_ENGINE_CHILD";

fn generation_seed(seed: u64, generation: u64) -> u64 {
    Prng::new(seed ^ (generation << 32)).next_u64()
}

/// Runs one generation of a script. One in four ends with a clean close.
fn run_generation(engine: &Engine, model: &mut Model, dir: &Path, coverage: &mut Coverage, seed: u64, generation: u64) {
    let mut script = Script::new(engine, model, dir, coverage, generation_seed(seed, generation));
    script.check_restart();
    script.run(STEPS);
    if generation_seed(seed, generation).is_multiple_of(4) {
        engine.close().expect("a healthy engine");
        model.flush();
        assert!(engine.flush().is_err(), "a closed engine must reject flushes");
    }
}

#[test]
fn sim_engine_matches_the_model() {
    let mut coverage = Coverage::default();
    for seed in SIM_SEEDS {
        let reporter = SeedReporter(seed);
        let disk = SimEngineDisk::new();
        let mut model = Model::default();
        for generation in 0..GENERATIONS {
            let mut prng = Prng::new(generation_seed(seed, generation));
            let faults = SimEngineFaults::arbitrary(&mut prng);
            let engine = SimEngine::open(&disk, prng.next_u64(), faults).expect("the disk is free");
            run_generation(&engine.clone().into(), &mut model, Path::new("/sim"), &mut coverage, seed, generation);
            engine.kill();
            assert!(Engine::Sim(engine).get(mvcc::Cf::Default, b"z", engine::Tier::Disk).is_err());
        }
        std::mem::forget(reporter);
    }
    check_coverage(coverage);
}

#[test]
fn rocksdb_matches_the_model() {
    let dir = fast_dir();
    for generation in 0..GENERATIONS {
        run_child_and_kill(dir.path(), generation);
    }
}

/// Prefers tmpfs, where syncs are free. Killing a process loses no written data, so no real disk is needed.
fn fast_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory")
}

/// Runs one generation of all scripts in a child process, then kills it.
fn run_child_and_kill(dir: &Path, generation: u64) {
    let program = std::env::current_exe().expect("the path of the test binary");
    let args = format!("{} {} {generation} {}", ROCKS_SEEDS.start, ROCKS_SEEDS.end, dir.display());
    let mut child = Command::new(program)
        .args(["differential::child", "--exact", "--nocapture"])
        .env(CHILD, args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the child starts");
    let output = BufReader::new(child.stdout.take().expect("piped"));
    let mut lines = output.lines().map_while(Result::ok);
    let ready = lines.any(|line| line.contains("ready to be killed"));
    child.kill().expect("the child can be killed");
    child.wait().expect("the child exits");
    assert!(ready, "generation {generation} failed in the child; see its output above");
}

/// The child process's entry point, not a test: runs one generation of all scripts, then waits to be killed.
#[test]
fn child() {
    let Ok(args) = std::env::var(CHILD) else {
        return;
    };
    let args: Vec<&str> = args.splitn(4, ' ').collect();
    let number = |at: usize| args[at].parse::<u64>().expect("written by the parent");
    let (seeds, generation, dir) = (number(0)..number(1), number(2), Path::new(args[3]));
    let cache = BlockCache::new(256 << 10);
    // Small enough that RocksDB sometimes flushes by itself.
    let options = RocksOptions { memtable_bytes_max: 64 << 10, ..RocksOptions::default() };
    let mut coverage = Coverage::default();
    let mut engines = Vec::new();
    for seed in seeds {
        let reporter = SeedReporter(seed);
        let dir = dir.join(seed.to_string());
        std::fs::create_dir_all(&dir).expect("a directory");
        let saved = dir.join("model.json");
        let mut model = match std::fs::read_to_string(&saved) {
            Ok(text) => Model::from_json(&text),
            Err(_) => Model::default(),
        };
        let engine =
            RocksEngine::open(&dir.join("db"), &cache, &options).map(Engine::Rocks).expect("the database opens");
        run_generation(&engine, &mut model, &dir, &mut coverage, seed, generation);
        std::fs::write(&saved, model.to_json()).expect("a file");
        // Keep the engine open until the kill, so that closing it cannot flush.
        engines.push(engine);
        std::mem::forget(reporter);
    }
    // RocksDB may never reject a write in so short a run, so that count is not required.
    check_coverage(Coverage { incomplete: 1, ..coverage });
    println!("\nready to be killed");
    let _ = std::io::stdin().read(&mut [0]);
    drop(engines);
}

/// Asserts that the scripts exercised every interesting path.
fn check_coverage(coverage: Coverage) {
    println!("{coverage:?}");
    let Coverage { incomplete, not_cached, flushes, ingests, erases } = coverage;
    for count in [incomplete, not_cached, flushes, ingests, erases] {
        assert!(count > 0, "{coverage:?}");
    }
}

/// Prints the seed when a script panics.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        eprintln!("the failing seed is {}", self.0);
    }
}

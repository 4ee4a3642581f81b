//! Tests of the simulated engine's data loss, injected faults and determinism.

use std::assert_matches;
use std::path::PathBuf;

use base::Prng;
use bytes::Bytes;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use engine::{Engine, EngineError, ReadError, Tier, WriteError, WriteMode};
use mvcc::Cf;

fn put(engine: &Engine, key: &[u8], value: &[u8]) -> Result<(), String> {
    let mut batch = engine.batch();
    batch.put(Cf::Default, key, value);
    engine.write(batch, WriteMode::Blocking).map_err(|error| error.to_string())
}

fn get(engine: &Engine, key: &[u8]) -> Option<Bytes> {
    engine.get(Cf::Default, key, Tier::Disk).expect("readable")
}

fn sim_engine(engine: &Engine) -> &SimEngine {
    let Engine::Sim(sim_engine) = engine else { panic!("not a simulated engine") };
    sim_engine
}

fn open_without_faults(disk: &SimEngineDisk) -> Engine {
    SimEngine::open(disk, 1, SimEngineFaults::default()).map(Engine::Sim).expect("the disk is free")
}

#[test]
fn ingest_is_durable_before_unflushed_writes() {
    let disk = SimEngineDisk::new();
    let engine = open_without_faults(&disk);
    put(&engine, b"za", b"1").expect("written");
    let path = PathBuf::from("/table");
    let entry = (Bytes::from_static(b"zm"), Bytes::from_static(b"2"));
    engine.build_sst(Cf::Default, &path, [entry]).expect("built");
    engine.ingest(Cf::Default, &[path]).expect("ingested");
    drop(engine);
    let engine = open_without_faults(&disk);
    assert_eq!(get(&engine, b"za"), None);
    assert_eq!(get(&engine, b"zm").as_deref(), Some(b"2".as_slice()));
}

#[test]
fn killed_engine_returns_errors() {
    let disk = SimEngineDisk::new();
    let engine = open_without_faults(&disk);
    put(&engine, b"za", b"1").expect("written");
    let snapshot = engine.snapshot();
    let mut iter = snapshot.iter(Cf::Default, b"", b"", Tier::Disk, true);
    assert!(SimEngine::open(&disk, 1, SimEngineFaults::default()).is_err());
    sim_engine(&engine).kill();
    assert_matches!(iter.first(), Err(ReadError::Failed(_)));
    assert_matches!(snapshot.get(Cf::Default, b"za", Tier::Cache), Err(ReadError::Failed(_)));
    assert!(put(&engine, b"zb", b"2").is_err());
    assert_eq!(engine.flush(), Err(EngineError::Closed));
    // The killed engine's handles neither hold the disk nor release it again when they are dropped.
    let next = open_without_faults(&disk);
    drop((engine, snapshot, iter));
    assert!(SimEngine::open(&disk, 1, SimEngineFaults::default()).is_err());
    drop(next);
}

#[test]
fn failed_flush_may_be_durable_and_may_stop_writes() {
    let faults = SimEngineFaults { flush_fails_one_in: 1, ..SimEngineFaults::default() };
    let (mut durable, mut stopped) = (0, 0);
    for seed in 0..64 {
        let disk = SimEngineDisk::new();
        let engine = SimEngine::open(&disk, seed, faults).map(Engine::Sim).expect("the disk is free");
        put(&engine, b"za", b"1").expect("written");
        assert!(engine.flush().is_err());
        assert_eq!(engine.flushed_sequence(), 0);
        assert_eq!(engine.stats().background_errors, 1);
        stopped += u32::from(put(&engine, b"zb", b"2").is_err());
        sim_engine(&engine).kill();
        let after = open_without_faults(&disk);
        durable += u32::from(get(&after, b"za").is_some());
        assert_eq!(get(&after, b"zb"), None);
    }
    assert!((10..54).contains(&durable), "{durable}");
    assert!((10..54).contains(&stopped), "{stopped}");
}

#[test]
fn background_error_stops_writes_but_not_reads() {
    let faults = SimEngineFaults { background_error_one_in: 20, ..SimEngineFaults::default() };
    let engine = SimEngine::open(&SimEngineDisk::new(), 3, faults).map(Engine::Sim).expect("the disk is free");
    let written = (0..1000u32)
        .take_while(|number| put(&engine, &[b"z", &number.to_be_bytes()[..]].concat(), b"").is_ok())
        .count();
    assert!((1..1000).contains(&written));
    for _ in 0..3 {
        assert!(put(&engine, b"z", b"").is_err());
        assert!(engine.flush().is_err());
    }
    assert!(get(&engine, b"z\0\0\0\0").is_some());
}

#[test]
fn old_values_resurface_after_delete_files_but_not_after_erase() {
    let faults = SimEngineFaults { resurface_one_in: 2, ..SimEngineFaults::default() };
    let mut resurfaced = 0;
    for seed in 0..32 {
        let disk = SimEngineDisk::new();
        let engine = SimEngine::open(&disk, seed, faults).map(Engine::Sim).expect("the disk is free");
        put(&engine, b"za", b"old").expect("written");
        engine.flush().expect("flushed");
        let mut batch = engine.batch();
        batch.delete_range(Cf::Default, b"z", b"{");
        engine.write(batch, WriteMode::Blocking).expect("written");
        engine.flush().expect("flushed");
        assert_eq!(get(&engine, b"za"), None);
        engine.delete_files_in_range(Cf::Default, b"z", b"{").expect("done");
        resurfaced += u32::from(get(&engine, b"za").is_some());
        engine.erase(&Cf::DATA, b"z", b"{").expect("erased");
        assert_eq!(get(&engine, b"za"), None);
        sim_engine(&engine).kill();
        assert!(disk.entries(Cf::Default).is_empty());
    }
    assert!((5..27).contains(&resurfaced), "{resurfaced}");
}

#[test]
fn same_seed_gives_same_faults() {
    let run = |seed: u64| {
        let mut prng = Prng::new(7);
        let disk = SimEngineDisk::new();
        let mut outcomes = Vec::new();
        for generation in 0..3 {
            let engine = SimEngine::open(&disk, seed + generation, SimEngineFaults::HEALTHY)
                .map(Engine::Sim)
                .expect("the disk is free");
            for _ in 0..300 {
                let key = [b'z', prng.below(50) as u8];
                let mut batch = engine.batch();
                batch.put(Cf::Default, &key, &prng.next_u64().to_be_bytes());
                let result = engine.write(batch, WriteMode::Core);
                outcomes.push(matches!(result, Err(WriteError::Incomplete(_))));
                outcomes.push(engine.get(Cf::Default, &key, Tier::Cache).is_err());
            }
            sim_engine(&engine).kill();
        }
        (outcomes, disk.entries(Cf::Default))
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn forked_disk_is_independent() {
    let disk = SimEngineDisk::new();
    let engine = open_without_faults(&disk);
    put(&engine, b"za", b"1").expect("written");
    engine.flush().expect("flushed");
    let fork = disk.fork();
    put(&engine, b"za", b"2").expect("written");
    engine.flush().expect("flushed");
    assert_eq!(get(&open_without_faults(&fork), b"za").as_deref(), Some(b"1".as_slice()));
}

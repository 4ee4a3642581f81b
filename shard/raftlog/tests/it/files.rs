//! The log on the executor's files: simulated ones with power loss at random times, and real ones.

use std::assert_matches;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, Prng, RegionId, ShardId};
use bytes::Bytes;
use executor::sim::{Sim, SimConfig};
use executor::{IoChoice, LogSync};
use raftlog::{EngineState, HardState, LogConfig, LogEntry, LogFiles, RaftLog, Record, Recovered};

const SHARD: ShardId = ShardId(0);

fn config(sync: Option<LogSync>) -> LogConfig {
    LogConfig {
        segment_bytes: 128 << 10,
        block_bytes: 8 << 10,
        replay_cap_bytes: 512 << 10,
        sync,
        ..LogConfig::default()
    }
}

fn put(log: &RaftLog, region: u64, first_index: u64, data: &[Bytes]) {
    let entries = data.iter().map(|data| LogEntry { term: 1, data: data.clone() }).collect();
    let (region, peer) = (RegionId(region), PeerId(region));
    let state = HardState { term: 1, vote: region.0, commit: 0 };
    log.append(Record::Entries { region, peer, first_index, entries }).expect("appended");
    log.append(Record::HardState { region, peer, state }).expect("appended");
}

/// The acknowledged and the appended entries by region and index, and the engine's flushed state.
#[derive(Default)]
struct Expected {
    acknowledged: BTreeMap<u64, BTreeMap<u64, Bytes>>,
    appended: BTreeMap<u64, BTreeMap<u64, Bytes>>,
    engine: EngineState,
    segments_freed: u64,
}

impl Expected {
    /// Checks that all acknowledged entries were recovered, and that all recovered entries were appended.
    fn check(&mut self, recovered: &Recovered) {
        assert_eq!(recovered.corruption, None);
        for (region, acknowledged) in &self.acknowledged {
            let peer = &recovered.peers[&RegionId(*region)];
            assert_eq!(peer.hard_state.expect("written").vote, *region);
            let appended = &self.appended[region];
            let found: BTreeMap<u64, Bytes> =
                (peer.first_index..).zip(&peer.entries).map(|(index, entry)| (index, entry.data.clone())).collect();
            for (index, data) in acknowledged.range(peer.first_index..) {
                assert_eq!(found.get(index), Some(data), "{region} {index}");
            }
            for (index, data) in &found {
                assert_eq!(appended.get(index), Some(data), "{region} {index}");
            }
        }
        self.acknowledged = BTreeMap::new();
        for (region, peer) in &recovered.peers {
            let kept = self.appended.entry(region.0).or_default();
            kept.split_off(&(peer.first_index + peer.entries.len() as u64));
            self.acknowledged.insert(region.0, kept.clone());
        }
        self.appended = self.acknowledged.clone();
    }
}

async fn work(dir: PathBuf, expected: Rc<RefCell<Expected>>, sync: Option<LogSync>, mut prng: Prng, rounds: u64) {
    let engine = expected.borrow().engine.clone();
    let (log, recovered) = RaftLog::open(&dir, SHARD, config(sync), &engine).await.expect("opens");
    expected.borrow_mut().check(&recovered);
    let applied = engine.peers.iter().map(|(&region, &(peer, index))| (region, peer, index));
    log.flushed(applied, 0);
    for _ in 0..rounds {
        for _ in 0..prng.range(1, 4) {
            let region = prng.range(1, 6);
            let data: Vec<Bytes> = (0..prng.range(1, 4))
                .map(|_| {
                    let mut data = vec![0; prng.below(9000) as usize];
                    prng.fill(&mut data);
                    Bytes::from(data)
                })
                .collect();
            let expected = &mut *expected.borrow_mut();
            let appended = expected.appended.entry(region).or_default();
            let first = appended.last_key_value().map_or(1, |(index, _)| index + 1);
            appended.extend((first..).zip(data.iter().cloned()));
            put(&log, region, first, &data);
        }
        log.commit().await.expect("durable");
        {
            let expected = &mut *expected.borrow_mut();
            expected.acknowledged = expected.appended.clone();
        }
        if prng.one_in(8) {
            let expected = &mut *expected.borrow_mut();
            for (region, entries) in &expected.acknowledged {
                let last = entries.last_key_value().map_or(0, |(&index, _)| index);
                expected.engine.peers.insert(RegionId(*region), (PeerId(*region), last));
            }
            let applied = expected.engine.peers.iter().map(|(&region, &(peer, index))| (region, peer, index));
            log.flushed(applied, 0);
        }
        if log.needs_purge() {
            let stats = log.purge().await.expect("purged");
            expected.borrow_mut().segments_freed += stats.segments_freed;
        }
        if prng.one_in(10)
            && let Some(due) = log.next_seal()
        {
            executor::sleep_until(due).await;
            log.seal().await.expect("sealed");
            assert_eq!(log.next_seal(), None);
        }
    }
}

#[test]
fn power_lost_at_random_times_in_the_simulator_loses_nothing_acknowledged() {
    let mut freed = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let sim = Sim::new(seed, SimConfig::default());
        let node = sim.add_node("a", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let expected = Rc::new(RefCell::new(Expected::default()));
        let mut prng = Prng::new(seed);
        let sync = [Some(LogSync::Fdatasync), Some(LogSync::Dsync), None][seed as usize % 3];
        for _ in 0..12 {
            sim.spawn_on(node, work("/data/raft".into(), expected.clone(), sync, prng.fork(), u64::MAX));
            sim.run_for(Duration::from_micros(prng.range(1, 120_000)));
            if prng.one_in(3) {
                sim.kill_process(node);
            } else {
                sim.kill(node);
            }
        }
        freed += expected.borrow().segments_freed;
        let last = work("/data/raft".into(), expected.clone(), sync, prng, 3);
        sim.block_on(node, last, Duration::from_secs(60)).expect("finishes");
    }
    assert!(freed > 100, "only {freed} segments were freed");
}

/// Creates a directory on a file system with `O_DIRECT`, which the system's temporary directory may lack.
fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory")
}

#[test]
fn real_files_round_trip_with_every_backend_and_sync_method() {
    for io in [IoChoice::Auto, IoChoice::Epoll] {
        let temp = temp_dir();
        let dir = temp.path().to_owned();
        executor::run_one(io, move || async move {
            for (number, sync) in [Some(LogSync::Fdatasync), Some(LogSync::Dsync), None].into_iter().enumerate() {
                let dir = dir.join(number.to_string());
                let expected = Rc::new(RefCell::new(Expected::default()));
                for round in 0..3 {
                    work(dir.clone(), expected.clone(), sync, Prng::new(round), 10).await;
                }
                let probe = LogFiles::probe(&dir).await.expect("probed");
                assert!(probe.fdatasync > Duration::ZERO && probe.dsync > Duration::ZERO);
                assert!(!dir.join("probe.tmp").exists());
            }
        });
    }
}

#[test]
fn simulated_full_disk_is_distinguished_from_a_failing_disk() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("a", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let run = {
        let disk = sim.disk(node);
        async move {
            let sync = Some(LogSync::Fdatasync);
            let dir = Path::new("/data/raft");
            let (log, _) = RaftLog::open(dir, SHARD, config(sync), &EngineState::default()).await.expect("opens");
            log.purge().await.expect("spares");
            disk.set_full(true);
            let mut next = 1;
            let error = loop {
                put(&log, 1, next, &[Bytes::from(vec![1; 8000])]);
                next += 1;
                if let Err(error) = log.commit().await {
                    break error;
                }
            };
            assert_matches!(error, raftlog::LogError::DiskFull(_), "{error}");
            disk.set_full(false);
            log.commit().await.expect("the disk has space again");
            disk.fail_syncs(true);
            put(&log, 1, next, &[Bytes::from(vec![1; 8000])]);
            let error = log.commit().await.expect_err("the sync fails");
            assert_matches!(error, raftlog::LogError::Failed(_), "{error}");
            disk.fail_syncs(false);
            log.commit().await.expect_err("the failure is permanent");
        }
    };
    sim.block_on(node, run, Duration::from_secs(60)).expect("finishes");
}

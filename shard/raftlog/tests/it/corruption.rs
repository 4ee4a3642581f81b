//! Lost durable blocks must be reported, never silently truncated, and must not reset a hard state.

use base::{PeerId, RegionId};
use raftlog::{EngineState, HardState, LifecycleKind, LogEffect, LogError, Position, Record, RecoveredPeer};

use crate::support::block_on;
use crate::support::disk::{FaultyDisk, Survival};
use crate::support::driver::{CommitNow, Driver, entry, lifecycle, open};

/// A block on disk, parsed independently of the crate according to docs/reference/formats.md.
#[derive(Clone, Debug)]
struct OnDisk {
    name: String,
    at: usize,
    segment: u64,
    sequence: u64,
    oldest: u64,
}

fn blocks(disk: &FaultyDisk) -> Vec<OnDisk> {
    let mut blocks = Vec::new();
    for name in disk.names() {
        let bytes = disk.content(&name);
        for at in (0..bytes.len()).step_by(4096) {
            let u64_at = |offset: usize| {
                let bytes = bytes[at + offset..at + offset + 8].try_into();
                u64::from_le_bytes(bytes.expect("8 bytes"))
            };
            if &bytes[at..at + 4] == b"BRLG" {
                blocks.push(OnDisk {
                    name: name.clone(),
                    at,
                    segment: u64_at(24),
                    sequence: u64_at(48),
                    oldest: u64_at(64),
                });
            }
        }
    }
    let oldest = blocks.iter().map(|block| block.oldest).max().unwrap_or(0);
    blocks.retain(|block| block.segment >= oldest);
    blocks.sort_by_key(|block| block.sequence);
    blocks
}

/// Builds a sealed log of three regions with a few terms each, over several segments.
fn sealed(flush: bool) -> Driver {
    let mut driver = Driver::new(7);
    for region in 1..=3 {
        driver.last_event += 1;
        let start = LogEffect::Start {
            region: RegionId(region),
            peer: PeerId(region * 10),
            hard_state: HardState { term: 5, vote: 0, commit: 5 },
            truncated: Position { index: 5, term: 5 },
            entries: Vec::new(),
        };
        let created = lifecycle(driver.last_event, LifecycleKind::Created, vec![start]);
        driver.append(Record::Lifecycle(created));
        assert!(driver.commit(false));
    }
    for round in 0..24u64 {
        let region = 1 + round % 3;
        let (region, peer) = (RegionId(region), PeerId(region * 10));
        let last = driver.newest().peers[&region].last().index;
        driver.append(Record::HardState {
            region,
            peer,
            state: HardState { term: 6 + round, vote: peer.0, commit: last },
        });
        driver.append(Record::Entries {
            region,
            peer,
            first_index: last + 1,
            entries: vec![entry(6 + round, vec![round as u8; 6000])],
        });
        assert!(driver.commit(false));
    }
    if flush {
        driver.flush();
        assert!(driver.purge());
        // The purge's last block marks segments obsolete, so its loss matters. Add a record and the seal after it.
        let (region, peer) = (RegionId(1), PeerId(10));
        let state = driver.newest().peers[&region].hard_state.expect("written");
        driver.append(Record::HardState { region, peer, state });
        assert!(driver.commit(false));
    }
    driver.idle();
    block_on(driver.log.seal()).expect("sealed");
    driver
}

#[test]
fn any_lost_acknowledged_block_is_reported_and_terms_survive() {
    for flush in [false, true] {
        let sealed = sealed(flush);
        let all = blocks(&sealed.disk);
        let (seal, acknowledged) = all.split_last().expect("blocks");
        assert!(acknowledged.len() > 8);
        for block in acknowledged {
            let disk = sealed.disk.after_power_loss(Survival::None, 0);
            disk.corrupt(&block.name, block.at + 60, &[0xA5; 8]);
            let before = disk.written();
            let (log, recovered) = open(&disk, &sealed.engine).expect("opens");
            let corruption = recovered.corruption.expect("the loss is noticed");
            assert!(corruption.evidence.iter().any(|line| line.contains("block") || line.contains("segment")));
            assert_eq!(disk.written(), before, "the evidence must not be overwritten");
            assert_eq!(log.append(hard_state(1)), Err(LogError::Corrupt));
            for (region, expected) in &sealed.acknowledged.peers {
                // The lost block held at most the region's newest hard state. The one before it is 3 terms older.
                let found = &recovered.peers[region];
                let term = found.hard_state.map_or(0, |state| state.term);
                let newest = expected.hard_state.expect("written").term;
                assert!(found.is_corrupt);
                assert!(term + 3 >= newest || (term == 0 && newest <= 8), "{region:?}: {term} of {newest}");
            }
        }
        let disk = sealed.disk.after_power_loss(Survival::None, 0);
        disk.corrupt(&seal.name, seal.at + 20, &[0xA5; 8]);
        let (_, recovered) = open(&disk, &sealed.engine).expect("opens");
        assert_eq!(recovered.corruption, None, "the seal holds no records");
        assert_eq!(sealed.acknowledged.difference(&recovered, &sealed.engine), None);
    }
}

fn hard_state(term: u64) -> Record {
    Record::HardState { region: RegionId(1), peer: PeerId(10), state: HardState { term, vote: 0, commit: 0 } }
}

#[test]
fn a_missing_segment_file_is_reported() {
    let sealed = sealed(false);
    let mut names: Vec<String> = blocks(&sealed.disk).into_iter().map(|block| block.name).collect();
    names.dedup();
    assert!(names.len() > 2);
    names.pop();
    for name in names {
        let disk = sealed.disk.after_power_loss(Survival::None, 0);
        disk.delete(&name);
        let (_, recovered) = open(&disk, &sealed.engine).expect("opens");
        assert!(recovered.corruption.is_some(), "{name}");
    }
}

#[test]
fn without_a_seal_only_the_engine_reveals_a_lost_last_block() {
    let mut driver = sealed(false);
    let (region, peer) = (RegionId(1), PeerId(10));
    let last = driver.acknowledged.peers[&region].last();
    driver.append(Record::Entries {
        region,
        peer,
        first_index: last.index + 1,
        entries: vec![entry(last.term, vec![1; 10])],
    });
    assert!(driver.commit(false));
    let newest = blocks(&driver.disk).pop().expect("blocks");
    let lose = || {
        let disk = driver.disk.after_power_loss(Survival::None, 0);
        disk.corrupt(&newest.name, newest.at + 60, &[0xA5; 8]);
        disk
    };
    // Nothing proves that the block was durable, so its loss looks like a torn tail.
    let (_, recovered) = open(&lose(), &driver.engine).expect("opens");
    assert_eq!(recovered.corruption, None);
    let mut engine = EngineState::default();
    engine.peers.insert(region, (peer, last.index + 1));
    // An engine may be ahead of the log only by what was not durable yet.
    let durable = driver.log.durable_sequence();
    for (block, is_corrupt) in [(durable - 1, false), (durable, true)] {
        let (_, recovered) = open(&lose(), &EngineState { ahead_of: Some(block), ..engine.clone() }).expect("opens");
        assert_eq!(recovered.corruption.is_some(), is_corrupt);
    }
    let (_, recovered) = open(&lose(), &engine).expect("opens");
    assert!(recovered.corruption.is_some() && recovered.peers[&region].is_corrupt);
    // The engine has a peer that is missing from the log.
    engine.peers.insert(region, (peer, last.index));
    engine.peers.insert(RegionId(77), (PeerId(770), 8));
    let (_, recovered) = open(&lose(), &engine).expect("opens");
    let corruption = recovered.corruption.expect("reported");
    assert_eq!(corruption.peers.len(), 4);
    let lost = &recovered.peers[&RegionId(77)];
    assert_eq!((lost.peer, lost.hard_state, lost.is_corrupt), (PeerId(770), None, true));
}

#[test]
fn the_engine_reveals_an_unsealed_removal_that_is_lost() {
    let mut driver = sealed(false);
    let (region, peer) = (RegionId(1), PeerId(10));
    driver.last_event += 1;
    let removal = lifecycle(driver.last_event, LifecycleKind::Destroyed, vec![LogEffect::End { region, peer }]);
    driver.append(Record::Lifecycle(removal));
    assert!(driver.commit(false));
    let newest = blocks(&driver.disk).pop().expect("blocks");
    let others = [2, 3].map(|region| (RegionId(region), (PeerId(region * 10), 5)));
    for (last_event, is_corrupt) in [(driver.last_event - 1, false), (driver.last_event, true)] {
        let disk = driver.disk.after_power_loss(Survival::None, 0);
        disk.corrupt(&newest.name, newest.at + 60, &[0xA5; 8]);
        let engine = EngineState { peers: others.into(), last_event, ahead_of: None };
        let (_, recovered) = open(&disk, &engine).expect("opens");
        assert_eq!(recovered.corruption.is_some(), is_corrupt, "the engine is at event {last_event}");
        assert_eq!(recovered.peers[&region].is_corrupt, is_corrupt);
    }
}

#[test]
fn accepting_corruption_marks_peers_and_makes_the_log_writable() {
    let sealed = sealed(true);
    let all = blocks(&sealed.disk);
    let mut interrupted = 0;
    for (i, block) in all[..all.len() - 1].iter().enumerate() {
        let mut disk = sealed.disk.after_power_loss(Survival::None, 0);
        disk.corrupt(&block.name, block.at + 60, &[0xA5; 8]);
        // If power is lost while the corruption is being accepted, the next open finds it again.
        disk.crash_after(1 + i as u64 % 7);
        let (log, recovered) = open(&disk, &sealed.engine).expect("opens");
        let corruption = recovered.corruption.expect("reported");
        if block_on(log.accept_corruption(&corruption)).is_err() {
            interrupted += 1;
        }
        drop(log);
        disk = disk.after_power_loss(Survival::Random, i as u64);
        let (log, recovered) = open(&disk, &sealed.engine).expect("opens");
        if let Some(corruption) = &recovered.corruption {
            block_on(log.accept_corruption(corruption)).expect("accepted");
            log.commit_now().expect("works");
        }
        drop(log);
        let disk = disk.after_power_loss(Survival::None, 0);
        let (log, recovered) = open(&disk, &sealed.engine).expect("opens");
        assert_eq!(recovered.corruption, None);
        assert!(recovered.peers.values().all(|peer| peer.is_corrupt));
        assert_eq!(recovered.peers.len(), 3);
        repair_peers(&log, &recovered.peers[&RegionId(1)]);
        let disk = disk.after_power_loss(Survival::None, 0);
        let (_, recovered) = open(&disk, &sealed.engine).expect("opens");
        assert_eq!(recovered.corruption, None);
        let terms: Vec<_> = recovered.peers.values().map(|peer| (peer.peer, peer.is_corrupt)).collect();
        assert_eq!(terms, [(PeerId(11), false), (PeerId(20), false), (PeerId(30), true)]);
    }
    assert!(interrupted > 3);
}

/// Replaces the corrupt peer of region 1, and clears the mark of region 2 as an administrator would.
fn repair_peers(log: &raftlog::RaftLog<FaultyDisk>, old: &RecoveredPeer) {
    let region = RegionId(1);
    let end = LogEffect::End { region, peer: old.peer };
    let start = LogEffect::Start {
        region,
        peer: PeerId(11),
        hard_state: HardState { term: 90, vote: 0, commit: 50 },
        truncated: Position { index: 50, term: 90 },
        entries: vec![entry(90, vec![1; 100])],
    };
    let replaced = lifecycle(1000, LifecycleKind::Applying, vec![end, start]);
    log.append(Record::Lifecycle(replaced)).expect("appended");
    log.append(Record::CorruptionMark { region: RegionId(2), peer: PeerId(20), is_corrupt: false }).expect("appended");
    log.commit_now().expect("durable");
}

#[test]
fn misdirected_write_is_reported() {
    let sealed = sealed(false);
    let all = blocks(&sealed.disk);
    for (i, block) in all.iter().enumerate().take(all.len() - 1) {
        // The next block is written over this one.
        let disk = sealed.disk.after_power_loss(Survival::None, 0);
        let from = &all[i + 1];
        let bytes = disk.content(&from.name)[from.at..from.at + 4096].to_vec();
        disk.corrupt(&block.name, block.at, &bytes);
        let (_, recovered) = open(&disk, &sealed.engine).expect("opens");
        assert!(recovered.corruption.is_some(), "block {}", block.sequence);
    }
}

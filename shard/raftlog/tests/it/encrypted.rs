//! Encrypted logs: crashes while the method changes, the removal of plain text, keystreams, and missing keys.

use std::assert_matches;
use std::collections::BTreeSet;

use base::{PeerId, RegionId};
use encryption::{Encryption, Method};
use raftlog::{HardState, LifecycleKind, LogConfig, LogEffect, OpenError, Position, RaftLog, Record};

use crate::model::step;
use crate::support::block_on;
use crate::support::disk::{FaultyDisk, Survival};
use crate::support::driver::{Driver, SHARD, entry, lifecycle, small_config};

const REGION: RegionId = RegionId(1);
const PEER: PeerId = PeerId(9);
const MARKER: u8 = 0xA7;
const SURVIVALS: [Option<Survival>; 5] =
    [Some(Survival::None), Some(Survival::All), Some(Survival::Random), Some(Survival::RandomUnits), None];

fn switch_to(driver: &mut Driver, method: Method) {
    driver.config.encryption = driver.config.encryption.with_temporary_key(method);
}

fn with_peer(method: Method) -> Driver {
    let encryption = Encryption::default().with_temporary_key(method);
    let mut driver = Driver::with_config(0, LogConfig { encryption, ..small_config() });
    let (hard_state, truncated) = (HardState { term: 5, vote: 0, commit: 5 }, Position { index: 5, term: 5 });
    let start = LogEffect::Start { region: REGION, peer: PEER, hard_state, truncated, entries: Vec::new() };
    driver.last_event = 1;
    driver.append(Record::Lifecycle(lifecycle(1, LifecycleKind::Created, vec![start])));
    driver
}

/// Commits entries full of the marker, of which all but the last are flushed.
fn write_markers(driver: &mut Driver, count: u64) {
    for _ in 0..count {
        let first_index = driver.newest().peers[&REGION].last().index + 1;
        let entries = vec![entry(5, vec![MARKER; 3000])];
        driver.append(Record::Entries { region: REGION, peer: PEER, first_index, entries });
        assert!(driver.commit(false));
        driver.engine.peers.insert(REGION, (PEER, first_index - 1));
        driver.engine.last_event = 1;
        driver.report_flush();
        assert!(driver.purge());
    }
}

fn contents(disk: &FaultyDisk) -> Vec<Vec<u8>> {
    disk.names().iter().map(|name| disk.content(name)).collect()
}

fn shows_marker(disk: &FaultyDisk) -> bool {
    contents(disk).iter().any(|file| file.chunks(16).any(|chunk| chunk == [MARKER; 16]))
}

#[test]
fn random_work_matches_the_model_while_each_start_has_another_method() {
    let methods = [Method::Plaintext, Method::Aes128Ctr, Method::Aes256Ctr];
    for seed in 0..30 {
        let mut driver = Driver::new(seed);
        for _ in 0..400 {
            if driver.prng.one_in(20) {
                let after = driver.prng.range(1, 12);
                driver.disk.crash_after(after);
            }
            if !step(&mut driver) || driver.prng.one_in(60) {
                let (method, survival) = (driver.prng.below(3), driver.prng.below(5));
                switch_to(&mut driver, methods[method as usize]);
                driver.restart(SURVIVALS[survival as usize]);
            }
        }
    }
}

#[test]
fn power_loss_at_any_step_of_enabling_loses_nothing_and_leaves_no_plain_text() {
    for survival in SURVIVALS {
        let reached = (1..200).take_while(|cut| {
            let mut driver = with_peer(Method::Plaintext);
            write_markers(&mut driver, 40);
            assert!(shows_marker(&driver.disk) && driver.log.plain_bytes() == driver.log.size_bytes());
            switch_to(&mut driver, Method::Aes256Ctr);
            driver.disk = driver.disk.after_kill();
            driver.disk.crash_after(*cut);
            if let Ok((log, _)) =
                block_on(RaftLog::open_on(driver.disk.clone(), SHARD, driver.config.clone(), &driver.engine))
            {
                assert!(log.plain_bytes() > 0);
                drop(block_on(log.purge()));
            }
            let has_crashed = driver.disk.crashed();
            driver.restart(survival);
            assert!(driver.purge());
            assert_eq!((driver.log.plain_bytes(), shows_marker(&driver.disk)), (0, false), "cut at {cut}");
            driver.restart(Some(Survival::None));
            has_crashed
        });
        assert!((10..199).contains(&reached.count()));
    }
}

#[test]
fn equal_records_never_give_equal_bytes_in_reused_files_or_in_a_clone() {
    let mut original = with_peer(Method::Aes256Ctr);
    write_markers(&mut original, 1);
    let mut clone = with_peer(Method::Aes256Ctr);
    write_markers(&mut clone, 1);
    (clone.disk, clone.config) = (original.disk.after_kill(), original.config.clone());
    // The middle of each entry, by its block's header. The clone's headers repeat those of the original up to the CRC.
    let mut samples = BTreeSet::new();
    for driver in [&mut original, &mut clone] {
        driver.restart(None);
        for _ in 0..100 {
            write_markers(driver, 1);
            for unit in contents(&driver.disk).iter().flat_map(|file| file.chunks(4096)) {
                samples.extend((unit[2000..2016] != [0; 16]).then(|| (unit[2000..2016].to_vec(), unit[..96].to_vec())));
            }
        }
        assert!(driver.coverage.segments_freed > 5 && !shows_marker(&driver.disk));
    }
    let distinct = BTreeSet::from_iter(samples.iter().map(|(sample, _)| sample));
    assert!(samples.len() > 200 && distinct.len() == samples.len(), "{} of {}", distinct.len(), samples.len());
}

#[test]
fn a_missing_key_fails_the_open_and_changes_nothing() {
    let mut driver = with_peer(Method::Aes256Ctr);
    write_markers(&mut driver, 3);
    let disk = driver.disk.after_kill();
    let before = contents(&disk);
    for method in [Method::Plaintext, Method::Aes256Ctr] {
        let config = LogConfig { encryption: Encryption::default().with_temporary_key(method), ..small_config() };
        let opened = block_on(RaftLog::open_on(disk.clone(), SHARD, config, &driver.engine));
        assert_matches!(opened, Err(OpenError::UnknownKey(_)));
        assert!(contents(&disk) == before);
    }
}

#[test]
fn a_key_is_held_until_no_file_has_its_blocks() {
    let mut driver = with_peer(Method::Aes256Ctr);
    write_markers(&mut driver, 3);
    let old = driver.config.encryption.keys()[0].id;
    switch_to(&mut driver, Method::Aes256Ctr);
    driver.restart(None);
    let has_blocks = |driver: &Driver| {
        contents(&driver.disk).iter().any(|file| file.windows(8).any(|window| window == old.0.to_le_bytes()))
    };
    for _ in 0..200 {
        let is_held = driver.config.encryption.unheld_keys().is_empty();
        assert_eq!(is_held, has_blocks(&driver));
        if !is_held {
            return;
        }
        write_markers(&mut driver, 1);
    }
    panic!("the key is never released");
}

#[test]
fn the_keys_of_a_closed_log_stay_held() {
    let mut driver = with_peer(Method::Aes256Ctr);
    write_markers(&mut driver, 3);
    switch_to(&mut driver, Method::Aes256Ctr);
    driver.restart(None);
    let keys = driver.config.encryption.clone();
    drop(driver);
    assert!(keys.unheld_keys().is_empty());
}

//! Blocks with a valid checksum but invalid contents. The log must reject or tolerate them, and never panic.

use std::assert_matches;

use base::{PeerId, RegionId};
use executor::FillRate;
use raftlog::{Disk, EngineState, HardState, LifecycleKind, LogEffect, OpenError, Position, ReadError, Record};

use crate::support::block_on;
use crate::support::disk::FaultyDisk;
use crate::support::driver::{entry, lifecycle, open};

const REGION: RegionId = RegionId(1);
const UNIT: usize = 4096;
// Offsets in a block's header.
const CRC: usize = 8;
const LENGTH: usize = 12;
const SEGMENT: usize = 24;
const INCARNATION: usize = 40;
const SEQUENCE: usize = 48;
const DURABLE: usize = 56;
const OLDEST: usize = 64;
const EVENT: usize = 72;
const PAYLOAD: usize = 96;

fn start(peer: u64, index: u64, data: &[u8]) -> LogEffect {
    let (hard_state, truncated) = (HardState::default(), Position { index, term: 5 });
    LogEffect::Start {
        region: REGION,
        peer: PeerId(peer),
        hard_state,
        truncated,
        entries: vec![entry(5, data.to_vec())],
    }
}

fn event(number: u64, effects: Vec<LogEffect>) -> Record {
    Record::Lifecycle(lifecycle(number, LifecycleKind::Created, effects))
}

/// Builds a log of one file, with an empty block followed by one block per record.
fn log_with(records: impl IntoIterator<Item = Record>) -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let (log, _) = open(&disk, &EngineState::default()).expect("opens");
    for record in records {
        log.append(record).expect("appended");
        block_on(log.commit()).expect("committed");
    }
    disk
}

/// Overwrites a part of the block at `unit` of the last file, and recomputes its checksum.
fn rewrite(disk: &FaultyDisk, unit: usize, at: usize, bytes: &[u8]) {
    let name = &disk.names().pop().expect("a file");
    disk.corrupt(name, unit * UNIT + at, bytes);
    let block = &disk.content(name)[unit * UNIT..];
    let length = u32::from_le_bytes(block[LENGTH..LENGTH + 4].try_into().expect("4 bytes"));
    let end = PAYLOAD + (length as usize).next_multiple_of(4);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&block[..CRC]), &block[CRC + 4..end]);
    disk.corrupt(name, unit * UNIT + CRC, &crc.to_le_bytes());
}

fn is_rejected(disk: &FaultyDisk) -> bool {
    matches!(open(disk, &EngineState::default()), Err(OpenError::Malformed { .. }))
}

#[test]
fn header_with_counters_out_of_range_is_rejected() {
    let too_large = [SEGMENT, INCARNATION, SEQUENCE, DURABLE, OLDEST, EVENT].map(|at| (at, u64::MAX));
    for (at, value) in too_large.into_iter().chain([(SEGMENT, 0), (SEQUENCE, 0), (OLDEST, 0), (OLDEST, 2)]) {
        let disk = log_with([]);
        rewrite(&disk, 0, at, &value.to_le_bytes());
        assert!(is_rejected(&disk), "{value} at offset {at}");
    }
    let disk = log_with([]);
    rewrite(&disk, 0, INCARNATION, &7u64.to_le_bytes());
    assert_eq!(open(&disk, &EngineState::default()).expect("opens").1.incarnation, 8);
}

#[test]
fn record_with_an_overflowing_index_or_event_is_rejected() {
    let max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    // The record kind (2 is entries, 3 a truncation, 5 a lifecycle event), and the bytes of the body before and after
    // the index or event number.
    let cases: [(u8, &[u8], &[u8]); 4] = [
        (2, &[1, 1], &[1, 5, 0]),
        (3, &[1, 1], &[5]),
        (5, &[], &[1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0]),
        (5, &[1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 5, 0, 5], &[5, 0, 0]),
    ];
    for (kind, before, after) in cases {
        for (number, is_valid) in [(&[1][..], true), (&max, false)] {
            let body = [before, number, after].concat();
            let record = [&[kind, body.len() as u8], &body[..]].concat();
            let disk = log_with([]);
            rewrite(&disk, 0, PAYLOAD, &record);
            rewrite(&disk, 0, LENGTH, &(record.len() as u32).to_le_bytes());
            assert_eq!(is_rejected(&disk), !is_valid, "{record:?}");
        }
    }
}

#[test]
fn effect_on_a_peer_replaced_by_the_same_record_is_ignored() {
    for stale in [start(2, 20, b"stale"), LogEffect::End { region: REGION, peer: PeerId(2) }] {
        let disk = log_with([event(1, vec![start(3, 5, b"newest"), stale])]);
        let (_, recovered) = open(&disk, &EngineState::default()).expect("opens");
        let peer = &recovered.peers[&REGION];
        assert_eq!((peer.peer, &peer.entries), (PeerId(3), &vec![entry(5, b"newest".to_vec())]));
    }
}

#[test]
fn segment_duplicated_in_a_shorter_file_is_corruption() {
    let disk = log_with((1..=3).map(|number| event(number, vec![start(3, 5, b"data")])));
    let block = disk.content(&disk.names()[0])[UNIT..2 * UNIT].to_vec();
    let copy = "0000000009.raftlog";
    block_on(disk.create(copy, 2 * UNIT as u64, FillRate::Full)).expect("created");
    disk.corrupt(copy, UNIT, &block);
    // A later block without records, which shows that blocks are missing.
    rewrite(&disk, 1, LENGTH, &0u32.to_le_bytes());
    rewrite(&disk, 1, SEQUENCE, &9u64.to_le_bytes());
    rewrite(&disk, 1, DURABLE, &8u64.to_le_bytes());
    let (log, recovered) = open(&disk, &EngineState::default()).expect("opens");
    assert!(recovered.corruption.is_some());
    assert_matches!(block_on(log.entries(REGION, 6, 7, usize::MAX)), Err(ReadError::Corrupt { .. }));
}

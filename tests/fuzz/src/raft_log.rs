//! Opens a Raft log, reads its entries, recycles its segments and opens it again.
//!
//! The first block of an input describes the engine's state. Its options byte is the number of the last lifecycle event
//! in the engine, and its contents are three bytes (region, peer, applied index) for each peer. The other blocks are
//! the log's. An input with a single block is decoded as a Raft entry instead. The `_AT` constants are the header
//! offsets in docs/reference/formats.md.

use crate::blocks::{self, Block, KEEP_CHECKSUM, KEEP_LENGTH, KEEP_LINK, NEW_FILE, PAYLOAD_ONLY};
use crate::blocks::{get_u32, increment, set_u32, set_u64};
use crate::memory_disk::MemoryDisk;
use crate::raft_command;
use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use futures_util::FutureExt;
use raftlog::{
    EngineState, HardState, Lifecycle, LifecycleKind, LogConfig, LogEffect, LogEntry, OpenError, Position, RaftLog,
    Record, Recovered, Scope,
};

const UNIT: usize = 4096;
const SEGMENT_BYTES: usize = 4 * UNIT;
const MAGIC: &[u8; 4] = b"BRLG";
const HEADER: usize = 96;
const VERSION_AT: usize = 4;
const CRC_AT: usize = 8;
const LENGTH_AT: usize = 12;
const PREVIOUS_AT: usize = 20;
const SEGMENT_AT: usize = 24;
const UNIT_AT: usize = 32;
const INCARNATION_AT: usize = 40;
const SEQUENCE_AT: usize = 48;
const DURABLE_AT: usize = 56;
const OLDEST_AT: usize = 64;
const ESCAPES_AT: usize = 80;

/// Decodes a single block as an entry, or recovers several as a Raft log. Returns whether the input was accepted.
pub(crate) fn run(input: &[u8]) -> bool {
    match blocks::split(input).as_slice() {
        [] => false,
        [entry] => raft_command::check(Bytes::copy_from_slice(entry.bytes)),
        [engine, blocks @ ..] => complete(check(&write_files(blocks), &engine_state(engine))),
    }
}

fn complete<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("in-memory I/O is always ready")
}

async fn open(disk: &MemoryDisk, engine: &EngineState) -> Result<(RaftLog<MemoryDisk>, Recovered), OpenError> {
    let config = LogConfig {
        segment_bytes: SEGMENT_BYTES as u64,
        block_bytes: UNIT,
        replay_cap_bytes: SEGMENT_BYTES as u64,
        spare_segments: 1,
        ..LogConfig::default()
    };
    RaftLog::open_on(disk.clone(), ShardId(0), config, engine).await
}

/// Returns whether the log is free of corruption and has a peer.
async fn check(disk: &MemoryDisk, engine: &EngineState) -> bool {
    let Ok((log, recovered)) = open(disk, engine).await else { return false };
    for (&region, peer) in &recovered.peers {
        let end = peer.first_index + peer.entries.len() as u64;
        if let Ok(entries) = log.entries(region, peer.first_index, end, usize::MAX).await {
            assert_eq!(entries.len(), peer.entries.len());
        }
    }
    let is_usable = match &recovered.corruption {
        Some(corruption) => log.accept_corruption(corruption).await.is_ok(),
        None => true,
    };
    // A purge rewrites live records, so the second open reads the decoded records after re-encoding.
    if is_usable
        && log.purge().await.is_ok()
        && let Ok((_, reopened)) = open(disk, engine).await
        && recovered.corruption.is_none()
    {
        assert!(reopened.incarnation > recovered.incarnation || reopened.corruption.is_some());
        assert!(reopened.last_event >= recovered.last_event);
    }
    recovered.corruption.is_none() && !recovered.peers.is_empty()
}

fn engine_state(block: &Block<'_>) -> EngineState {
    let peer = |bytes: &[u8; 3]| (RegionId(bytes[0].into()), (PeerId(bytes[1].into()), bytes[2].into()));
    EngineState {
        peers: block.bytes.as_chunks().0.iter().take(4).map(peer).collect(),
        last_event: block.options.into(),
        ahead_of: (block.options % 8 == 7).then_some(1),
    }
}

fn write_files(blocks: &[Block<'_>]) -> MemoryDisk {
    let mut previous = [0; HEADER];
    previous[..4].copy_from_slice(MAGIC);
    previous[VERSION_AT] = 1;
    set_u64(&mut previous, INCARNATION_AT, 1);
    set_u64(&mut previous, OLDEST_AT, 1);
    let disk = MemoryDisk::default();
    for (number, blocks) in blocks.chunk_by(|_, next| !next.has(NEW_FILE)).enumerate() {
        let mut file = Vec::new();
        for block in blocks {
            let bytes = encode_block(block, &previous, (file.len() / UNIT) as u32);
            previous.copy_from_slice(&bytes[..HEADER]);
            file.extend_from_slice(&bytes);
        }
        file.extend_from_slice(&vec![0; SEGMENT_BYTES.saturating_sub(file.len())]);
        disk.insert(&format!("{:010}.raftlog", number + 1), file);
    }
    disk
}

/// Encodes `block` and pads it to whole units. It follows the header `previous` and starts at `unit` of its file.
fn encode_block(block: &Block<'_>, previous: &[u8; HEADER], unit: u32) -> Vec<u8> {
    let start = if block.has(PAYLOAD_ONLY) { HEADER } else { 0 };
    let len = (start + block.bytes.len()).max(HEADER);
    let mut bytes = vec![0; len.next_multiple_of(UNIT)];
    bytes[start..][..block.bytes.len()].copy_from_slice(block.bytes);
    if block.has(PAYLOAD_ONLY) {
        bytes[..HEADER].copy_from_slice(previous);
        bytes.copy_within(SEQUENCE_AT..SEQUENCE_AT + 8, DURABLE_AT);
        increment(&mut bytes, SEQUENCE_AT);
        if unit == 0 {
            increment(&mut bytes, SEGMENT_AT);
        }
    }
    if !block.has(KEEP_LENGTH) {
        set_u32(&mut bytes, LENGTH_AT, (len - HEADER) as u32);
        set_u32(&mut bytes, ESCAPES_AT, 0);
    }
    if !block.has(KEEP_LINK) {
        set_u32(&mut bytes, UNIT_AT, unit);
        set_u32(&mut bytes, PREVIOUS_AT, get_u32(previous, CRC_AT));
    }
    if !block.has(KEEP_CHECKSUM) {
        let end = block_len(&bytes).min(bytes.len());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..CRC_AT]), &bytes[CRC_AT + 4..end]);
        set_u32(&mut bytes, CRC_AT, crc);
    }
    bytes
}

/// Returns the number of bytes that a block's checksum covers, according to its header.
fn block_len(block: &[u8]) -> usize {
    HEADER + (get_u32(block, LENGTH_AT) as usize).next_multiple_of(4) + 4 * get_u32(block, ESCAPES_AT) as usize
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let commands = raft_command::seeds();
    let mut seeds: Vec<Vec<u8>> = commands.iter().map(|entry| [&[0], &entry[..]].concat()).collect();
    let (region, peer) = (RegionId(1), PeerId(2));
    let entries = |first_index, term, data: &[&[u8]]| {
        let entries = data.iter().map(|data| LogEntry { term, data: Bytes::copy_from_slice(data) }).collect();
        Record::Entries { region, peer, first_index, entries }
    };
    let start = |region| LogEffect::Start {
        region,
        peer,
        hard_state: HardState { term: 5, vote: 0, commit: 5 },
        truncated: Position { index: 5, term: 5 },
        entries: vec![LogEntry { term: 5, data: Bytes::from_static(b"a") }],
    };
    let event = |event, kind, effects| {
        let (scope, payload) = (Scope::default(), Bytes::from_static(b"payload"));
        Record::Lifecycle(Lifecycle { event, kind, region, peer, scope, effects, payload })
    };
    let history = [
        event(1, LifecycleKind::Created, vec![start(region)]),
        entries(7, 6, &[b"b", b"c", b"d"]),
        Record::HardState { region, peer, state: HardState { term: 7, vote: 2, commit: 8 } },
        entries(9, 7, &[b"e", b"f"]),
        Record::Truncated { region, peer, at: Position { index: 7, term: 6 } },
        event(2, LifecycleKind::Split, vec![start(RegionId(3))]),
        Record::CorruptionMark { region, peer, is_corrupt: false },
        event(3, LifecycleKind::Destroyed, vec![LogEffect::End { region: RegionId(3), peer }]),
    ];
    for options in [0, PAYLOAD_ONLY] {
        seeds.push(seed(&history, history.len(), false, options));
        seeds.push(seed(&history, 1, false, options));
    }
    seeds.push(seed(&history, 1, true, 0));
    // The log escapes its magic number wherever a payload has it at the start of a 4 KiB unit. One of these four
    // alignments puts it there.
    let escaped = (0..4).map(|shift| [&[0; 3][..shift], &MAGIC.repeat(UNIT / 4)].concat());
    let escaped = escaped.map(|data| seed(&[history[0].clone(), entries(7, 6, &[&data, b"g"])], 2, false, KEEP_LENGTH));
    seeds.extend(escaped.max_by_key(|seed| blocks::split(seed).iter().skip(1).map(escapes).sum::<u32>()));
    seeds
}

fn escapes(block: &Block<'_>) -> u32 {
    get_u32(block.bytes, ESCAPES_AT)
}

/// Returns the input for a log with these records. The engine has applied its first entries.
fn seed(records: &[Record], records_per_commit: usize, is_purged: bool, options: u8) -> Vec<u8> {
    let disk = MemoryDisk::default();
    complete(async {
        let (log, _) = open(&disk, &EngineState::default()).await.expect("an empty log opens");
        for records in records.chunks(records_per_commit) {
            records.iter().for_each(|record| log.append(record.clone()).expect("a valid record"));
            log.commit().await.expect("the disk does not fail");
        }
        if is_purged {
            log.purge().await.expect("the disk does not fail");
        }
    });
    let mut input = Vec::new();
    // The engine's state: peer 2 of region 1 has applied index 8.
    blocks::push(&mut input, 0, &[1, 2, 8]);
    // Recycled files are not in block order, so keep their links.
    let options = if is_purged { options | KEEP_LINK } else { options };
    for file in disk.contents() {
        for at in (0..file.len()).step_by(UNIT).filter(|at| file[*at..].starts_with(MAGIC)) {
            let block = &file[at..];
            let start = if options & PAYLOAD_ONLY == 0 { 0 } else { HEADER };
            let end = match options & KEEP_LENGTH {
                0 => HEADER + get_u32(block, LENGTH_AT) as usize,
                _ => block_len(block),
            };
            blocks::push(&mut input, if at == 0 { options | NEW_FILE } else { options }, &block[start..end]);
        }
    }
    input
}

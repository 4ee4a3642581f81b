//! Reads a PD member's image and journal, and starts its Raft node from them.
//!
//! The first block of an input is the image, and the others are the journal's records. If the first block has the
//! option `PAYLOAD_ONLY`, all blocks are decoded directly as payloads, without files, which is much faster. `NEW_FILE`
//! on that block then selects format version 1. The `_AT` constants are the header offsets in
//! docs/reference/formats.md.

use crate::blocks::{self, Block, KEEP_CHECKSUM, KEEP_LENGTH, KEEP_LINK, NEW_FILE};
use crate::blocks::{PAYLOAD_ONLY, get_u32, set_u32, set_u64};
use base::{ClusterId, Instant};
use bytes::{Bytes, BytesMut};
use executor::fs;
use executor::sim::{Sim, SimConfig};
use pd::storage::{FileJournal, JournalConfig, Recovered};
use pd_core::kv::Op;
use pd_core::raft::{
    Faults, MemberChange, MemberRecord, MemberRole, Membership, Node, NodeConfig, PersistentState, Write,
};
use pd_core::state::State;
use proto::metapb;
use raftstore::RaftConfig;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

const DIRECTORY: &str = "/pd";
const IMAGE_HEADER: usize = 40;
const IMAGE_LENGTH_AT: usize = 24;
const IMAGE_CRC_AT: usize = 32;
const UNIT: usize = 4096;
const MAGIC: &[u8; 4] = b"BPDJ";
const HEADER: usize = 64;
const JOURNAL_AT: usize = 8;
const LENGTH_AT: usize = 40;
const PREVIOUS_AT: usize = 44;
const CRC_AT: usize = 48;

/// Builds PD's journal files from the input and opens them. Returns whether a member can start from them.
pub(crate) fn run(input: &[u8]) -> bool {
    let blocks = blocks::split(input);
    let Some((image, records)) = blocks.split_first() else { return false };
    if image.has(PAYLOAD_ONLY) {
        let payload = |block: &Block<'_>| Bytes::copy_from_slice(block.bytes);
        let (image, records) = (Some(payload(image)), records.iter().map(payload).collect());
        let is_first_version = blocks[0].has(NEW_FILE);
        return check(&Recovered { image, records, torn_tail: None, is_first_version });
    }
    let files = encode_files(image, records);
    let opened = simulate(async move {
        fs::create_dir_all(DIRECTORY).await.expect("the disk does not fail");
        for (name, bytes) in files {
            fs::write_atomic(Path::new(DIRECTORY).join(name), &bytes).await.expect("the disk does not fail");
        }
        let (journal, opened) = open().await?;
        journal.replace(b"image"[..].into()).await.expect("the disk does not fail");
        Some(opened)
    });
    opened.is_some_and(|opened| check(&opened))
}

fn simulate<T: 'static>(future: impl Future<Output = T> + 'static) -> T {
    let sim = Sim::new(0, SimConfig::default());
    let node = sim.add_node("pd", Ipv4Addr::new(10, 0, 0, 1).into());
    sim.start(node, 1, |_| Box::pin(std::future::pending()));
    sim.block_on(node, future, Duration::from_secs(3600)).expect("file operations complete")
}

async fn open() -> Option<(FileJournal, Recovered)> {
    let config = JournalConfig { file_bytes: 16 * UNIT as u64, ..JournalConfig::default() };
    FileJournal::open(Path::new(DIRECTORY), config).await.ok()
}

/// Returns whether a member starts. The image that it then writes must decode to the same state.
fn check(opened: &Recovered) -> bool {
    let stored = if opened.is_first_version {
        State::load(opened.image.iter().chain(&opened.records)).ok().map(single_member)
    } else {
        PersistentState::read(opened.image.as_ref(), &opened.records).ok()
    };
    let Some(mut node) = stored.and_then(start) else { return false };
    let Some(Write::Image(image)) = node.start_write(|_| false) else { panic!("a member first writes an image") };
    let reread = match PersistentState::read(Some(&image.encode()), &[]) {
        Ok(reread) => reread,
        // Applying entries may have pushed the index above the largest one that the decoder accepts.
        Err(_) if node.applied().index > u64::MAX / 2 => return false,
        Err(error) => panic!("a member cannot read its own image: {error}"),
    };
    assert_eq!(&reread.membership, node.membership());
    assert_eq!(reread.state.image(), node.state().image());
    let mut leader = reread.state.clone_for_leader();
    leader.take_region_tree();
    leader.commit(vec![Op::put("key", "value")]);
    true
}

fn start(stored: PersistentState) -> Option<Node> {
    let (tick, raft) = (Duration::from_millis(100), RaftConfig::default());
    Node::new(NodeConfig { tick, raft, keep_bytes: 200, seed: 0, faults: Faults::default() }, stored).ok()
}

/// Returns the stored state of the only member of a new group.
fn single_member(state: State) -> PersistentState {
    let member = MemberRecord { id: 1, role: MemberRole::Voter, name: "a".into(), url: "http://a:1".into() };
    PersistentState::initial(state, 1, Membership::new(7, vec![member], vec![9]))
}

fn encode_files(image: &Block<'_>, records: &[Block<'_>]) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    if !image.bytes.is_empty() {
        let mut bytes = image.bytes.to_vec();
        if let Some(len) = bytes.len().checked_sub(IMAGE_HEADER) {
            if !image.has(KEEP_LENGTH) {
                set_u64(&mut bytes, IMAGE_LENGTH_AT, len as u64);
            }
            if !image.has(KEEP_CHECKSUM) {
                set_checksum(&mut bytes, IMAGE_CRC_AT);
            }
        }
        files.push(("image".to_owned(), bytes));
    }
    for records in records.chunk_by(|_, next| !next.has(NEW_FILE)) {
        let (mut file, mut previous) = (Vec::new(), 0);
        for record in records {
            let bytes = encode_record(record, previous);
            previous = get_u32(&bytes, CRC_AT);
            file.extend_from_slice(&bytes);
        }
        let name = format!("journal-{:016}", blocks::get_u64(&file, JOURNAL_AT));
        // A crash while a file is created may leave it at any length. `PAYLOAD_ONLY` on the file's last record imitates
        // that, by cutting off the record's padding.
        if let Some(last) = records.last().filter(|last| last.has(PAYLOAD_ONLY)) {
            file.truncate(file.len() - last.bytes.len().max(HEADER).next_multiple_of(UNIT) + last.bytes.len());
        }
        files.push((name, file));
    }
    files
}

/// Encodes `record` and pads it to whole units. `previous` is the checksum of the preceding record.
fn encode_record(record: &Block<'_>, previous: u32) -> Vec<u8> {
    let len = record.bytes.len().max(HEADER);
    let mut bytes = vec![0; len.next_multiple_of(UNIT)];
    bytes[..record.bytes.len()].copy_from_slice(record.bytes);
    if !record.has(KEEP_LENGTH) {
        set_u32(&mut bytes, LENGTH_AT, (len - HEADER) as u32);
    }
    if !record.has(KEEP_LINK) {
        set_u32(&mut bytes, PREVIOUS_AT, previous);
    }
    if !record.has(KEEP_CHECKSUM) {
        let end = record_len(&bytes).min(bytes.len());
        set_checksum(&mut bytes[..end], CRC_AT);
    }
    bytes
}

fn record_len(record: &[u8]) -> usize {
    HEADER + get_u32(record, LENGTH_AT) as usize
}

fn set_checksum(bytes: &mut [u8], at: usize) {
    set_u32(bytes, at, 0);
    set_u32(bytes, at, crc32c::crc32c(bytes));
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut first_version = Vec::new();
    blocks::push(&mut first_version, PAYLOAD_ONLY | NEW_FILE, &State::create(ClusterId(7)).image());
    blocks::push(&mut first_version, 0, &changes());
    let mut seeds = vec![first_version];
    for payloads in histories() {
        let mut input = Vec::new();
        payloads.iter().for_each(|payload| blocks::push(&mut input, PAYLOAD_ONLY, payload));
        seeds.extend([input, simulate(seed_with_files(payloads))]);
    }
    seeds
}

/// Returns one encoded state change of each kind.
fn changes() -> Bytes {
    let mut state = State::create(ClusterId(7));
    state.take_changes();
    state.grant_lease(3, 10);
    state.commit(vec![Op::Put { key: "key".into(), value: "value".into(), lease: 3 }]);
    state.put_region(&metapb::Region { id: 2, end_key: "z".into(), ..metapb::Region::default() });
    state.put_region(&metapb::Region { id: 4, ..metapb::Region::default() });
    state.drop_region(4);
    state.revoke_lease(3);
    let mut encoded = BytesMut::new();
    state.take_changes().iter().for_each(|change| change.encode(&mut encoded));
    encoded.freeze()
}

/// Runs a member through state and membership changes. Returns each image that it writes, with the records after it.
fn histories() -> Vec<Vec<Bytes>> {
    let mut node = start(single_member(State::create(ClusterId(7)))).expect("a new member starts");
    let mut histories: Vec<Vec<Bytes>> = Vec::new();
    let mut settle = |node: &mut Node| {
        for _ in 0..8 {
            node.poll().expect("its own entries apply");
            match node.start_write(|_| true) {
                Some(Write::Image(image)) => histories.push(vec![image.encode()]),
                Some(Write::Record(record)) => histories.last_mut().expect("an image is first").push(record),
                None => continue,
            }
            node.finish_write();
        }
    };
    for tick in 0..100 {
        node.tick(Instant(tick * 100_000_000));
        settle(&mut node);
    }
    assert!(node.leader_term().is_some(), "the only member must become leader");
    node.propose(1, changes());
    settle(&mut node);
    let add =
        |id, name: &str| MemberChange::Add { id, name: name.into(), url: format!("http://{name}:1"), joining: true };
    let describe = MemberChange::Update { id: 2, name: "d".into(), url: "http://d:1".into() };
    let member_changes =
        [add(2, "b"), add(3, "c"), describe, MemberChange::Remove { id: 3 }, MemberChange::Promote { id: 2 }];
    for change in member_changes {
        node.propose_change(2, &change);
        settle(&mut node);
    }
    assert_eq!(node.membership().voters().count(), 2);
    histories
}

/// Writes an image and its records through the journal, and returns the files as a fuzz input.
async fn seed_with_files(payloads: Vec<Bytes>) -> Vec<u8> {
    let (journal, _) = open().await.expect("an empty directory opens");
    journal.replace(payloads[0][..].into()).await.expect("the disk does not fail");
    for record in &payloads[1..] {
        journal.append(record.clone(), None).await.expect("the record fits");
    }
    journal.seal().await.expect("the disk does not fail");
    let read = async |name: &str| fs::read(Path::new(DIRECTORY).join(name)).await.expect("the journal wrote it");
    let mut input = Vec::new();
    blocks::push(&mut input, 0, &read("image").await);
    for record in read("journal-0000000000000001").await.chunks(UNIT).filter(|unit| unit.starts_with(MAGIC)) {
        blocks::push(&mut input, 0, &record[..record_len(record)]);
    }
    input
}

//! Compares the command codec with the generated prost messages, and feeds it corrupt input.

use std::assert_matches;

use base::Prng;
use bytes::Bytes;
use prost::Message;
use proto::metapb::{Peer, RegionEpoch};
use proto::raft_cmdpb::{
    AdminCmdType, AdminRequest, BatchSplitRequest, ChangePeerV2Request, CmdType, CompactLogRequest, DeleteRangeRequest,
    DeleteRequest, PutRequest, RaftCmdRequest, RaftRequestHeader, Request, SplitRequest,
};
use raftstore::command::{
    Admin, CfName, Command, DecodeError, EncodedWrite, Header, Write, WriteOp, encode_admin, encode_write,
};
use raftstore::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType};
use raftstore::membership::to_conf_change;

fn header() -> Header {
    Header {
        region_id: 7,
        peer_id: 8,
        store_id: 9,
        epoch: RegionEpoch { conf_ver: 3, version: 300 },
        term: 6,
        flags: 1,
    }
}

fn wire_header() -> RaftRequestHeader {
    RaftRequestHeader {
        region_id: 7,
        peer: Some(Peer { id: 8, store_id: 9, ..Default::default() }),
        region_epoch: Some(RegionEpoch { conf_ver: 3, version: 300 }),
        term: 6,
        flags: 1,
        ..Default::default()
    }
}

/// Returns the generated message for an operation.
fn to_request(op: &WriteOp) -> Request {
    let name = |cf: &CfName| match cf {
        CfName::Default => String::new(),
        CfName::Lock => "lock".to_string(),
        CfName::Write => "write".to_string(),
    };
    match op {
        WriteOp::Put { cf, key, value } => Request {
            cmd_type: CmdType::Put as i32,
            put: Some(PutRequest { cf: name(cf), key: key.clone(), value: value.clone() }),
            ..Default::default()
        },
        WriteOp::Delete { cf, key } => Request {
            cmd_type: CmdType::Delete as i32,
            delete: Some(DeleteRequest { cf: name(cf), key: key.clone() }),
            ..Default::default()
        },
        WriteOp::DeleteRange { cf, start, end, notify_only, .. } => Request {
            cmd_type: CmdType::DeleteRange as i32,
            delete_range: Some(DeleteRangeRequest {
                cf: name(cf),
                start_key: start.clone(),
                end_key: end.clone(),
                notify_only: *notify_only,
            }),
            ..Default::default()
        },
    }
}

fn random_bytes(prng: &mut Prng) -> Bytes {
    let len = *prng.pick(&[0, 1, 20, 127, 128, 300, 20_000]).expect("not empty");
    let mut bytes = vec![0; len];
    prng.fill(&mut bytes);
    bytes.into()
}

fn random_op(prng: &mut Prng) -> WriteOp {
    let cf = *prng.pick(&[CfName::Default, CfName::Lock, CfName::Write]).expect("not empty");
    let key = random_bytes(prng);
    match prng.below(3) {
        0 => WriteOp::Put { cf, key, value: random_bytes(prng) },
        1 => WriteOp::Delete { cf, key },
        _ => WriteOp::DeleteRange { cf, start: key, end: random_bytes(prng), notify_only: prng.one_in(2), ts: 0 },
    }
}

fn write(ops: &[WriteOp]) -> Command<'_> {
    Command::Write(Write { header: header(), ops: ops.iter().map(WriteOp::borrowed).collect() })
}

fn entry(data: impl Into<Bytes>) -> Entry {
    Entry { data: data.into(), ..Default::default() }
}

#[test]
fn writes_encode_like_prost_and_round_trip() {
    let mut prng = Prng::new(11);
    for _ in 0..300 {
        let ops: Vec<WriteOp> = (0..prng.below(6)).map(|_| random_op(&mut prng)).collect();
        let bytes = encode_write(&header(), &ops);
        let expected = RaftCmdRequest {
            header: Some(wire_header()),
            requests: ops.iter().map(to_request).collect(),
            ..Default::default()
        };
        assert_eq!(bytes, expected.encode_to_vec());
        assert_eq!(Command::decode(&entry(bytes)), Ok(write(&ops)));
    }
}

#[test]
fn appended_write_has_the_operations_of_both() {
    let mut prng = Prng::new(12);
    for _ in 0..100 {
        let mut all: Vec<WriteOp> = (0..prng.below(4)).map(|_| random_op(&mut prng)).collect();
        let later: Vec<WriteOp> = (0..prng.below(4)).map(|_| random_op(&mut prng)).collect();
        let mut joined = EncodedWrite::new(&header(), &all);
        assert!(joined.try_append(&EncodedWrite::new(&header(), &later)));
        all.extend(later);
        assert_eq!(joined, EncodedWrite::new(&header(), &all));
        let other = Header { term: header().term + 1, ..header() };
        assert!(!joined.try_append(&EncodedWrite::new(&other, &all)));
        assert_eq!(Command::decode(&entry(joined)), Ok(write(&all)));
    }
}

/// Other encoders may reorder, repeat or split fields, and may add unknown ones.
#[test]
fn repeated_fields_merge_like_prost() {
    let mut prng = Prng::new(13);
    for _ in 0..500 {
        let unknown = [0x78, 1];
        let pieces = [(); 3].map(|()| to_request(&random_op(&mut prng)).encode_to_vec()).join(&unknown[..]);
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(2, &pieces, &mut bytes);
        prost::encoding::message::encode(1, &wire_header(), &mut bytes);
        let canonical = entry(RaftCmdRequest::decode(&bytes[..]).expect("a command").encode_to_vec());
        assert_eq!(Command::decode(&entry(bytes)), Ok(Command::decode(&canonical).expect("a write")));
    }
}

#[test]
fn admin_commands_round_trip() {
    let requests = [
        AdminRequest {
            cmd_type: AdminCmdType::CompactLog as i32,
            compact_log: Some(CompactLogRequest { compact_index: 9, compact_term: 6, ..Default::default() }),
            ..Default::default()
        },
        AdminRequest {
            cmd_type: AdminCmdType::BatchSplit as i32,
            splits: Some(BatchSplitRequest {
                requests: vec![SplitRequest {
                    split_key: "m".into(),
                    new_region_id: 10,
                    new_peer_ids: vec![11],
                    ..Default::default()
                }],
                right_derive: true,
                ..Default::default()
            }),
            ..Default::default()
        },
    ];
    for request in requests {
        let entry = entry(encode_admin(&header(), request.clone()));
        let read = Command::decode(&entry);
        let admin = Admin { header: header(), request, conf_change: None };
        assert_eq!(read, Ok(Command::Admin(Box::new(admin))));
    }
}

#[test]
fn conf_change_entry_carries_its_command() {
    let request = AdminRequest {
        cmd_type: AdminCmdType::ChangePeerV2 as i32,
        change_peer_v2: Some(ChangePeerV2Request { changes: vec![] }),
        ..Default::default()
    };
    let command = encode_admin(&header(), request.clone());
    let change = to_conf_change(&[], command.clone());
    let mut v2 = entry(change.encode_to_vec());
    v2.set_entry_type(EntryType::EntryConfChangeV2);
    let Ok(Command::Admin(admin)) = Command::decode(&v2) else {
        panic!("expected an admin command");
    };
    assert_eq!(admin.request, request);
    assert!(admin.conf_change.is_some_and(|change| change.leave_joint()));

    let old = ConfChange { node_id: 4, context: command, ..Default::default() };
    let mut v1 = entry(old.encode_to_vec());
    v1.set_entry_type(EntryType::EntryConfChange);
    let Ok(Command::Admin(admin)) = Command::decode(&v1) else {
        panic!("expected an admin command");
    };
    assert_eq!(admin.conf_change.map(|change| change.changes[0].node_id), Some(4));

    let mut bare = entry(ConfChangeV2::default().encode_to_vec());
    bare.data = Bytes::from_static(&[8, 0]);
    bare.set_entry_type(EntryType::EntryConfChangeV2);
    assert!(Command::decode(&bare).is_err(), "a conf change needs an admin command");
}

#[test]
fn inapplicable_commands_return_a_specific_error() {
    let decode_requests = |requests: Vec<Request>| {
        let command = RaftCmdRequest { header: Some(wire_header()), requests, ..Default::default() };
        Command::decode(&entry(command.encode_to_vec())).map(|command| command == write(&[]))
    };
    let kind = |kind: CmdType| Request { cmd_type: kind as i32, ..Default::default() };
    assert_eq!(Command::decode(&entry("")), Ok(Command::Empty));
    assert_eq!(decode_requests(vec![kind(CmdType::IngestSst)]), Err(DecodeError::Malformed("request has no body")));
    assert_eq!(decode_requests(vec![kind(CmdType::Prewrite)]), Err(DecodeError::Unsupported(6)));
    assert_eq!(decode_requests(vec![kind(CmdType::Invalid)]), Err(DecodeError::Unsupported(0)));
    let reads = decode_requests(vec![kind(CmdType::Get), kind(CmdType::Snap)]);
    assert_eq!(reads, Ok(true), "reads through the log change nothing");
    let mut put = to_request(&WriteOp::Put { cf: CfName::Default, key: "k".into(), value: "v".into() });
    put.put.as_mut().expect("a put").cf = "raft".into();
    assert_eq!(decode_requests(vec![put.clone()]), Err(DecodeError::UnknownCf("raft".into())));
    put.cmd_type = CmdType::Delete as i32;
    assert_matches!(decode_requests(vec![put]), Err(DecodeError::Malformed(_)));
    let headless = RaftCmdRequest { requests: vec![kind(CmdType::Get)], ..Default::default() };
    assert_eq!(Command::decode(&entry(headless.encode_to_vec())), Err(DecodeError::Malformed("no header")));
    // TiKV's SimpleWrite encoding, which its raftstore v1 cannot apply either.
    assert!(Command::decode(&entry(vec![0, 1, 2, 3])).is_err());
}

/// Decoding corrupt bytes may succeed or fail, but must not panic.
#[test]
fn garbage_does_not_panic() {
    let mut prng = Prng::new(5);
    for _ in 0..5000 {
        let ops: Vec<WriteOp> = (0..3).map(|_| random_op(&mut prng)).collect();
        let mut bytes = encode_write(&header(), &ops).to_vec();
        for _ in 0..prng.range(1, 4) {
            let at = prng.below(bytes.len() as u64) as usize;
            bytes[at] = prng.next_u64() as u8;
        }
        bytes.truncate(prng.below(bytes.len() as u64 + 1) as usize);
        let mut entry = entry(bytes);
        entry.entry_type = prng.below(5) as i32;
        let _ = Command::decode(&entry);
    }
}

#[test]
fn an_ingestion_round_trips_and_mixes_with_nothing() {
    let sst = |cf: &str| proto::import_sstpb::SstMeta { cf_name: cf.into(), total_kvs: 3, ..Default::default() };
    let ingest = raftstore::command::Ingest { header: header(), ssts: vec![sst("default"), sst("write")] };
    let encoded = raftstore::command::encode_ingest(&ingest.header, &ingest.ssts);
    let put = encode_write(&header(), &[WriteOp::Put { cf: CfName::Default, key: "k", value: "v" }]);
    assert!(Command::is_ingest(&entry(encoded.clone())));
    assert!(!Command::is_ingest(&entry(put.clone())) && !Command::is_ingest(&entry("")));
    assert_eq!(Command::decode(&entry(encoded.clone())), Ok(Command::Ingest(ingest)));
    let mixed = DecodeError::Malformed("both an ingestion and another command");
    assert_eq!(Command::decode(&entry([encoded, put].concat())), Err(mixed));
}

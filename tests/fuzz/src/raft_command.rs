//! Decodes the commands in Raft entries, compares them with prost's result, and re-encodes them.

use bytes::Bytes;
use prost::Message;
use proto::metapb::{Peer, RegionEpoch};
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, ChangePeerRequest, CompactLogRequest, RaftCmdRequest};
use raftstore::command::{CfName, Command, DecodeError, Header, WriteOp, encode_admin, encode_ingest, encode_write};
use raftstore::eraftpb::{Entry, EntryType};

/// Checks an encoded `eraftpb.Entry`, and returns whether it holds a command.
pub(crate) fn check(encoded: Bytes) -> bool {
    let Ok(entry) = Entry::decode(encoded) else { return false };
    let (command, admin_type) = (Command::decode(&entry), Command::admin_type(&entry));
    let is_normal = entry.entry_type == EntryType::EntryNormal as i32;
    if is_normal && let Ok(request) = RaftCmdRequest::decode(entry.data.clone()) {
        assert_ne!(command, Err(DecodeError::Malformed("bad message")), "prost accepts it");
        assert_eq!(admin_type, Ok(request.admin_request.as_ref().map(AdminRequest::cmd_type)));
    }
    let Ok(mut command) = command else { return false };
    assert_eq!(Command::is_ingest(&entry), matches!(command, Command::Ingest(_)));
    let data = match &mut command {
        Command::Empty => Bytes::new(),
        Command::Write(write) => encode_write(&write.header, &write.ops),
        Command::Ingest(ingest) => encode_ingest(&ingest.header, &ingest.ssts),
        Command::Admin(admin) => {
            assert_eq!(admin.conf_change.take().is_none(), is_normal);
            encode_admin(&admin.header, admin.request.clone())
        }
    };
    assert_eq!(Command::decode(&Entry { data, ..Entry::default() }), Ok(command));
    true
}

/// Returns encoded entries, with one command of each form.
pub(crate) fn seeds() -> Vec<Bytes> {
    let epoch = RegionEpoch { conf_ver: 1, version: 2 };
    let header = Header { region_id: 1, peer_id: 2, store_id: 3, epoch, term: 6, flags: 1 };
    let ops = [
        WriteOp::Put { cf: CfName::Default, key: "key", value: "value" },
        WriteOp::Delete { cf: CfName::Lock, key: "key" },
        WriteOp::DeleteRange { cf: CfName::Write, start: "a", end: "b", notify_only: true, ts: 7 },
    ];
    let compact = AdminRequest {
        cmd_type: AdminCmdType::CompactLog.into(),
        compact_log: Some(CompactLogRequest { compact_index: 6, compact_term: 6, ..CompactLogRequest::default() }),
        ..AdminRequest::default()
    };
    let add_peer = ChangePeerRequest {
        peer: Some(Peer { id: 4, store_id: 5, ..Peer::default() }),
        ..ChangePeerRequest::default()
    };
    let change_peer = AdminRequest {
        cmd_type: AdminCmdType::ChangePeer.into(),
        change_peer: Some(add_peer),
        ..AdminRequest::default()
    };
    let conf_change = raftstore::membership::to_conf_change(&[add_peer], encode_admin(&header, change_peer));
    [
        (EntryType::EntryNormal, Bytes::new()),
        (EntryType::EntryNormal, encode_write(&header, &ops)),
        (EntryType::EntryNormal, encode_admin(&header, compact)),
        (EntryType::EntryConfChangeV2, conf_change.encode_to_vec().into()),
    ]
    .map(|(kind, data)| Entry { entry_type: kind.into(), term: 6, data, ..Entry::default() }.encode_to_vec().into())
    .to_vec()
}

//! The injected bugs of the state machine.

use engine::EncodedBatch;
use raftstore::command::{Command, WriteOp, encode_write};
use raftstore::eraftpb::Entry;

use crate::apply::entry::{Applied, apply_entry, write_ops};
use crate::peer::{PeerMeta, PeerState};
use crate::types::{InjectedBug, ShardConfig};

/// Injects a divergence bug, if enabled for this peer's role: every 40th entry gets one more byte in a value.
pub(crate) fn maybe_tampered(config: &ShardConfig, peer: &PeerState, entry: Entry) -> Entry {
    let fault = if peer.is_leader() { InjectedBug::LeaderDiverges } else { InjectedBug::FollowerDiverges };
    let is_injected = config.is_injected(fault);
    if is_injected && entry.index.is_multiple_of(40) { tampered(entry) } else { entry }
}

fn tampered(entry: Entry) -> Entry {
    let Ok(Command::Write(mut write)) = Command::decode(&entry) else { return entry };
    let Some(WriteOp::Put { value, .. }) = write.ops.first_mut() else { return entry };
    let longer = [value, &b"!"[..]].concat();
    *value = &longer;
    Entry { data: encode_write(&write.header, &write.ops), ..entry }
}

/// Like [`apply_entry`], with an injected bug: writes skip the epoch and key range checks.
pub(crate) fn apply_unchecked(meta: &mut PeerMeta, entry: &Entry, batch: &mut EncodedBatch) -> Applied {
    match Command::decode(entry) {
        Ok(Command::Write(write)) => {
            meta.applied_index = entry.index;
            meta.applied_term = entry.term;
            write_ops(&write.ops, batch, meta)
        }
        _ => apply_entry(meta, entry, batch),
    }
}

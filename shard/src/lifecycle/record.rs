//! Builds the log records of lifecycle events.

use base::RegionId;
use raftlog::{HardState, Lifecycle, LifecycleKind, LogEffect, LogEntry, Position, Record, Scope};

use crate::peer::{INITIAL_INDEX, PeerMeta, range_of};
use crate::raft::LogWriter;
use crate::types::RemovalRecord;

/// Builds a lifecycle record for `meta`'s peer.
pub(crate) fn lifecycle_record(
    event: u64,
    kind: LifecycleKind,
    meta: &PeerMeta,
    effects: Vec<LogEffect>,
    payload: &impl prost::Message,
) -> Record {
    let scope = Scope {
        conf_ver: meta.conf_ver(),
        version: meta.version(),
        start: meta.region.start_key.clone(),
        end: meta.region.end_key.clone(),
        applied: meta.applied_index,
        migration_number: meta.migration_number,
    };
    Record::Lifecycle(Lifecycle {
        event,
        kind,
        region: meta.region_id(),
        peer: meta.peer_id(),
        scope,
        effects,
        payload: payload.encode_to_vec().into(),
    })
}

/// Builds the record that removes a peer from this shard.
pub(crate) fn removal_record(event: u64, kind: LifecycleKind, meta: &PeerMeta) -> Record {
    let (start, end) = range_of(meta);
    let record =
        RemovalRecord { applied_index: meta.applied_index, start, end, migration_number: meta.migration_number };
    let ends = vec![LogEffect::End { region: meta.region_id(), peer: meta.peer_id() }];
    lifecycle_record(event, kind, meta, ends, &record)
}

/// Returns the effect that starts the log of `meta`'s peer after its applied index.
pub(crate) fn start_effect(meta: &PeerMeta, hard_state: HardState) -> LogEffect {
    start_effect_with(meta, hard_state, &[])
}

/// Like [`start_effect`], with `tail` as the first entries.
pub(crate) fn start_effect_with(meta: &PeerMeta, hard_state: HardState, tail: &[LogEntry]) -> LogEffect {
    LogEffect::Start {
        region: meta.region_id(),
        peer: meta.peer_id(),
        hard_state,
        truncated: Position { index: meta.applied_index, term: meta.applied_term },
        entries: tail.to_vec(),
    }
}

/// Returns the hard state of a new region's peers.
pub(crate) fn initial_hard_state() -> HardState {
    HardState { term: INITIAL_INDEX, vote: 0, commit: INITIAL_INDEX }
}

/// Returns the hard state of a peer whose log was just started with `state`. The log never reverts a term or vote,
/// including one cast while the peer was uninitialized.
pub(crate) fn logged_hard_state(log: &LogWriter, region: RegionId, state: HardState) -> HardState {
    log.raft_log().peer(region).and_then(|peer| peer.hard_state).unwrap_or(state)
}

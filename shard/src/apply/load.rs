//! Loads the peers and tombstones from the engine's Raft CF.

use base::{RegionId, StoreId};
use engine::{Engine, Tier};
use mvcc::Cf;
use prost::Message as _;
use proto::raft_serverpb;

use crate::peer::{ApplyExtra, ApplyHash, PeerMeta};
use crate::types::{
    AHEAD_OF_LOG_KEY, PeerExtra, SHARD_STATE_KEY, ShardState, TaskError, Tombstone, Tombstones, copy_key, merged_away,
    peer_extra_key,
};

/// The contents of the Raft CF.
pub(crate) struct RaftCfContents {
    pub(crate) metas: Vec<PeerMeta>,
    pub(crate) tombstones: Tombstones,
    /// The number of the last lifecycle event whose effects are in the engine.
    pub(crate) last_event: u64,
    /// See [`AHEAD_OF_LOG_KEY`].
    pub(crate) ahead_of: Option<u64>,
}

/// Reads all peers, the tombstones and the last event number from the Raft CF.
pub(crate) fn load(engine: &Engine, store: StoreId) -> Result<RaftCfContents, TaskError> {
    let snapshot = engine.snapshot();
    let get = |key: &[u8]| snapshot.get(Cf::Raft, key, Tier::Disk).map_err(TaskError::from);
    let last_event = match get(SHARD_STATE_KEY)? {
        Some(bytes) => ShardState::decode(bytes)?.last_event,
        None => 0,
    };
    let mut metas = Vec::new();
    let mut tombstones = Tombstones::new();
    // The keys of region states start with these two bytes, as in TiKV.
    let mut iter = snapshot.iter(Cf::Raft, &[0x01, 0x03], &[0x01, 0x04], Tier::Disk, false);
    let mut at = iter.seek(&[0x01, 0x03])?;
    while let Some((key, value)) = at {
        if let Some(region) = base::keys::decode_region_state(key) {
            let state = raft_serverpb::RegionLocalState::decode(value)?;
            if state.state() == raft_serverpb::PeerState::Tombstone {
                let destroyed = state.region.and_then(|region| PeerMeta::initial(region, store));
                let peer = destroyed.ok_or(TaskError::Inconsistent("a tombstone has no peer on this store"))?.peer_id();
                let extra = get(&peer_extra_key(region))?.map(PeerExtra::decode);
                let extra = extra.transpose()?;
                let target = state.merge_state.and_then(|merge| merge.target);
                let merged = extra.zip(target).map(|(extra, target)| merged_away(extra.initial_version, &target));
                tombstones.insert(region, Tombstone { peer, merged });
                at = iter.next()?;
                continue;
            }
            let applied =
                get(&base::keys::apply_state(region))?.ok_or(TaskError::Inconsistent("a region has no apply state"))?;
            let extra = get(&peer_extra_key(region))?.unwrap_or_default();
            metas.push(load_meta(state, &applied, &extra, store)?);
        }
        at = iter.next()?;
    }
    Ok(RaftCfContents { metas, tombstones, last_event, ahead_of: get(AHEAD_OF_LOG_KEY)?.map(u64::decode).transpose()? })
}

/// Reads the stamp of a migration's copy of `region`. See [`copy_key`].
pub(crate) fn load_copy_stamp(engine: &Engine, region: RegionId) -> Result<Option<u64>, TaskError> {
    let stored = engine.snapshot().get(Cf::Raft, &copy_key(region), Tier::Disk)?;
    Ok(stored.and_then(|bytes| bytes.first_chunk().copied()).map(u64::from_be_bytes))
}

fn load_meta(
    state: raft_serverpb::RegionLocalState,
    applied: &[u8],
    extra: &[u8],
    store: StoreId,
) -> Result<PeerMeta, TaskError> {
    let region = state.region.ok_or(TaskError::Inconsistent("a region state has no region"))?;
    let merge = state.merge_state;
    let ApplyExtra { apply_hash, stats } = ApplyExtra::decode(applied)?;
    let applied = raft_serverpb::RaftApplyState::decode(applied)?;
    let extra = PeerExtra::decode(extra)?;
    let mut meta =
        PeerMeta::initial(region, store).ok_or(TaskError::Inconsistent("a region has no peer on this store"))?;
    meta.applied_index = applied.applied_index;
    meta.applied_term = applied.commit_term;
    meta.apply_hash = ApplyHash::from_record(apply_hash, meta.region_id(), applied.applied_index);
    meta.migration_number = extra.migration_number;
    meta.approximate_bytes = extra.approximate_bytes;
    meta.approximate_keys = extra.approximate_keys;
    if let Some(stats) = &stats {
        meta.load_stats(stats);
    }
    meta.merge = merge.map(Box::new);
    if extra.initial_version > 0 {
        meta.initial_version = extra.initial_version;
    }
    Ok(meta)
}

#[cfg(test)]
mod tests {
    use engine::sim::SimEngine;

    use super::*;

    #[test]
    fn stored_mark_of_an_engine_ahead_of_its_log_is_read() {
        let engine = Engine::Sim(SimEngine::open(&Default::default(), 1, Default::default()).expect("opens"));
        let mut batch = engine.batch();
        batch.put(Cf::Raft, b"\x01\x06", b"\x08\xac\x02");
        engine.write(batch, engine::WriteMode::Blocking).expect("written");
        assert_eq!(load(&engine, StoreId(1)).expect("loads").ahead_of, Some(300));
    }
}

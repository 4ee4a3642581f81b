//! Full consistency check. The apply hash covers the applied changes; this check covers the data that the engine holds.
//!
//! The leader proposes TiKV's `ComputeHash`. Each replica takes an engine snapshot at that entry and hashes the
//! region's data on the blocking pool. The status page shows the result, which must be equal at equal indexes.
//!
//! Each replica runs GC independently, so the command carries a safe point and the hash excludes garbage at that point.
//! The hashes match unless a replica has collected at a higher safe point. The caller therefore takes PD's safe point,
//! which is the highest, and reads it again after a mismatch. The mismatch is real if it has not advanced.
//!
//! Raw data is hashed as clients see it, without old versions and without values that expire soon.

use std::collections::BTreeSet;
use std::rc::Rc;

use base::{RegionId, hash, keys};
use bytes::Bytes;
use engine::{EngineSnapshot, RegionView, Tier, TtlFilter, data_range};
use executor::Class;
use mvcc::raw::{RawMode, Step};
use mvcc::txn::{Sweep, TimeStamp};
use mvcc::{Cf, Modify};
use proto::{metapb, raft_cmdpb};
use raftstore::command;

use crate::peer::{PeerState, Proposal, header};
use crate::router::core::CoreHost;
use crate::router::message::Reply;
use crate::state::Shard;
use crate::types::{RegionError, RegionHash};

/// Bytes of keys and values hashed per blocking-pool job.
const SLICE_BYTES: u64 = 1 << 20;

/// Write records scanned for garbage before the range that they cover is hashed.
const SWEEP_RECORDS: u64 = 4096;

/// Raw values that expire within this many seconds are excluded: a compaction may drop them before a replica hashes.
const EXPIRY_MARGIN: u64 = 600;

/// Proposes `ComputeHash` for a region led by this shard, and returns the entry's index. The hash excludes garbage
/// at `safe_point`, or at this shard's safe point if that is higher.
pub async fn compute_hash(shard: &Shard, region: RegionId, safe_point: u64) -> Result<u64, RegionError> {
    let safe_point = safe_point.max(shard.ctx.engine.gc_context().safe_points().map_or(0, |points| points.highest()));
    let expiry = executor::unix_time().seconds() + EXPIRY_MARGIN;
    let data = {
        let peer = &*shard.peers.find(region)?;
        if !peer.is_leader() || !peer.role.readable {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
        }
        shard.check_writable(peer)?;
        let admin = raft_cmdpb::AdminRequest {
            cmd_type: raft_cmdpb::AdminCmdType::ComputeHash as i32,
            compute_hash: Some(raft_cmdpb::ComputeHashRequest {
                context: [safe_point, expiry].map(u64::to_be_bytes).concat().into(),
            }),
            ..Default::default()
        };
        command::encode_admin(&header(peer), admin)
    };
    let done = shard.propose(region, Proposal::Admin(data)).await?;
    Ok(done.index)
}

/// Starts hashing for the `ComputeHash` entry at `index`, which must be the last entry written to the engine.
pub(crate) fn start_hash(shard: &Rc<Shard>, peer: &mut PeerState, index: u64, safe_point: u64, expiry: u64) {
    peer.consistency.hashing = Some(index);
    // The compaction filter ignores snapshots, so pause it: later entries may turn hashed versions into garbage.
    let hold = shard.ctx.engine.gc_context().pause_filters();
    let (shard, snapshot) = (shard.clone(), shard.ctx.engine.snapshot());
    let (region, id, meta) = (peer.meta.region_id(), peer.meta.peer_id(), peer.meta.region.clone());
    let raw = RawFilter {
        ttl: shard.ctx.engine.ttl(),
        expiry,
        is_versioned: shard.ctx.config.versioned_raw_keys,
        key: Vec::new(),
    };
    executor::spawn_local(Class::Background, async move {
        let result = hash_all(snapshot, &meta, index, safe_point, raw).await;
        drop(hold);
        let mut peers = shard.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.meta.peer_id() == id) else { return };
        peer.consistency.hashing.take_if(|hashing| *hashing == index);
        match result {
            Ok(result) => peer.consistency.hashed = Some(Box::new(result)),
            Err(error) => tracing::warn!(%region, %error, "failed to hash a region"),
        }
    });
}

/// Hashes a region on the blocking pool, one slice per job.
async fn hash_all(
    snapshot: EngineSnapshot,
    region: &metapb::Region,
    index: u64,
    safe_point: u64,
    raw: RawFilter,
) -> Result<RegionHash, String> {
    let mut hasher = RegionHasher::new(snapshot, region, safe_point, raw);
    loop {
        let work = move || {
            let is_done = hasher.step();
            (hasher, is_done)
        };
        let is_done;
        (hasher, is_done) = executor::blocking(Class::Background, work).await;
        if is_done? {
            let hash = format!("{:016x}", hasher.sums.into_iter().fold(0, hash::fold));
            return Ok(RegionHash { index, safe_point, hash, keys: hasher.keys, bytes: hasher.bytes });
        }
    }
}

/// Excludes the raw entries that a replica may have removed already.
struct RawFilter {
    ttl: Option<TtlFilter>,
    expiry: u64,
    is_versioned: bool,
    /// The last raw key, without its version.
    key: Vec<u8>,
}

impl RawFilter {
    /// Returns whether to exclude an entry. Must be called for the entries of the default CF in key order.
    fn skips(&mut self, key: &[u8], value: &[u8]) -> bool {
        if self.is_versioned && key.starts_with(b"zr") {
            let unversioned = &key[..key.len().saturating_sub(mvcc::txn::key::TS_BYTES)];
            if self.key == unversioned {
                return true;
            }
            self.key = unversioned.to_vec();
            if value == RawMode::tombstone() {
                return true;
            }
        }
        self.ttl.as_ref().and_then(|ttl| ttl.expiry(key, value)).is_some_and(|expiry| expiry <= self.expiry)
    }
}

/// Hashes a region incrementally: finds the garbage up to some key, then hashes all CFs up to that key.
struct RegionHasher {
    view: RegionView,
    sweep: Sweep,
    raw: RawFilter,
    garbage: BTreeSet<(Cf, Bytes)>,
    /// The engine key before which everything is hashed.
    hashed_to: Vec<u8>,
    /// The engine key before which the garbage is known.
    swept_to: Vec<u8>,
    end: Vec<u8>,
    /// The index of the CF being hashed.
    cf_index: usize,
    /// The key at which hashing resumes.
    resume_key: Vec<u8>,
    /// One hash per CF, so that the result does not depend on the slice boundaries.
    sums: [u64; Cf::DATA.len()],
    keys: u64,
    bytes: u64,
}

impl RegionHasher {
    fn new(snapshot: EngineSnapshot, region: &metapb::Region, safe_point: u64, raw: RawFilter) -> RegionHasher {
        let (start, end) = (region.start_key.clone(), region.end_key.clone());
        let (lower, upper) = data_range(&start, &end);
        RegionHasher {
            sweep: Sweep::new(TimeStamp(safe_point), &start, &end),
            view: RegionView::new(snapshot, Tier::Disk, start, end).fill_cache(false),
            raw,
            garbage: BTreeSet::new(),
            hashed_to: lower.clone(),
            swept_to: lower.clone(),
            end: upper,
            cf_index: Cf::DATA.len(),
            resume_key: lower,
            sums: [0; Cf::DATA.len()],
            keys: 0,
            bytes: 0,
        }
    }

    /// Processes one slice. Returns `true` when the region is hashed. Blocks on I/O.
    fn step(&mut self) -> Result<bool, String> {
        if self.cf_index == Cf::DATA.len() {
            return self.sweep_next();
        }
        let cf = Cf::DATA[self.cf_index];
        let mut iter = self.view.snapshot().iter(cf, &self.resume_key, &self.swept_to, Tier::Disk, false);
        let limit = self.bytes + SLICE_BYTES;
        let mut entry = iter.seek(&self.resume_key).map_err(|error| error.to_string())?;
        while let Some((key, value)) = entry {
            if self.bytes >= limit {
                self.resume_key = key.to_vec();
                return Ok(false);
            }
            let is_garbage = keys::origin_key(key).is_some_and(|key| {
                !self.garbage.is_empty() && self.garbage.contains(&(cf, Bytes::copy_from_slice(key)))
            });
            if !(is_garbage || (cf == Cf::Default && self.raw.skips(key, value))) {
                let sum = &mut self.sums[self.cf_index];
                *sum = hash::fold_bytes(hash::fold_bytes(*sum, key), value);
                self.bytes += (key.len() + value.len()) as u64;
                self.keys += 1;
            }
            entry = iter.next().map_err(|error| error.to_string())?;
        }
        self.cf_index += 1;
        self.resume_key.clone_from(&self.hashed_to);
        Ok(false)
    }

    /// Finds the garbage in the next range, once all CFs are hashed up to `swept_to`.
    fn sweep_next(&mut self) -> Result<bool, String> {
        if self.swept_to == self.end {
            return Ok(true);
        }
        self.hashed_to.clone_from(&self.swept_to);
        let step = self.sweep.step(&self.view, SWEEP_RECORDS).map_err(|error| error.to_string())?;
        let frontier = self.sweep.frontier().map(keys::data_key);
        let until = frontier.filter(|_| step == Step::More).unwrap_or_else(|| self.end.clone());
        self.swept_to = until.max(std::mem::take(&mut self.swept_to));
        let at = keys::origin_key(&self.hashed_to).unwrap_or_default();
        self.garbage.retain(|(_, key)| key.as_ref() >= at);
        self.garbage.extend(self.sweep.drain().into_iter().filter_map(|change| match change {
            Modify::Delete { cf, key } => Some((cf, key)),
            Modify::Put { .. } | Modify::DeleteRange { .. } => None,
        }));
        self.cf_index = 0;
        self.resume_key.clone_from(&self.hashed_to);
        Ok(false)
    }
}

/// Handles the status port's request for a consistency check, on the region's core.
pub fn start_check(host: &Rc<CoreHost>, region: RegionId, safe_point: u64, reply: Reply<Result<u64, String>>) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let result = match host.local(region) {
            Ok(shard) => compute_hash(&shard, region, safe_point).await,
            Err(error) => Err(error),
        };
        reply.send(result.map_err(|error| error.to_string()));
    });
}

//! A full comparison of a region's replicas: what the chain (`chain.rs`) cannot see, since it hashes what was applied and
//! not what the engine has kept.
//!
//! The leader proposes TiKV's `ComputeHash`. Each replica that applies it takes an engine snapshot of exactly that
//! state, and hashes all keys and values of the region on helpers. What it finds is shown with the region on the status
//! page: replicas with the same index must have the same hash.
//!
//! Replicas collect garbage each by itself, so the command carries a safe point, and each hashes what a collection there
//! would leave. That is the same everywhere if no replica has collected at a higher one. Whoever compares asks the
//! placement driver before, whose safe point is the highest, and if they differ once more: while it is the same as before
//! there was no higher one.
//!
//! Raw data is compared as clients see it, without old versions and without values that expire soon.

use std::collections::BTreeSet;
use std::rc::Rc;

use base::{RegionId, hash, keys};
use bytes::Bytes;
use executor::Class;
use mvcc::raw::{RawMode, Step};
use mvcc::txn::{Sweep, TimeStamp};
use mvcc::{Cf, Modify};
use proto::{metapb, raft_cmdpb};
use raftstore::command;

use super::error::RegionError;
use super::host::CoreHost;
use super::mail::Reply;
use super::peer::PeerState;
use super::proposal::Body;
use super::shard::{Shard, header};
use engine::{EngineSnapshot, RegionView, Tier, TtlFilter, data_range};

/// Bytes of keys and values that a helper hashes in one go.
const TRIP_BYTES: u64 = 1 << 20;
/// Write records that are looked at for garbage before what is below them is hashed.
const SWEEP_RECORDS: u64 = 4096;

/// Raw values that expire within so many seconds are left out: a replica may have compacted them away by the time that it hashes.
const EXPIRY_MARGIN: u64 = 600;

/// All of a region's data at one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RegionHash {
    /// The entry up to which the data were applied.
    pub index: u64,
    /// What is garbage at this safe point was left out.
    pub safe_point: u64,
    /// Over families, keys and values in their order; hexadecimal.
    pub hash: String,
    /// Keys of all families.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

impl Shard {
    /// Has all replicas of a region that leads here hash their data, without what is garbage at `safe_point`, or at this
    /// shard's if that is higher; answers with the index at which they do.
    ///
    /// # Errors
    /// What a write can meet.
    pub async fn compute_hash(&self, region: RegionId, safe_point: u64) -> Result<u64, RegionError> {
        let safe_point = safe_point.max(self.engine.garbage().safe_points().map_or(0, |points| points.highest()));
        let expiry = executor::unix_time().seconds() + EXPIRY_MARGIN;
        let data = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            if !peer.leads() || !peer.readable {
                return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
            }
            self.check_writable(peer)?;
            let admin = raft_cmdpb::AdminRequest {
                cmd_type: raft_cmdpb::AdminCmdType::ComputeHash as i32,
                compute_hash: Some(raft_cmdpb::ComputeHashRequest {
                    context: [safe_point, expiry].map(u64::to_be_bytes).concat().into(),
                }),
                ..Default::default()
            };
            command::encode_admin(&header(peer), admin)
        };
        let done = self.propose(region, Body::Admin(data)).await.map_err(|_| RegionError::Undetermined)??;
        Ok(done.index)
    }

    /// The entry at `index` asks for the hash, and is the last one that the engine holds.
    pub(crate) fn begin_hash(self: &Rc<Self>, peer: &mut PeerState, index: u64, safe_point: u64, expiry: u64) {
        peer.hashing = Some(index);
        // Compactions pass over snapshots: what they drop after this one may be garbage by entries behind `index` only.
        let hold = self.engine.garbage().hold();
        let (shard, snapshot) = (self.clone(), self.engine.snapshot());
        let (region, id, meta) = (peer.meta.region_id(), peer.meta.peer_id(), peer.meta.region.clone());
        let raw =
            RawFilter { ttl: self.engine.ttl(), expiry, is_versioned: self.config.versioned_raw_keys, key: Vec::new() };
        executor::spawn_local(Class::Background, async move {
            let found = hash_all(snapshot, &meta, index, safe_point, raw).await;
            drop(hold);
            let mut peers = shard.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region).filter(|peer| peer.meta.peer_id() == id) else { return };
            peer.hashing.take_if(|hashing| *hashing == index);
            match found {
                Ok(found) => peer.hashed = Some(Box::new(found)),
                Err(error) => tracing::warn!(%region, %error, "region could not be hashed"),
            }
        });
    }
}

async fn hash_all(
    snapshot: EngineSnapshot,
    region: &metapb::Region,
    index: u64,
    safe_point: u64,
    raw: RawFilter,
) -> Result<RegionHash, String> {
    let mut hashing = Hashing::new(snapshot, region, safe_point, raw);
    loop {
        let work = move || {
            let is_done = hashing.go_on();
            (hashing, is_done)
        };
        let is_done;
        (hashing, is_done) = executor::blocking(Class::Background, work).await;
        if is_done? {
            let hash = format!("{:016x}", hashing.sums.into_iter().fold(0, hash::fold));
            return Ok(RegionHash { index, safe_point, hash, keys: hashing.keys, bytes: hashing.bytes });
        }
    }
}

/// Leaves out the raw entries that a replica may have removed already.
struct RawFilter {
    ttl: Option<TtlFilter>,
    expiry: u64,
    is_versioned: bool,
    /// The last raw key, without its version.
    key: Vec<u8>,
}

impl RawFilter {
    /// Takes the entries of the default CF in order.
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

/// A region's hash under way: garbage is looked for up to some key, then all families are hashed up to there.
struct Hashing {
    view: RegionView,
    sweep: Sweep,
    raw: RawFilter,
    garbage: BTreeSet<(Cf, Bytes)>,
    /// Engine keys: what lies before is hashed, what lies before `until` is swept.
    at: Vec<u8>,
    until: Vec<u8>,
    end: Vec<u8>,
    /// The family that is hashed, and from where on.
    family: usize,
    from: Vec<u8>,
    /// Of each family, so that it does not matter where it is cut.
    sums: [u64; Cf::DATA.len()],
    keys: u64,
    bytes: u64,
}

impl Hashing {
    fn new(snapshot: EngineSnapshot, region: &metapb::Region, safe_point: u64, raw: RawFilter) -> Hashing {
        let (start, end) = (region.start_key.clone(), region.end_key.clone());
        let (lower, upper) = data_range(&start, &end);
        Hashing {
            sweep: Sweep::new(TimeStamp(safe_point), &start, &end),
            view: RegionView::new(snapshot, Tier::Disk, start, end).fill_cache(false),
            raw,
            garbage: BTreeSet::new(),
            at: lower.clone(),
            until: lower.clone(),
            end: upper,
            family: Cf::DATA.len(),
            from: lower,
            sums: [0; Cf::DATA.len()],
            keys: 0,
            bytes: 0,
        }
    }

    /// Takes a part; true when all is hashed. Helpers only.
    fn go_on(&mut self) -> Result<bool, String> {
        if self.family == Cf::DATA.len() {
            return self.sweep_on();
        }
        let cf = Cf::DATA[self.family];
        let mut iter = self.view.snapshot().iter(cf, &self.from, &self.until, Tier::Disk, false);
        let enough = self.bytes + TRIP_BYTES;
        let mut entry = iter.seek(&self.from).map_err(|error| error.to_string())?;
        while let Some((key, value)) = entry {
            if self.bytes >= enough {
                self.from = key.to_vec();
                return Ok(false);
            }
            let is_garbage = keys::origin_key(key).is_some_and(|key| {
                !self.garbage.is_empty() && self.garbage.contains(&(cf, Bytes::copy_from_slice(key)))
            });
            if !(is_garbage || (cf == Cf::Default && self.raw.skips(key, value))) {
                let sum = &mut self.sums[self.family];
                *sum = hash::fold_bytes(hash::fold_bytes(*sum, key), value);
                self.bytes += (key.len() + value.len()) as u64;
                self.keys += 1;
            }
            entry = iter.next().map_err(|error| error.to_string())?;
        }
        self.family += 1;
        self.from.clone_from(&self.at);
        Ok(false)
    }

    /// All families are hashed up to where garbage is known: looks for it further on.
    fn sweep_on(&mut self) -> Result<bool, String> {
        if self.until == self.end {
            return Ok(true);
        }
        self.at.clone_from(&self.until);
        let step = self.sweep.step(&self.view, SWEEP_RECORDS).map_err(|error| error.to_string())?;
        let frontier = self.sweep.frontier().map(keys::data_key);
        let until = frontier.filter(|_| step == Step::More).unwrap_or_else(|| self.end.clone());
        self.until = until.max(std::mem::take(&mut self.until));
        let at = keys::origin_key(&self.at).unwrap_or_default();
        self.garbage.retain(|(_, key)| key.as_ref() >= at);
        self.garbage.extend(self.sweep.drain().into_iter().filter_map(|change| match change {
            Modify::Delete { cf, key } => Some((cf, key)),
            Modify::Put { .. } | Modify::DeleteRange { .. } => None,
        }));
        self.family = 0;
        self.from.clone_from(&self.at);
        Ok(false)
    }
}

/// At the core of a region: what the status port asks for.
pub fn begin(host: &Rc<CoreHost>, region: RegionId, safe_point: u64, reply: Reply<Result<u64, String>>) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let result = match host.local(region) {
            Ok(shard) => shard.compute_hash(region, safe_point).await,
            Err(error) => Err(error),
        };
        reply.send(result.map_err(|error| error.to_string()));
    });
}

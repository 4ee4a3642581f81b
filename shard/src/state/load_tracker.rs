//! Collects the load of a shard's active peers, and the samples of its hot regions.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{RegionId, ShardId};
use mvcc::txn::key::TS_BYTES;
use raftstore::command::{CfName, WriteOp};

use crate::state::check_lists::Check;
use crate::state::peer_table::PeerTable;
use crate::types::{Load, PeerLoad};

/// A request with a longer key is not sampled.
const SAMPLE_KEY_BYTES_MAX: usize = 4096;

/// The keys that a request accessed, encoded like region bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) start: Vec<u8>,
    /// The exclusive end; empty means unbounded.
    pub(crate) end: Vec<u8>,
}

impl Sample {
    pub(crate) fn of_key(key: &[u8]) -> Sample {
        Sample { start: key.to_vec(), end: [key, &[0]].concat() }
    }

    /// Returns the key or range of a write, without the timestamp of a version.
    fn of_write(op: &WriteOp) -> Sample {
        match op {
            WriteOp::Put { cf, key, .. } | WriteOp::Delete { cf, key } => {
                let encoded_len = base::codec::decode_memcomparable(key).ok().map(|(_, len)| len);
                let unversioned = encoded_len.filter(|len| *cf != CfName::Lock && len + TS_BYTES == key.len());
                Sample::of_key(&key[..unversioned.unwrap_or(key.len())])
            }
            WriteOp::DeleteRange { start, end, .. } => Sample { start: start.to_vec(), end: end.to_vec() },
        }
    }
}

/// The load of a region and of its shard over some rounds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundLoad {
    pub(crate) load: Load,
    pub(crate) elapsed: Duration,
    pub(crate) shard_units: u64,
}

/// The samples of a region since it became hot.
#[derive(Debug, Default)]
pub(crate) struct HotRegion {
    /// The version of the range that the samples belong to.
    pub(crate) version: u64,
    /// The load and the samples of the last rounds, oldest first.
    pub(crate) rounds: VecDeque<(RoundLoad, Vec<Sample>)>,
    /// A uniform selection from the `offered` samples of the current round.
    current: Vec<Sample>,
    offered: u64,
}

impl HotRegion {
    pub(crate) fn new(version: u64) -> HotRegion {
        HotRegion { version, ..HotRegion::default() }
    }

    /// Ends the current round, and keeps the last `rounds_max`. Returns the sum of their loads.
    pub(crate) fn finish_round(&mut self, round: RoundLoad, rounds_max: u64) -> RoundLoad {
        self.rounds.push_back((round, std::mem::take(&mut self.current)));
        self.offered = 0;
        while self.rounds.len() as u64 > rounds_max {
            self.rounds.pop_front();
        }
        self.rounds.iter().fold(RoundLoad::default(), |sum, (round, _)| RoundLoad {
            load: sum.load.combine(round.load, u64::saturating_add),
            elapsed: sum.elapsed + round.elapsed,
            shard_units: sum.shard_units + round.shard_units,
        })
    }

    /// Reservoir sampling, with room for `samples_max`.
    fn offer(&mut self, samples_max: u64, sample: impl FnOnce() -> Sample) {
        self.offered += 1;
        let is_full = self.current.len() as u64 >= samples_max;
        let slot = if is_full { executor::with_rng(|prng| prng.below(self.offered)) } else { 0 };
        let fits = |sample: &Sample| sample.start.len().max(sample.end.len()) <= SAMPLE_KEY_BYTES_MAX;
        let Some(sample) = (slot < samples_max).then(sample).filter(fits) else { return };
        match self.current.get_mut(slot as usize).filter(|_| is_full) {
            Some(replaced) => *replaced = sample,
            None => self.current.push(sample),
        }
    }
}

/// The load that has been taken from the peers' counters. Each of its two readers resets its own copy.
#[derive(Default)]
pub(crate) struct LoadTracker {
    /// The load since the last round of the split check.
    round: RefCell<BTreeMap<RegionId, Load>>,
    /// The load since the last report to core 0.
    unreported: RefCell<BTreeMap<RegionId, Load>>,
    hot: RefCell<BTreeMap<RegionId, HotRegion>>,
}

impl LoadTracker {
    /// Returns the load of the active regions since the last call.
    pub(crate) fn take_round(&self, peers: &PeerTable) -> BTreeMap<RegionId, Load> {
        self.collect(peers);
        self.round.take()
    }

    /// Returns the load of the active peers since the last call.
    pub(crate) fn take_report(&self, shard: ShardId, peers: &PeerTable) -> Vec<PeerLoad> {
        self.collect(peers);
        let describe = |(region, load)| {
            let peer = peers.find(region).ok()?;
            Some(PeerLoad { shard, region, is_leader: peer.is_leader(), size_bytes: peer.meta.approximate_bytes, load })
        };
        self.unreported.take().into_iter().filter_map(describe).collect()
    }

    fn collect(&self, peers: &PeerTable) {
        let (mut round, mut unreported) = (self.round.borrow_mut(), self.unreported.borrow_mut());
        let (active, checks) = (peers.take_loaded(), &peers.checks);
        let mut peers = peers.borrow_mut();
        for region in active {
            let Some(peer) = peers.get_mut(&region) else { continue };
            let load = peer.activity.load.take();
            // Reads leave a peer asleep.
            checks.keep(Check::Report, region);
            peer.activity.traffic.reads += load.reads;
            peer.activity.traffic.writes += load.writes;
            *round.entry(region).or_default() += load;
            *unreported.entry(region).or_default() += load;
        }
    }

    /// Borrows the regions that are being sampled.
    pub(crate) fn hot_regions(&self) -> RefMut<'_, BTreeMap<RegionId, HotRegion>> {
        self.hot.borrow_mut()
    }

    /// Offers a sample of `region`, which keeps `samples_max` per round.
    pub(crate) fn sample(&self, region: RegionId, samples_max: u64, sample: impl FnOnce() -> Sample) {
        if let Some(hot) = self.hot.borrow_mut().get_mut(&region) {
            hot.offer(samples_max, sample);
        }
    }

    /// Offers the keys of a write as samples.
    #[cold]
    pub(crate) fn sample_write(&self, region: RegionId, samples_max: u64, ops: &[WriteOp]) {
        ops.iter().for_each(|op| self.sample(region, samples_max, || Sample::of_write(op)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_versions_of_a_key_are_the_same_sample() {
        let encoded = base::codec::memcomparable(b"key");
        let versioned = [&encoded[..], &[7; TS_BYTES]].concat();
        for (cf, key, expected) in [
            (CfName::Write, &versioned[..], &encoded[..]),
            (CfName::Default, &versioned, &encoded),
            (CfName::Lock, &encoded, &encoded),
            (CfName::Default, b"a raw key of API V1", b"a raw key of API V1"),
        ] {
            let op = WriteOp::Delete { cf, key: key.to_vec().into() };
            assert_eq!(Sample::of_write(&op), Sample::of_key(expected), "{cf:?} {key:?}");
        }
    }
}

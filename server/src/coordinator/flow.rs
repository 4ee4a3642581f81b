//! Read and write flow statistics for store heartbeats.
//!
//! The cores report their load at another interval than the store, and PD attributes each sum to the interval of its
//! heartbeat. Each sum is therefore spread evenly over as long a period as it was counted in. No flow is lost, and a
//! steady load appears steady.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::RegionId;
use proto::pdpb;
use shard::{Load, PeerLoad};

/// The number of peers that a store heartbeat lists for each of [`RANKINGS`]. PD needs only the hot ones.
const PEERS_PER_RANKING: usize = 250;
/// The measures by which PD finds hot peers.
const RANKINGS: [fn(&Load) -> u64; 4] =
    [|load| load.read_bytes, |load| load.read_keys, |load| load.reads, |load| load.written_bytes];
/// The longest period over which a sum is spread.
const SECONDS_MAX: u64 = 600;

/// Flow that has not been reported yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PendingFlow {
    load: Load,
    /// The period over which the remainder is spread.
    seconds: u64,
}

impl PendingFlow {
    /// Removes and returns the load that falls into the next `seconds`.
    fn take(&mut self, seconds: u64) -> Load {
        let left = self.seconds.saturating_sub(seconds);
        // The product may overflow 64 bits.
        let keep = |sum: u64, _| (u128::from(sum) * u128::from(left) / u128::from(self.seconds.max(1))) as u64;
        let kept = self.load.combine(Load::default(), keep);
        let taken = self.load.combine(kept, u64::saturating_sub);
        *self = PendingFlow { load: kept, seconds: left };
        taken
    }
}

/// The flow of each peer that had load since the last store heartbeat.
#[derive(Default)]
pub(crate) struct FlowStats {
    pending: RefCell<BTreeMap<RegionId, PendingFlow>>,
    total: Cell<Load>,
}

impl FlowStats {
    /// Records the load that a peer had over `seconds`.
    pub(crate) fn record(&self, peer: &PeerLoad, seconds: u64) {
        self.total.update(|total| total.combine(peer.load, u64::wrapping_add));
        let mut flows = self.pending.borrow_mut();
        let flow = flows.entry(peer.region).or_default();
        flow.load += peer.load;
        flow.seconds = flow.seconds.max(seconds.min(SECONDS_MAX));
    }

    /// Returns the load of all peers since the node started.
    pub(crate) fn total(&self) -> Load {
        self.total.get()
    }

    /// Fills in the flow of a store heartbeat that covers `seconds`. As in TiKV, it includes the writes of followers.
    pub(crate) fn drain_into(&self, stats: &mut pdpb::StoreStats, seconds: u64) {
        let mut flows = self.pending.borrow_mut();
        let peers: Vec<(RegionId, Load)> = flows.iter_mut().map(|(id, flow)| (*id, flow.take(seconds))).collect();
        flows.retain(|_, flow| flow.load != Load::default());
        let mut total = Load::default();
        peers.iter().for_each(|(_, load)| total += *load);
        (stats.bytes_written, stats.keys_written) = (total.written_bytes, total.written_keys);
        (stats.bytes_read, stats.keys_read) = (total.read_bytes, total.read_keys);
        stats.query_stats = Some(total.query_stats());
        let hot: BTreeSet<RegionId> = RANKINGS.into_iter().flat_map(|measure| hottest(&peers, measure)).collect();
        stats.peer_stats = peers.iter().filter(|(region, _)| hot.contains(region)).map(peer_stat).collect();
    }
}

fn hottest(peers: &[(RegionId, Load)], measure: fn(&Load) -> u64) -> impl Iterator<Item = RegionId> + use<> {
    let measured = peers.iter().map(|(region, load)| (Reverse(measure(load)), *region));
    let mut ranked: Vec<_> = measured.filter(|(Reverse(value), _)| *value > 0).collect();
    ranked.sort_unstable();
    ranked.into_iter().take(PEERS_PER_RANKING).map(|(_, region)| region)
}

fn peer_stat((region, load): &(RegionId, Load)) -> pdpb::PeerStat {
    pdpb::PeerStat {
        region_id: region.0,
        read_bytes: load.read_bytes,
        read_keys: load.read_keys,
        written_bytes: load.written_bytes,
        written_keys: load.written_keys,
        query_stats: Some(load.query_stats()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(flow: &FlowStats, region: u64, load: Load, seconds: u64) {
        let peer = PeerLoad { shard: base::ShardId(0), region: RegionId(region), is_leader: true, size_bytes: 0, load };
        flow.record(&peer, seconds);
    }

    fn drain(flow: &FlowStats, seconds: u64) -> pdpb::StoreStats {
        let mut stats = pdpb::StoreStats::default();
        flow.drain_into(&mut stats, seconds);
        stats
    }

    #[test]
    fn one_minute_of_reads_is_reported_in_six_equal_parts() {
        let flow = FlowStats::default();
        record(&flow, 7, Load { reads: 12, read_keys: 60, read_bytes: 6000, ..Load::default() }, 60);
        for _ in 0..6 {
            let stats = drain(&flow, 10);
            assert_eq!((stats.bytes_read, stats.keys_read), (1000, 10));
            let peer = &stats.peer_stats[0];
            assert_eq!((peer.region_id, peer.read_bytes, peer.query_stats.map(|stats| stats.get)), (7, 1000, Some(2)));
        }
        let stats = drain(&flow, 10);
        assert_eq!((stats.bytes_read, stats.peer_stats.len()), (0, 0));
    }

    #[test]
    fn no_flow_is_lost_with_irregular_intervals() {
        let flow = FlowStats::default();
        let (mut recorded, mut reported) = (0, 0);
        for round in 1..100 {
            record(&flow, round % 5, Load { written_bytes: round * 1001, ..Load::default() }, round % 7 + 1);
            recorded += round * 1001;
            reported += drain(&flow, round % 3 + 1).bytes_written;
        }
        assert_eq!(reported + drain(&flow, 100).bytes_written, recorded);
    }

    #[test]
    fn only_the_hottest_peers_of_each_ranking_are_reported() {
        let flow = FlowStats::default();
        for region in 0..2000 {
            record(&flow, region, Load { read_bytes: region + 1, reads: 2000 - region, ..Load::default() }, 1);
        }
        let reported: Vec<u64> = drain(&flow, 1).peer_stats.iter().map(|peer| peer.region_id).collect();
        assert_eq!(reported, (0..250).chain(1750..2000).collect::<Vec<u64>>());
    }
}

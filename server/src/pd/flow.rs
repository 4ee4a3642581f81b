//! Read and write flow statistics for store heartbeats.
//!
//! Leaders report their flow once a minute by default, but the store reports every ten seconds, and PD attributes each
//! sum to the interval of its heartbeat. Each sum is therefore spread evenly over as long a period as it was counted
//! in. No flow is lost, and a steady load appears steady.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proto::pdpb;

/// The maximum number of regions with read statistics in a store heartbeat. PD needs only the hot ones.
const READ_PEERS_MAX: usize = 500;
/// The longest period over which a sum is spread. A longer interval may result from a clock change.
const SECONDS_MAX: u64 = 600;

/// Flow that has not been reported yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PendingFlow {
    bytes: u64,
    keys: u64,
    /// The period over which the remainder is spread.
    seconds: u64,
}

impl PendingFlow {
    /// Adds flow that was counted over `seconds`.
    fn add(&mut self, bytes: u64, keys: u64, seconds: u64) {
        self.bytes += bytes;
        self.keys += keys;
        self.seconds = self.seconds.max(seconds.min(SECONDS_MAX));
    }

    /// Removes and returns the bytes and keys that fall into the next `seconds`.
    fn take(&mut self, seconds: u64) -> (u64, u64) {
        let left = self.seconds.saturating_sub(seconds);
        // The product may overflow 64 bits.
        let keep = |sum: u64| u64::try_from(u128::from(sum) * u128::from(left) / u128::from(self.seconds.max(1)));
        let (bytes, keys) = (keep(self.bytes).unwrap_or(0), keep(self.keys).unwrap_or(0));
        let reported = (self.bytes - bytes, self.keys - keys);
        *self = PendingFlow { bytes, keys, seconds: left };
        reported
    }

    fn is_empty(&self) -> bool {
        self.bytes == 0 && self.keys == 0
    }
}

/// The flow of the whole store, and the read flow of each region. Bounded by the number of recent local leaders.
#[derive(Default)]
pub(crate) struct FlowStats(RefCell<Flows>);

#[derive(Default)]
struct Flows {
    writes: PendingFlow,
    reads: PendingFlow,
    region_reads: BTreeMap<u64, PendingFlow>,
}

impl FlowStats {
    /// Records the `(bytes, keys)` that a region's leader wrote and read over `seconds`.
    pub(crate) fn record(&self, region: u64, written: (u64, u64), read: (u64, u64), seconds: u64) {
        let mut flows = self.0.borrow_mut();
        flows.writes.add(written.0, written.1, seconds);
        flows.reads.add(read.0, read.1, seconds);
        if read != (0, 0) {
            flows.region_reads.entry(region).or_default().add(read.0, read.1, seconds);
        }
    }

    /// Fills in the flow of a store heartbeat that covers `seconds`.
    pub(crate) fn drain_into(&self, stats: &mut pdpb::StoreStats, seconds: u64) {
        let mut flows = self.0.borrow_mut();
        (stats.bytes_written, stats.keys_written) = flows.writes.take(seconds);
        (stats.bytes_read, stats.keys_read) = flows.reads.take(seconds);
        let peer_stat = |(&region_id, flow): (&u64, &mut PendingFlow)| {
            let (read_bytes, read_keys) = flow.take(seconds);
            pdpb::PeerStat { region_id, read_bytes, read_keys, ..Default::default() }
        };
        let mut peers: Vec<_> = flows.region_reads.iter_mut().map(peer_stat).collect();
        peers.sort_by_key(|peer| std::cmp::Reverse(peer.read_bytes));
        peers.truncate(READ_PEERS_MAX);
        stats.peer_stats = peers;
        flows.region_reads.retain(|_, flow| !flow.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_minute_of_reads_is_reported_in_six_equal_parts() {
        let flow = FlowStats::default();
        flow.record(7, (0, 0), (6000, 60), 60);
        for _ in 0..6 {
            let mut stats = pdpb::StoreStats::default();
            flow.drain_into(&mut stats, 10);
            assert_eq!((stats.bytes_read, stats.keys_read), (1000, 10));
            assert_eq!((stats.peer_stats[0].region_id, stats.peer_stats[0].read_bytes), (7, 1000));
        }
        let mut stats = pdpb::StoreStats::default();
        flow.drain_into(&mut stats, 10);
        assert_eq!((stats.bytes_read, stats.peer_stats.len()), (0, 0));
    }

    #[test]
    fn no_flow_is_lost_with_irregular_intervals() {
        let flow = FlowStats::default();
        let (mut recorded, mut reported) = (0, 0);
        for round in 1..100 {
            flow.record(round % 5, (round * 1001, round), (0, 0), round % 7 + 1);
            recorded += round * 1001;
            let mut stats = pdpb::StoreStats::default();
            flow.drain_into(&mut stats, round % 3 + 1);
            reported += stats.bytes_written;
            assert!(stats.peer_stats.is_empty(), "nothing was read");
        }
        let mut stats = pdpb::StoreStats::default();
        flow.drain_into(&mut stats, 100);
        assert_eq!(reported + stats.bytes_written, recorded);
    }

    #[test]
    fn only_the_hottest_regions_are_reported() {
        let flow = FlowStats::default();
        for region in 0..2000 {
            flow.record(region, (0, 0), (region + 1, 1), 1);
        }
        let mut stats = pdpb::StoreStats::default();
        flow.drain_into(&mut stats, 1);
        assert_eq!(stats.peer_stats.len(), READ_PEERS_MAX);
        assert_eq!(stats.peer_stats[0].region_id, 1999);
        assert!(stats.peer_stats.iter().all(|peer| peer.region_id >= 1500));
    }
}

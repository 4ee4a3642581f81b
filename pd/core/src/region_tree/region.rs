//! A region's metadata and last reported state.

use proto::{metapb, pdpb};

/// Interval assumed for a heartbeat that has none: the nodes' region heartbeat interval.
const DEFAULT_INTERVAL_S: u64 = 60;

/// A region's flow since its previous heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Flow {
    pub bytes_written: u64,
    pub bytes_read: u64,
    pub keys_written: u64,
    pub keys_read: u64,
    pub write_queries: u64,
    pub read_queries: u64,
}

/// Returns the number of requests that write.
pub fn write_queries(stats: Option<pdpb::QueryStats>) -> u64 {
    let q = stats.unwrap_or_default();
    [q.put, q.delete, q.delete_range, q.prewrite, q.commit, q.rollback].into_iter().fold(0, u64::saturating_add)
}

/// Returns the number of requests that read.
pub fn read_queries(stats: Option<pdpb::QueryStats>) -> u64 {
    let q = stats.unwrap_or_default();
    [q.get, q.scan, q.coprocessor].into_iter().fold(0, u64::saturating_add)
}

/// One region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Region {
    /// The metadata.
    pub meta: metapb::Region,
    /// The leader; `None` until one has reported.
    pub leader: Option<metapb::Peer>,
    /// Peers that have not responded to the leader for a long time.
    pub down_peers: Vec<pdpb::PeerStats>,
    /// Peers that still need a snapshot.
    pub pending_peers: Vec<metapb::Peer>,
    /// The Raft term of the last heartbeat; 0 until a leader has reported.
    pub term: u64,
    /// Approximate size in bytes; 0 if unknown, 1 if empty.
    pub approximate_size: u64,
    /// Approximate key count; 0 if unknown.
    pub approximate_keys: u64,
    /// The flow of the last heartbeat.
    pub flow: Flow,
    /// The interval that the last heartbeat covers, in Unix seconds.
    pub interval: Option<pdpb::TimeInterval>,
    /// Time of the last heartbeat in Unix seconds; 0 if there was none.
    pub reported_s: u64,
}

impl Region {
    /// Builds a region from a heartbeat. A size or key count of 0 keeps the known value.
    pub(super) fn from_heartbeat(request: &pdpb::RegionHeartbeatRequest, known: Option<&Region>, now_s: u64) -> Region {
        let or_known = |given: u64, known: Option<u64>| if given == 0 { known.unwrap_or(0) } else { given };
        Region {
            meta: request.region.clone().unwrap_or_default(),
            leader: request.leader.filter(|leader| leader.id != 0),
            down_peers: request.down_peers.clone(),
            pending_peers: request.pending_peers.clone(),
            term: request.term,
            approximate_size: or_known(request.approximate_size, known.map(|known| known.approximate_size)),
            approximate_keys: or_known(request.approximate_keys, known.map(|known| known.approximate_keys)),
            flow: Flow {
                bytes_written: request.bytes_written,
                bytes_read: request.bytes_read,
                keys_written: request.keys_written,
                keys_read: request.keys_read,
                write_queries: write_queries(request.query_stats),
                read_queries: read_queries(request.query_stats),
            },
            interval: request.interval,
            reported_s: now_s,
        }
    }

    /// Returns the epoch's version, which splits and merges raise.
    pub fn version(&self) -> u64 {
        self.meta.region_epoch.as_ref().map_or(0, |epoch| epoch.version)
    }

    /// Returns the epoch's `conf_ver`, which conf changes raise.
    pub fn conf_ver(&self) -> u64 {
        self.meta.region_epoch.as_ref().map_or(0, |epoch| epoch.conf_ver)
    }

    /// Returns whether the region contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.meta.start_key <= key && (self.meta.end_key.is_empty() || key < self.meta.end_key)
    }

    /// Returns whether the region contains the whole range of `other`.
    pub(super) fn covers(&self, other: &Region) -> bool {
        let (end, last) = (&self.meta.end_key, &other.meta.end_key);
        self.meta.start_key <= other.meta.start_key && (end.is_empty() || (!last.is_empty() && last <= end))
    }

    /// Returns the seconds that `flow` covers, at least 1.
    pub fn flow_seconds(&self) -> u64 {
        let reported = self.interval.map(|interval| interval.end_timestamp.saturating_sub(interval.start_timestamp));
        reported.unwrap_or(DEFAULT_INTERVAL_S).max(1)
    }

    /// Returns the size in MiB as the API shows it: 0 if unknown, otherwise at least 1.
    pub fn size_mib(&self) -> u64 {
        match self.approximate_size {
            0 => 0,
            bytes => (bytes >> 20).max(1),
        }
    }

    /// Returns the load of one peer in MiB. An empty region, or one of unknown size, counts as 1.
    pub fn load_mib(&self) -> u64 {
        self.size_mib().max(1)
    }

    /// Returns whether both regions contribute the same to the store totals.
    pub(super) fn has_same_totals(&self, other: &Region) -> bool {
        self.meta.peers == other.meta.peers
            && self.leader == other.leader
            && self.size_mib() == other.size_mib()
            && self.pending_peers == other.pending_peers
    }

    /// Converts the region to a `pdpb.Region`.
    pub fn to_list_entry(&self, buckets: Option<metapb::Buckets>) -> pdpb::Region {
        pdpb::Region {
            region: Some(self.meta.clone()),
            leader: Some(self.leader.unwrap_or_default()),
            down_peers: self.down_peers.clone(),
            pending_peers: self.pending_peers.clone(),
            buckets,
        }
    }

    /// Formats the region for error messages.
    pub(super) fn describe(&self) -> String {
        format!(
            "{{id:{} start_key:\"{}\" end_key:\"{}\" version:{} conf_ver:{} term:{}}}",
            self.meta.id,
            self.meta.start_key.escape_ascii(),
            self.meta.end_key.escape_ascii(),
            self.version(),
            self.conf_ver(),
            self.term
        )
    }
}

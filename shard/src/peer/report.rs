//! A peer's heartbeat to PD and its description for the status page.

use proto::metapb;

use crate::context::{ShardContext, ShardEvent};
use crate::peer::meta::PeerMeta;
use crate::peer::state::{PeerState, Phase};
use crate::types::{Load, PeerView, RegionDescription, RegionReport};

/// A follower that is silent for this long is reported as down (`raftstore.max-peer-down-duration`).
pub(super) const PEER_DOWN_AFTER: std::time::Duration = std::time::Duration::from_secs(600);

/// Traffic since the last report to PD.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    /// Start of the interval, in Unix seconds.
    pub(crate) since: u64,
    pub(crate) bytes_written: u64,
    pub(crate) keys_written: u64,
    pub(crate) bytes_read: u64,
    pub(crate) keys_read: u64,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
}

impl Traffic {
    pub(super) fn start() -> Traffic {
        Traffic { since: executor::unix_time().seconds(), ..Traffic::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        [self.keys_written, self.keys_read, self.reads, self.writes] == [0; 4]
    }
}

impl PeerState {
    /// Reports a region to PD once its last conf change is durable, because peers that PD omits destroy themselves.
    pub(crate) fn report(&mut self, ctx: &ShardContext) {
        if self.removal.conf_change_durable {
            ctx.emit(ShardEvent::Heartbeat(self.take_report(ctx)));
        }
    }

    /// Builds the region's report to PD, and resets the traffic counters.
    pub(crate) fn take_report(&mut self, ctx: &ShardContext) -> RegionReport {
        let (shard, approximate_bytes) = (ctx.id, self.meta.reported_bytes(ctx));
        // First, because it counts the beacons of a sleeping leader's followers.
        let down = self.down_peers(ctx);
        let pending = self.replicas(executor::now()).pending_peers(ctx);
        self.role.reported_pending = u16::try_from(pending.len()).unwrap_or(u16::MAX);
        let traffic = std::mem::replace(&mut self.activity.traffic, Traffic::start());
        let metrics = ctx.metrics.raft();
        metrics.region_bytes.observe(self.meta.approximate_bytes);
        metrics.region_keys.observe(self.meta.approximate_keys);
        metrics.written_bytes.observe(traffic.bytes_written);
        metrics.written_keys.observe(traffic.keys_written);
        RegionReport {
            shard,
            region: (*self.meta.region).clone(),
            leader: self.meta.peer,
            term: self.role.term,
            pending,
            down,
            approximate_bytes,
            // PD treats 0 as unknown for keys too.
            approximate_keys: if approximate_bytes == 0 { 0 } else { self.meta.approximate_keys.max(1) },
            bytes_written: traffic.bytes_written,
            keys_written: traffic.keys_written,
            bytes_read: traffic.bytes_read,
            keys_read: traffic.keys_read,
            queries: Load { reads: traffic.reads, writes: traffic.writes, ..Load::default() }.query_stats(),
            counted_since: traffic.since,
        }
    }

    /// Returns the followers that are down, each with the seconds since its last message.
    fn down_peers(&mut self, ctx: &ShardContext) -> Vec<(metapb::Peer, u64)> {
        if !self.hibernation.is_awake() {
            self.hibernation.credit_beacons(&mut self.replication.contacts, &ctx.links(), executor::now());
        }
        let now = executor::now();
        let others = self.meta.region.peers.iter().filter(|peer| peer.id != self.meta.peer.id);
        let silent = others.map(|peer| (*peer, now.since(self.replication.contacts.last_seen_or(peer.id, now))));
        silent
            .filter(|(_, silence)| *silence > PEER_DOWN_AFTER)
            .map(|(peer, silence)| (peer, silence.as_secs()))
            .collect()
    }

    pub(crate) fn describe(&self) -> RegionDescription {
        RegionDescription {
            id: self.meta.region.id,
            start_key: hex(&self.meta.region.start_key),
            end_key: hex(&self.meta.region.end_key),
            epoch: format!("{}:{}", self.meta.conf_ver(), self.meta.version()),
            peer: self.meta.peer.id,
            leader: self.is_leader(),
            term: self.role.term,
            applied_index: self.meta.applied_index,
            chain: self.meta.apply_hash.to_string(),
            diverged: self.phase == Phase::Diverged,
            approximate_bytes: self.meta.approximate_bytes,
            approximate_keys: self.meta.approximate_keys,
            moves: self.meta.migration_number,
            region: (*self.meta.region).clone(),
        }
    }

    /// Returns this peer's view of its region.
    pub(crate) fn view(&self) -> PeerView {
        PeerView {
            region: (*self.meta.region).clone(),
            peer: self.meta.peer_id(),
            initial_version: self.meta.initial_version,
            leader: self.leader_peer(),
            merge_target: self.meta.merge.as_ref().and_then(|merge| merge.target.clone()),
            is_broken: self.is_broken(),
        }
    }
}

/// Upper-case hexadecimal, as PD and TiKV print keys.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode_upper(bytes)
}

impl PeerMeta {
    /// Returns the size to report to PD. 0 means unknown and prevents merges, so an unmeasured estimate is reported
    /// only if it is too large for a merge.
    pub(crate) fn reported_bytes(&self, ctx: &ShardContext) -> u64 {
        let bytes = self.approximate_bytes;
        let is_known = self.stats.measured_bytes.is_some() || bytes >= ctx.settings().region_split_bytes / 4;
        if is_known { bytes.max(1) } else { 0 }
    }
}

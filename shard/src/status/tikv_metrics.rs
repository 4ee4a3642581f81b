//! A shard's share of the metrics that have TiKV's names.

use base::metrics::Samples;
use mvcc::Cf;

use crate::peer::PeerState;
use crate::state::Shard;

base::metrics! {
    /// The node adds up these metrics over its shards. Reading them wakes no peer.
    pub const TIKV_METRICS("tikv_", []) = |shard: Shard| {
        Gauge raftstore_region_count["type"] "The node's leaders (`leader`) and all its peers (`region`), counted by the scrape."
            = Samples::labelled([(["leader"], count_peers(shard, PeerState::is_leader)), (["region"], shard.regions() as u64)]);
        Gauge raftstore_leader_missing "Peers that know no leader, also during an election."
            = count_peers(shard, |peer| peer.role.leader.is_none());
        Histogram raftstore_append_log_duration_seconds "Durable writes of the Raft log." = shard.ctx.metrics.log_syncs().read();
        Histogram raftstore_apply_log_duration_seconds "Time to apply a batch of committed entries."
            = shard.ctx.metrics.raft().applies.read();
        Histogram raftstore_raft_process_duration_secs["type"]
            "Time for a turn's log writes and applies (`ready`), and for ticking a shard's peers (`tick`)." = Samples::of([
                (["ready"], shard.ctx.metrics.raft().readies.read()),
                (["tick"], shard.ctx.metrics.raft().ticks.read()),
            ]);
        Histogram raftstore_log_lag "Entries that the slowest follower lacks. Each awake leader takes a sample every 3 s."
            = shard.ctx.metrics.raft().log_lag.read();
        Histogram raftstore_region_size "A region's approximate bytes, at each region heartbeat."
            = shard.ctx.metrics.raft().region_bytes.read();
        Histogram raftstore_region_keys "A region's approximate keys, at each region heartbeat."
            = shard.ctx.metrics.raft().region_keys.read();
        Histogram region_written_bytes "Bytes written to a region between two region heartbeats."
            = shard.ctx.metrics.raft().written_bytes.read();
        Histogram region_written_keys "Keys written to a region between two region heartbeats."
            = shard.ctx.metrics.raft().written_keys.read();
        Counter server_raft_message_recv_total "Raft messages received for a local peer."
            = shard.ctx.metrics.raft_received_total.get();
        Counter server_report_failure_msg_total["type", "store_id"] "Times that a peer on that store was `unreachable`."
            = unreachable_stores(shard);
        Counter channel_full_total["type"] "Raft messages dropped because a shard's inbox was full."
            = Samples::labelled([(["normal"], shard.ctx.metrics.raft_dropped_total.get())]);
        Counter critical_error_total["type"] "Corrupt SSTs, diverged replicas, and failed flushes and compactions."
            = Samples::labelled([
                (["sst_corruption"], shard.ctx.metrics.corruptions_total.get()),
                (["replica_divergence"], shard.ctx.metrics.divergence_total.get()),
                (["rocksdb_background_error"], shard.flow.stats().background_errors),
            ]);
        Gauge engine_size_bytes["db", "type"] "Bytes of SSTs and memtables, by CF."
            = Samples::labelled(Cf::ALL.map(|cf| ["kv", cf.name()]).into_iter().zip(shard.flow.stats().cf_bytes));
    }
}

fn count_peers(shard: &Shard, counts: fn(&PeerState) -> bool) -> u64 {
    shard.peers.borrow().values().filter(|peer| counts(peer)).count() as u64
}

fn unreachable_stores(shard: &Shard) -> Samples {
    let stores = shard.ctx.metrics.raft().unreachable.borrow();
    Samples::labelled(stores.iter().map(|(store, count)| (["unreachable".to_owned(), store.to_string()], *count)))
}

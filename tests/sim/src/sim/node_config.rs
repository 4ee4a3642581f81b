//! Draws the configuration that the nodes of a run share.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use base::Prng;
use pd_client::PdOptions;
use server::{BalanceConfig, DEFAULT_MAILBOX_CAPACITY, DiskConfig, NodeConfig};
use shard::{ApiMode, InjectedBug, MessageFaults, ShardConfig, SnapshotConfig};

use super::txn::{GcDriver, gc_life_time};
use super::{Fault, Focus, Plan, imports};

/// The first node's address. The other nodes start at 10.0.1.1.
pub(super) const NODE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

/// Draws the first node's configuration.
pub(super) fn draw(seed: u64, plan: &Plan, gc_driver: Option<GcDriver>, prng: &mut Prng) -> NodeConfig {
    let is_fault_free = plan.focus == Focus::FaultFree;
    let mut config = base_config(prng);
    config.shard.testing.message_faults = config.shard.testing.message_faults.filter(|_| !is_fault_free);
    if plan.focus == Focus::Leaders {
        config.shard.testing.message_faults = config.shard.testing.message_faults.map(|_| DELAYED_MESSAGES);
        // Larger entries are applied on the blocking pool, so a slow pool would stall the leader.
        config.shard.entry_cut_bytes = 32 << 10;
    }
    if !is_fault_free {
        randomize_timing(&mut config, plan.focus, prng);
        config.snapshots = draw_snapshot_config(seed);
        config.shard.row_cache_bytes = draw_row_cache_bytes(seed);
        config.shard.precopy_bytes = draw_precopy_bytes(seed);
        config.shard.replay_batch_bytes = draw_replay_batch_bytes(seed);
        config.mailbox_capacity = draw_mailbox_capacity(seed);
        config.pd_options = draw_pd_options(seed);
        config.shard.wakeups_per_tick = draw_wakeups_per_tick(seed);
        config.shard.log_retention_bytes = draw_log_retention(seed) * config.shard.replay_cap_bytes;
    }
    config.shard.range_cache = draw_range_cache(seed);
    (config.shard.floor_blind_writes_min, config.shard.verifies_caches) = (1 + seed as usize % 3, true);
    // Advancing the resolved ts raises `max_ts`, which would hide the bugs that fault-free scenarios test for.
    config.shard.advance_ts_interval = if is_fault_free { Duration::ZERO } else { draw_ts_interval(seed, plan.txn) };
    if plan.only_fault == Some(Fault::RestartDuringPartition) {
        // Longer ticks let a lease outlast a follower's restart. Message faults are off, because a delayed vote
        // request would arrive after the lease has expired.
        config.shard.testing.message_faults = None;
        config.shard.tick = Duration::from_millis(150);
        config.shard.raft.election_ticks = 12;
    }
    if plan.only_fault == Some(Fault::MutedLeader) {
        // With many ticks per election timeout, the margins of single ticks hide less.
        (config.shard.tick, config.shard.raft.election_ticks) = (Duration::from_millis(50), 30);
    }
    if let Some(driver) = gc_driver {
        config.shard.gc.poll_interval = Duration::from_millis(500);
        config.shard.gc.life_time = if driver == GcDriver::Nodes { gc_life_time(plan) } else { Duration::ZERO };
    }
    config.shard.raft.panic_on_log_loss = true;
    config.shard.leader_missing_timeout = Duration::from_millis(prng.range(2000, 20_000));
    config.shard.testing.injected_bug = plan.injected_bug;
    config.shard.merges = plan.merges;
    config.shard.import = imports::draw_config(seed);
    if !is_fault_free && prng.one_in(2) {
        config.balance = draw_balance_config(prng);
    }
    config.log.injected_no_sync = plan.injected_bug == Some(InjectedBug::NoSync);
    config.log.injected_lost_hard_states = plan.injected_bug == Some(InjectedBug::LogRecyclingDropsHardState);
    config
}

/// Draws a configuration that makes rare events frequent: small regions, a small log, early flushes.
fn base_config(prng: &mut Prng) -> NodeConfig {
    let split_keys = prng.range(10, 100);
    let replay_cap = prng.range(256 << 10, 2 << 20);
    NodeConfig {
        listen: SocketAddr::new(NODE_IP, 20160),
        advertise: String::new(),
        status_listen: SocketAddr::new(NODE_IP, 20180),
        advertise_status: String::new(),
        pd: Vec::new(),
        pd_options: PdOptions::default(),
        join_only: false,
        data_dir: PathBuf::from("/node"),
        log_dir: Default::default(),
        // A reserve file uses memory in the simulator, so only the full disk scenarios enable it.
        disk: DiskConfig { reserve_bytes: Some(0), ..DiskConfig::default() },
        cores: 1,
        mailbox_capacity: DEFAULT_MAILBOX_CAPACITY,
        api: ApiMode::V1,
        absent: super::encryption::ABSENT_KEYS,
        labels: Vec::new(),
        shard: ShardConfig {
            region_max_keys: split_keys * 2,
            region_split_keys: split_keys,
            // Raw data splits by size. Most of its values are short, and a few are long.
            region_max_bytes: split_keys * 800,
            region_split_bytes: split_keys * 400,
            split_check_diff_bytes: prng.range(100, 10_000),
            replay_cap_bytes: replay_cap,
            flush_at_bytes: replay_cap / 2,
            // In a quarter of the runs, small memtables are flushed early. The engine then often has more durable data
            // than the Raft log has recorded as flushed.
            flush_bytes_min: if replay_cap.is_multiple_of(4) { replay_cap / 64 } else { u64::MAX },
            flush_age: Duration::from_millis(prng.range(500, 60_000)),
            entry_cut_bytes: prng.range(100, 4096) as usize,
            testing: shard::TestConfig {
                halts_on_divergence: true,
                message_faults: draw_message_faults(prng),
                ..Default::default()
            },
            ..Default::default()
        },
        service: Default::default(),
        snapshots: SnapshotConfig::default(),
        log: raftlog::LogConfig {
            segment_bytes: 64 << 10,
            sync: Some(executor::LogSync::Fdatasync),
            replay_cap_bytes: replay_cap,
            ..Default::default()
        },
        server: net::ServerConfig::default(),
        region_heartbeat: Duration::from_secs(5),
        store_heartbeat: Duration::from_secs(10),
        source: None,
        memory_budget: Default::default(),
        balance: Default::default(),
        seed: 0,
    }
}

/// Draws the region heartbeat interval, which paces PD's operators, and in half of the runs the election timeout.
fn randomize_timing(config: &mut NodeConfig, focus: Focus, prng: &mut Prng) {
    let longest = if focus == Focus::Leaders { 1000 } else { 10_000 };
    config.region_heartbeat = Duration::from_millis(prng.range(200, longest));
    if prng.one_in(2) {
        config.shard.tick = Duration::from_millis([50, 100, 150][prng.below(3) as usize]);
        config.shard.raft.election_ticks = [6, 8, 12][prng.below(3) as usize];
    }
}

/// Draws the bandwidth of snapshots, and the size above which they are installed as SSTs. Like all `draw_` functions
/// that take `seed`, it uses its own PRNG, so that it does not change the run's other random choices.
fn draw_snapshot_config(seed: u64) -> SnapshotConfig {
    let mut prng = Prng::new(base::hash::fold(seed, 0x5AA5));
    let bytes_per_second = match prng.below(3) {
        0 => prng.range(10_000, 200_000),
        _ => SnapshotConfig::default().bytes_per_second,
    };
    let small_bytes = [0, prng.range(1, 4000), SnapshotConfig::default().small_bytes][prng.below(3) as usize];
    SnapshotConfig { bytes_per_second, small_bytes, sst_bytes: 2000 + 8 * small_bytes }
}

/// Draws how many times the replay cap the log keeps for lagging followers.
fn draw_log_retention(seed: u64) -> u64 {
    [0, 1, 4][Prng::new(base::hash::fold(seed, 0x4E7A)).below(3) as usize]
}

/// Draws whether peers can wait in the wake-up queue for longer than a fault lasts.
fn draw_wakeups_per_tick(seed: u64) -> usize {
    [1, ShardConfig::default().wakeups_per_tick][Prng::new(base::hash::fold(seed, 0x3A4E)).below(2) as usize]
}

/// Draws a row cache that holds no rows, a few, many or all.
fn draw_row_cache_bytes(seed: u64) -> u64 {
    [0, 2 << 10, 64 << 10, 1 << 20][Prng::new(base::hash::fold(seed, 0x4095)).below(4) as usize]
}

/// Draws a range cache that holds no runs, a few or all.
fn draw_range_cache(seed: u64) -> shard::RangeCacheConfig {
    let mut prng = Prng::new(base::hash::fold(seed, 0x4A26));
    shard::RangeCacheConfig {
        bytes_max: [0, 8 << 10, 1 << 20, 1 << 20][prng.below(4) as usize],
        run_bytes: [64, 256, 2000][prng.below(3) as usize],
        miss_entries_min: prng.below(3),
        protected_secs: prng.below(3) as u32,
        idle_secs: [5, 600][prng.below(2) as usize],
    }
}

/// Draws whether a migration copies a region's data before it freezes the peer: always, above a small size, or never.
fn draw_precopy_bytes(seed: u64) -> u64 {
    [0, 2000, u64::MAX][Prng::new(base::hash::fold(seed, 0xA4EA)).below(3) as usize]
}

/// Draws whether the log replay at startup uses many write batches, a few or one.
fn draw_replay_batch_bytes(seed: u64) -> usize {
    [500, 20_000, 32 << 20][Prng::new(base::hash::fold(seed, 0xBA7C)).below(3) as usize]
}

/// Returns the interval at which the resolved ts advances: the default or, with transactions, possibly a much shorter
/// one.
fn draw_ts_interval(seed: u64, txn: bool) -> Duration {
    let choice = if txn { Prng::new(base::hash::fold(seed, 0x4E50)).below(3) } else { 0 };
    Duration::from_millis([20_000, 3000, 500][choice as usize])
}

/// Draws mailboxes that are full often, sometimes or never.
fn draw_mailbox_capacity(seed: u64) -> usize {
    [2, 20, DEFAULT_MAILBOX_CAPACITY][Prng::new(base::hash::fold(seed, 0x3A11)).below(3) as usize]
}

/// Draws frequent refreshes of PD's member list, so that membership changes need not wait long.
fn draw_pd_options(seed: u64) -> PdOptions {
    let mut prng = Prng::new(base::hash::fold(seed, 0x9D09));
    PdOptions { update_interval: Duration::from_millis(prng.range(500, 2000)), enable_forwarding: prng.one_in(2) }
}

/// Draws a policy that migrates regions between cores often.
fn draw_balance_config(prng: &mut Prng) -> BalanceConfig {
    BalanceConfig {
        interval: Duration::from_millis(prng.range(100, 2000)),
        rounds: prng.range(1, 4) as u32,
        overload_percent: prng.range(101, 140),
        load_min: prng.range(1, 100),
        cooldown: Duration::from_millis(prng.range(500, 20_000)),
        reports_to_pd: false,
    }
}

/// Delays many Raft messages, so that their contents are stale on arrival.
const DELAYED_MESSAGES: MessageFaults =
    MessageFaults { lose_one_in: 100, duplicate_one_in: 100, delay_one_in: 3, delay_max: Duration::from_millis(1500) };

/// In half of the runs, drops, duplicates and delays Raft messages beyond the effects of broken connections.
fn draw_message_faults(prng: &mut Prng) -> Option<MessageFaults> {
    let mut rate = || [0, 10, 100, 1000][prng.below(4) as usize];
    let (lose_one_in, duplicate_one_in, delay_one_in) = (rate(), rate(), rate());
    let delay_max = Duration::from_millis(prng.range(1, 2000));
    prng.one_in(2).then_some(MessageFaults { lose_one_in, duplicate_one_in, delay_one_in, delay_max })
}

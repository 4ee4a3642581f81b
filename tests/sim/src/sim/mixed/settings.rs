//! Draws the settings of each node by itself, so that replicas do their background work at different times.

use std::time::Duration;

use base::Prng;
use engine::RawFormat;
use server::NodeConfig;
use shard::{ApiMode, MessageFaults};

use crate::sim::{Cluster, Feature, Plan, node_config};

/// So much of a simulated disk that no reserve file, which would take real memory, fits beside it.
pub(super) const RESERVE_BYTES: u64 = 85 << 30;

pub(super) fn pick<T: Copy, const N: usize>(prng: &mut Prng, choices: [T; N]) -> T {
    choices[prng.below(N as u64) as usize]
}

impl Cluster {
    pub(super) fn draw_node_settings(&mut self) {
        if self.plan.has(Feature::Learners) {
            self.replicas = 3;
        }
        let checks_idle_cost = self.checks_idle_cost();
        let reads_ask_quorum = self.reads_ask_quorum();
        for node in &mut self.nodes {
            let mut prng = self.prng.fork();
            draw_sizes(&mut node.config, &self.plan, &mut prng);
            apply_features(&mut node.config, &self.plan, &mut prng);
            node.config.shard.reads_ask_quorum = reads_ask_quorum;
            if self.plan.has(Feature::Throttling) {
                self.sim.limit_pool(node.sim, pick(&mut prng, [2, 4, 8]));
                node.config.shard.background_bytes_per_second = pick(&mut prng, [50_000, 200_000]);
            }
            if checks_idle_cost {
                // A short timeout lets the patrol keep followers awake.
                node.config.shard.leader_missing_timeout = Duration::from_secs(300);
            }
            match node.config.api {
                ApiMode::V1 => {}
                ApiMode::V1Ttl => node.engines.expire_values(RawFormat::V1Ttl),
                ApiMode::V2 => node.engines.expire_values(RawFormat::V2),
            }
        }
    }
}

fn apply_features(config: &mut NodeConfig, plan: &Plan, prng: &mut Prng) {
    config.api = match (plan.has(Feature::ApiV2), plan.has(Feature::Ttl)) {
        (true, _) => ApiMode::V2,
        (false, true) => ApiMode::V1Ttl,
        (false, false) => ApiMode::V1,
    };
    let (shard, service) = (&mut config.shard, &mut config.service);
    shard.versioned_raw_keys = plan.has(Feature::ApiV2);
    shard.testing.halts_on_missed_wakeup = true;
    shard.hibernates = plan.has(Feature::Hibernation);
    let [lose_one_in, duplicate_one_in, delay_one_in] = [(); 3].map(|()| pick(prng, [10, 100, 1000]));
    let delay_max = Duration::from_millis(prng.range(1, 2000));
    shard.testing.message_faults = plan.has(Feature::MessageFaults).then_some(MessageFaults {
        lose_one_in,
        duplicate_one_in,
        delay_one_in,
        delay_max,
    });
    if plan.has(Feature::SstCorruption) {
        // A repair must often take longer than PD needs to move a leader.
        config.snapshots.bytes_per_second = pick(prng, [3000, 20_000, 0]);
        shard.flush_age = Duration::from_millis(prng.range(200, 2000));
        shard.maintenance.scrub_interval = Duration::from_secs(prng.range(1, 12));
    }
    if plan.has(Feature::FullDisks) {
        config.disk.reserve_bytes = Some(pick(prng, [0, RESERVE_BYTES, RESERVE_BYTES]));
    }
    if plan.has(Feature::Comparison) {
        shard.compare.interval = Duration::from_secs(prng.range(2, 8));
    }
    if plan.has(Feature::Gc) {
        shard.gc.poll_interval = Duration::from_millis(pick(prng, [300, 300, 1000, 10_000]));
    }
    shard.maintenance.cold_after = Duration::from_secs(pick(prng, [0, 5, 600, 600]));
    service.cdc.interval = Duration::from_millis(pick(prng, [50, 200]));
    service.cdc.scans = pick(prng, [1, 6]);
    service.cdc.step_bytes = pick(prng, [500, 256 << 10]);
    service.log_backup.scans = service.cdc.scans;
    service.log_backup.memory_bytes = pick(prng, [50_000, 512 << 20]);
}

/// Draws slices, batches, caches and rate limits.
fn draw_sizes(config: &mut NodeConfig, plan: &Plan, prng: &mut Prng) {
    // Nodes must agree on the timing of Raft, and the import checks need one limit for inline imports.
    let shared = std::mem::replace(config, node_config::draw(prng.next_u64(), plan, None, prng));
    (config.listen, config.status_listen, config.pd_options) = (shared.listen, shared.status_listen, shared.pd_options);
    config.region_heartbeat = Duration::from_millis(prng.range(300, 3000));
    config.store_heartbeat = Duration::from_secs(2);
    let (shard, service, shared) = (&mut config.shard, &mut config.service, shared.shard);
    (shard.tick, shard.raft, shard.gc) = (shared.tick, shared.raft, shared.gc);
    shard.import.inline_bytes = shared.import.inline_bytes;

    // Regions split above the size to which PD merges them.
    let split_keys = pick(prng, [40, 100, 400]);
    (shard.region_split_keys, shard.region_max_keys) = (split_keys, split_keys * 2);
    (shard.region_split_bytes, shard.region_max_bytes) = (split_keys * 1000, split_keys * 2000);
    // With the default, no periodic check stands in for a missing wake-up.
    shard.leader_missing_timeout = Duration::from_secs(pick(prng, [5, 20, 20, 300]));
    shard.advance_ts_interval = Duration::from_millis(pick(prng, [700, 3000, 20_000]));
    shard.maintenance.check_interval = Duration::from_secs(pick(prng, [1, 10]));
    shard.maintenance.ttl_interval = Duration::from_secs(pick(prng, [2, 3600]));
    shard.gc.bytes_per_second = pick(prng, [0, 300, 2000, 20_000]);
    shard.gc.slice_records = pick(prng, [1, 2, 5, 4096]);
    shard.gc.slice_bytes = pick(prng, [100, 2 << 20]);
    shard.gc.patrol_interval = Duration::from_secs(pick(prng, [5, 900]));
    shard.gc.batch_deletes = pick(prng, [1, 3, 256]);
    shard.migration_chunk_bytes = pick(prng, [500, 256 << 10]);
    service.flashback_batch_bytes = pick(prng, [1, 128 << 10]);
    shard.compare.slice_bytes = pick(prng, [500, 1 << 20]);
    shard.compare.bytes_per_second = pick(prng, [0, 50_000]);
    shard.merge_timeout = Duration::from_secs(pick(prng, [2, 30]));
    service.backup.piece_bytes = pick(prng, [200, 96 << 20]);
    service.backup.default_bytes_per_second = pick(prng, [0, 20_000]);
    shard.pessimistic.in_memory = prng.one_in(2);
    service.keys_on_core_max = pick(prng, [1, 2, 1024]);
    shard.log_writes_per_second = pick(prng, [0, 0, 300]);
    shard.slow_log_write = Duration::from_millis(pick(prng, [0, 10]));
    shard.raft_connections = pick(prng, [0, 1]);
    shard.log_latency_window = Duration::from_millis(pick(prng, [100, 1000]));
    shard.sampled_region_bytes = pick(prng, [1000, 64 << 20]);
    shard.background_bytes_per_second = pick(prng, [0, 0, 1 << 20]);
    service.inline_value_bytes = pick(prng, [255, 4096, 4096]);
    shard.delayed_apply_bytes = pick(prng, [0, 1000, 64 << 10]);
    shard.lock_index_bytes = pick(prng, [500, 1 << 20, 1 << 20]);
    // The workloads are too light for the default.
    shard.rounds.writes_min = pick(prng, [0, 4]);
    shard.rounds.interval_max = Duration::from_micros(pick(prng, [800, 5000]));
    // The small quotas hold a few calls, or one scan.
    service.response_bytes = pick(prng, [64 << 10, service.response_bytes, service.response_bytes]);
    config.server.core_inbound_bytes = pick(prng, [32 << 10, 128 << 10, config.server.core_inbound_bytes]);
}

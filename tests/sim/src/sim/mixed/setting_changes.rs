//! An administrator changes the settings of running nodes, through their status ports.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Prng;
use server::{ConfigChange, ConfigSource, EngineSettings, NodeConfig, NodeSettings};

use super::settings::pick;
use crate::sim::workload::{History, count};

const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_MAX_MS: u64 = 1500;

/// A configuration with the single key `seed`, from which it draws all settings. `null` returns to those of the start.
#[derive(Debug)]
pub(in crate::sim) struct DrawnConfig {
    start: NodeSettings,
    seed: Option<u64>,
}

impl DrawnConfig {
    pub(in crate::sim) fn source(config: &NodeConfig) -> Arc<dyn ConfigSource> {
        Arc::new(DrawnConfig { start: config.into(), seed: None })
    }
}

impl ConfigSource for DrawnConfig {
    fn settings(&self) -> NodeSettings {
        let mut settings = self.start.clone();
        if let Some(seed) = self.seed {
            draw(&mut settings, &mut Prng::new(seed));
        }
        let has_compaction_filter = self.seed.is_none_or(|seed| !seed.is_multiple_of(3));
        // The simulated engine has neither a block cache nor threads.
        settings.engines = Some(EngineSettings { block_cache_bytes: 0, background_jobs: 1, has_compaction_filter });
        settings
    }

    fn document(&self) -> String {
        serde_json::json!({ "seed": self.seed }).to_string()
    }

    fn overrides(&self) -> String {
        self.document()
    }

    fn has_stored(&self) -> bool {
        self.seed.is_some()
    }

    fn stored(&self) -> Vec<u8> {
        self.document().into_bytes()
    }

    fn after(&self, change: &ConfigChange) -> Result<(Arc<dyn ConfigSource>, Vec<String>), String> {
        let ConfigChange::Set { values, .. } = change else { return Err("there is no file".into()) };
        let seed = values.get("seed").ok_or("unknown key")?.as_u64();
        Ok((Arc::new(DrawnConfig { start: self.start.clone(), seed }), Vec::new()))
    }

    fn activate(&self) {
        base::rare::reached("settings changed at run time");
    }
}

/// Draws from the values that nodes also start with. A rate limit is kept or lifted, so the run's deadlines still hold.
fn draw(settings: &mut NodeSettings, prng: &mut Prng) {
    let NodeSettings { shard, service, snapshots, region_heartbeat, .. } = settings;
    for rate in [
        &mut snapshots.bytes_per_second,
        &mut shard.gc.bytes_per_second,
        &mut shard.compare.bytes_per_second,
        &mut shard.background_bytes_per_second,
        &mut service.backup.default_bytes_per_second,
        &mut service.cdc.scan_bytes_per_second,
        &mut service.log_backup.scan_bytes_per_second,
    ] {
        *rate *= pick(prng, [0, 1, 1, 4]);
    }
    *region_heartbeat = Duration::from_millis(prng.range(300, 3000));
    let split_keys = pick(prng, [40, 100, 400]);
    (shard.region_split_keys, shard.region_max_keys) = (split_keys, split_keys * 2);
    (shard.region_split_bytes, shard.region_max_bytes) = (split_keys * 1000, split_keys * 2000);
    shard.split_check_diff_bytes = prng.range(100, 10_000);
    shard.row_cache_bytes = pick(prng, [0, 2 << 10, 64 << 10, 1 << 20]);
    shard.range_cache.bytes_max = pick(prng, [0, 8 << 10, 1 << 20]);
    shard.pessimistic.pipelined = !prng.one_in(3);
    shard.pessimistic.in_memory = prng.one_in(2);
    shard.pessimistic.region_bytes_max = pick(prng, [300, 512 << 10]);
    shard.log_writes_per_second = pick(prng, [0, 0, 300]);
    shard.advance_ts_interval = Duration::from_millis(pick(prng, [700, 3000, 20_000]));
    shard.maintenance.check_interval = Duration::from_secs(pick(prng, [1, 10]));
    shard.maintenance.ttl_interval = Duration::from_secs(pick(prng, [2, 3600]));
    service.backup.threads = pick(prng, [1, 3]);
    service.backup.piece_bytes = pick(prng, [200, 96 << 20]);
    service.cdc.interval = Duration::from_millis(pick(prng, [50, 200]));
    (service.cdc.scans, service.log_backup.scans) = (pick(prng, [1, 6]), pick(prng, [1, 6]));
}

/// The task has its own PRNG, so that it does not change a seed's faults. `nodes` are the status addresses.
pub(super) async fn run(seed: u64, nodes: Vec<String>, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let mut prng = Prng::new(base::hash::fold(seed, 0x5E77));
    while !stop.get() {
        let node = &nodes[prng.below(nodes.len() as u64) as usize];
        let body = serde_json::json!({ "seed": (!prng.one_in(5)).then(|| prng.next_u64()) }).to_string();
        let path = pick(&mut prng, ["/config", "/config?persist=false"]);
        // A node may be down, or have a full disk.
        if let Ok(response) = net::fetch(node, None, ("POST", path), body.as_bytes(), TIMEOUT).await {
            assert!(matches!(response.status, 200 | 500), "seed {seed}: a change got status {}", response.status);
        }
        executor::sleep(Duration::from_millis(prng.below(PAUSE_MAX_MS))).await;
    }
    count(&history.workers_done);
}

//! Splits regions that stay hot, so that their load can be spread over cores and nodes.
//!
//! ```text
//!  counted ──hot for one round──▶ sampled ──after `detect_times` rounds──▶ split, if a key divides the load and the data
//!     ▲                              │
//!     └── its mean load is not hot ──┘
//! ```
//!
//! A round lasts a second and visits only the regions that had load in it or are sampled.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use proto::metapb;

use crate::admin::load_split_keys;
use crate::admin::split::split_at;
use crate::admin::split_check::split_keys_inside;
use crate::admin::split_keys::{between_keys, safe_bounds};
use crate::router::core::CoreHost;
use crate::state::{HotRegion, RoundLoad, Sample, Shard};
use crate::types::{Load, LoadSplitConfig, add};

const ROUND: Duration = Duration::from_secs(1);
/// The maximum number of regions that a shard samples at a time.
const HOT_REGIONS_MAX: usize = 64;
/// The parts of a split stay this factor below the share that makes a region hot. Their share grows as other regions
/// leave the shard, and each further split would move regions again.
const SHARE_HEADROOM: f64 = 2.0;
/// They also stay this factor below the rate thresholds, because their rates are estimates from a few samples.
const RATE_HEADROOM: f64 = 1.25;

/// A region's mean load over some rounds.
#[derive(Clone, Copy)]
struct Heat {
    queries_per_second: f64,
    bytes_per_second: f64,
    /// The region's fraction of its shard's load.
    share: f64,
}

impl Heat {
    fn new(&RoundLoad { load, elapsed, shard_units }: &RoundLoad) -> Heat {
        Heat {
            queries_per_second: load.queries() as f64 / elapsed.as_secs_f64(),
            bytes_per_second: load.bytes() as f64 / elapsed.as_secs_f64(),
            share: load.units() as f64 / shard_units.max(1) as f64,
        }
    }

    /// Returns the load by which the parts of a split are judged.
    fn with_headroom(self) -> Heat {
        Heat {
            queries_per_second: self.queries_per_second * RATE_HEADROOM,
            bytes_per_second: self.bytes_per_second * RATE_HEADROOM,
            share: self.share * SHARE_HEADROOM,
        }
    }

    /// Returns whether a part of the region with `fraction` of its load is hot.
    fn is_hot(&self, config: &LoadSplitConfig, fraction: f64) -> bool {
        let exceeds = |rate: f64, threshold: u64| rate * fraction >= threshold as f64;
        (exceeds(self.queries_per_second, config.qps_threshold)
            || exceeds(self.bytes_per_second, config.byte_threshold))
            && self.share * fraction > config.load_share_min
    }
}

/// Checks the load of the core's regions once per second, and splits the hot ones. Runs until it is cancelled.
pub async fn split_hot_regions(host: Rc<CoreHost>) {
    let mut round_start = executor::now();
    loop {
        executor::sleep(ROUND).await;
        let now = executor::now();
        let elapsed = now.since(std::mem::replace(&mut round_start, now)).max(ROUND);
        for shard in host.shards() {
            for (region, keys) in run_round(&shard, elapsed) {
                executor::spawn_local(Class::Background, split(host.clone(), shard.clone(), region, keys));
            }
        }
    }
}

/// Updates which regions are sampled. Returns the regions that are due for a split, with their split keys.
fn run_round(shard: &Shard, elapsed: Duration) -> Vec<(Arc<metapb::Region>, Vec<Vec<u8>>)> {
    let config = &shard.ctx.settings().load_split;
    let loads = shard.load.take_round(&shard.peers);
    let shard_units = loads.values().map(Load::units).sum();
    let (peers, mut hot_regions) = (shard.peers.borrow(), shard.load.hot_regions());
    let mut before: BTreeMap<RegionId, HotRegion> = std::mem::take(&mut *hot_regions);
    before.keys().filter_map(|region| peers.get(region)).for_each(|peer| peer.activity.load.sample_one_in(0));
    let round_of = |region| RoundLoad { load: loads.get(&region).copied().unwrap_or_default(), elapsed, shard_units };
    let new = loads.keys().filter(|region| !before.contains_key(region));
    let regions: Vec<RegionId> = before.keys().chain(new).copied().collect();
    let hot = regions.into_iter().filter_map(|region| {
        let (peer, round) = (peers.get(&region).filter(|peer| peer.is_leader())?, round_of(region));
        let mut samples = before.remove(&region).filter(|samples| samples.version == peer.meta.version());
        let mean = samples.as_mut().map_or(round, |samples| samples.finish_round(round, config.detect_times));
        // After a quiet time, a hot round may not lift the mean yet. Sampling then starts over.
        let is_hot = |load: &RoundLoad| Heat::new(load).is_hot(config, 1.0);
        (is_hot(&mean) || is_hot(&round))
            .then(|| (peer, round.load, Heat::new(&mean), samples.filter(|_| is_hot(&mean))))
    });
    let mut due = Vec::new();
    for (peer, load, heat, mut samples) in hot.take(HOT_REGIONS_MAX) {
        let (region, version) = (peer.meta.region_id(), peer.meta.version());
        let keys = samples.as_mut().map(|samples| choose_keys(config, samples, heat)).unwrap_or_default();
        if !keys.is_empty() {
            due.push((peer.meta.region.clone(), keys));
            continue;
        }
        // Twice as many requests are sampled as needed, so that a round has enough even if the load falls.
        let stride = (load.reads + load.writes) / config.sample_num.saturating_mul(2).max(1);
        peer.activity.load.sample_one_in(u32::try_from(stride.max(1)).unwrap_or(u32::MAX));
        hot_regions.insert(region, samples.unwrap_or_else(|| HotRegion::new(version)));
    }
    due
}

/// Returns the split keys of a sampled region, if it has been hot for long enough.
fn choose_keys(config: &LoadSplitConfig, region: &mut HotRegion, heat: Heat) -> Vec<Vec<u8>> {
    let samples: Vec<&Sample> = region.rounds.iter().flat_map(|(_, samples)| samples).collect();
    if (region.rounds.len() as u64) < config.detect_times || (samples.len() as u64) < config.sample_threshold {
        return Vec::new();
    }
    let heat = heat.with_headroom();
    let keys = load_split_keys::choose(config, &samples, &|fraction| heat.is_hot(config, fraction));
    region.rounds.clear();
    keys
}

async fn split(host: Rc<CoreHost>, shard: Rc<Shard>, region: Arc<metapb::Region>, keys: Vec<Vec<u8>>) {
    let split = async {
        let keys = split_keys_inside(
            &region,
            safe_bounds(&shard, host.node.api, &region, keys).await.map_err(|error| error.to_string())?,
        );
        // PD would merge an empty part again, as soon as the reads of its absent keys have moved on.
        let keys = between_keys(&shard, &region, keys).await.map_err(|error| error.to_string())?;
        if keys.is_empty() {
            return Err("no sampled key divides the region's data".to_owned());
        }
        split_at(&host, shard.ctx.id, (*region).clone(), keys).await.map_err(|error| error.to_string())
    };
    match split.await {
        Ok(regions) => {
            add(&shard.ctx.metrics.load_splits_total, 1);
            tracing::info!(region = region.id, into = regions.len(), "split a hot region");
        }
        Err(error) => tracing::debug!(region = region.id, error, "failed to split a hot region"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_just_below_a_rate_threshold_is_halved_again() {
        let config = LoadSplitConfig::default();
        let (queries, bytes) = (config.qps_threshold as f64, config.byte_threshold as f64);
        for (queries_per_second, bytes_per_second) in [(2.0 * queries, 0.0), (0.0, 2.0 * bytes)] {
            let heat = Heat { queries_per_second, bytes_per_second, share: 1.0 };
            assert!(!heat.is_hot(&config, 0.45));
            assert!(heat.with_headroom().is_hot(&config, 0.45));
            assert!(!heat.with_headroom().is_hot(&config, 0.35));
        }
    }
}

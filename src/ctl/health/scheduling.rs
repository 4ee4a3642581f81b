//! The evictions and pauses that are in force.

use anyhow::Result;
use pd::health::SchedulingFacts;
use pd_core::schedule::EVICT_LEADER;

use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, display, items};
use crate::ctl::pd_api::get;

pub(in crate::ctl) async fn inspect(cluster: &Cluster) -> Result<SchedulingFacts> {
    let fetch = async |path: &str| cluster.http(&get(path, Format::Fields)).await;
    let paused = items(&fetch("/schedulers?status=paused").await?).map(display).collect();
    let mut facts = SchedulingFacts { paused, evicted_stores: Vec::new() };
    // The stock PD has this route only while the scheduler exists.
    if items(&fetch("/schedulers").await?).any(|name| name == EVICT_LEADER) {
        let config = fetch(&format!("/scheduler-config/{EVICT_LEADER}/list")).await?;
        let stores = config["store-id-ranges"].as_object().into_iter().flatten();
        facts.evicted_stores.extend(stores.flat_map(|(store, _)| store.parse::<u64>()));
    }
    for checker in ["replica", "split", "merge"] {
        if fetch(&format!("/checker/{checker}")).await?["paused"] == true {
            facts.paused.push(format!("{checker}-checker"));
        }
    }
    Ok(facts)
}

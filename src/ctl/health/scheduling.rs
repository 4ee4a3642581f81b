//! The halt, evictions, grants and pauses that are in force.

use anyhow::Result;
use pd::health::SchedulingFacts;
use pd_core::schedule::{EVICT_LEADER, GRANT_LEADER};

use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, display, items};
use crate::ctl::pd_api::get;

pub(in crate::ctl) async fn inspect(cluster: &Cluster) -> Result<SchedulingFacts> {
    let fetch = async |path: &str| cluster.http(&get(path, Format::Fields)).await;
    let paused = items(&fetch("/schedulers?status=paused").await?).map(display).collect();
    let is_halted = fetch("/config/schedule").await?["halt-scheduling"] == "true";
    let mut facts = SchedulingFacts { is_halted, paused, ..SchedulingFacts::default() };
    let running = fetch("/schedulers").await?;
    for (scheduler, found) in [(EVICT_LEADER, &mut facts.evicted_stores), (GRANT_LEADER, &mut facts.granted_stores)] {
        // The stock PD has this route only while the scheduler exists.
        if items(&running).any(|name| name == scheduler) {
            let config = fetch(&format!("/scheduler-config/{scheduler}/list")).await?;
            let stores = config["store-id-ranges"].as_object().into_iter().flatten();
            found.extend(stores.flat_map(|(store, _)| store.parse::<u64>()));
        }
    }
    for checker in ["replica", "split", "merge"] {
        if fetch(&format!("/checker/{checker}")).await?["paused"] == true {
            facts.paused.push(format!("{checker}-checker"));
        }
    }
    Ok(facts)
}

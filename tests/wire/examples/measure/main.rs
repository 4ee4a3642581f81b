//! Benchmarks on local processes. `make measure WHAT=help` lists them.

mod balance;
mod bank;
#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../../tests/it/common/mod.rs"]
mod common;
mod hotspot;
mod links;
mod migration;
mod pd_regions;
mod scale;
mod sites;
mod upgrade;
mod wide_area;

use std::time::Duration;

use basalt_wire::cluster::Cluster;
use basalt_wire::disk_faults::{DiskFault, FaultyCluster};
use basalt_wire::leader_kills::CONFIG;
use basalt_wire::probe::quantiles;
use basalt_wire::rolling_restart::restart_one_by_one;
use common::block_on;

fn restarts(rounds: u32) {
    let mut cluster = Cluster::replicated(3, 1, CONFIG);
    block_on(restart_one_by_one(&mut cluster, rounds));
    cluster.check_consistency();
}

fn disk(rounds: u32) {
    for fault in [DiskFault::Hang, DiskFault::Fail] {
        let mut faulty = FaultyCluster::start(fault);
        let gaps = block_on(faulty.run(rounds, Duration::from_secs(10)));
        println!("{fault:?}, {rounds} rounds: write outage per key: {}", quantiles(&gaps));
    }
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let what = arguments.next().unwrap_or_default();
    let argument = arguments.next();
    let number = argument.as_ref().and_then(|number| number.parse::<u32>().ok());
    match what.as_str() {
        "restarts" => restarts(number.unwrap_or(3)),
        "disk" => disk(number.unwrap_or(10)),
        "balance" => balance::run(number.unwrap_or(60)),
        "hotspot" => hotspot::run(number.unwrap_or(300)),
        "moves" => migration::unreplicated(number.unwrap_or(512)),
        "replica-moves" => migration::replicated(number.unwrap_or(256)),
        "scale" => scale::run(number.unwrap_or(5000)),
        "pd-regions" => pd_regions::run(number.unwrap_or(1_000_000)),
        "sites" => wide_area::latency(),
        "site-loss" => wide_area::site_loss(),
        "catch-up" => wide_area::catch_up(),
        "distant-cores" => wide_area::distant_cores(),
        "upgrade" if argument.is_some() => upgrade::run(argument.unwrap_or_default().as_ref()),
        _ => {
            eprintln!("usage: measure restarts|disk|balance|hotspot|scale|pd-regions|moves|replica-moves [NUMBER]");
            eprintln!("       measure sites|site-loss|catch-up|distant-cores");
            eprintln!("       measure upgrade OLD_BINARY");
            std::process::exit(2);
        }
    }
}

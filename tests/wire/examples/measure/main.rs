//! Benchmarks on local processes. `make measure WHAT=help` lists them.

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

use common::block_on;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let what = arguments.next().unwrap_or_default();
    let argument = arguments.next();
    let number = argument.as_ref().and_then(|number| number.parse::<u32>().ok());
    match what.as_str() {
        "hotspot" => hotspot::run(number.unwrap_or(300)),
        "moves" => migration::unreplicated(number.unwrap_or(512)),
        "scale" => scale::run(number.unwrap_or(5000)),
        "pd-regions" => pd_regions::run(number.unwrap_or(1_000_000)),
        "sites" => wide_area::latency(),
        "site-loss" => wide_area::site_loss(),
        "catch-up" => wide_area::catch_up(),
        "upgrade" if argument.is_some() => upgrade::run(argument.unwrap_or_default().as_ref()),
        _ => {
            eprintln!("usage: measure hotspot|scale|pd-regions|moves [NUMBER]");
            eprintln!("       measure sites|site-loss|catch-up");
            eprintln!("       measure upgrade OLD_BINARY");
            std::process::exit(2);
        }
    }
}

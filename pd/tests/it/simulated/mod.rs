//! PD members in the simulator, alone or in a group, under power failures, clock steps and network partitions.

mod discovery;
mod group;
mod rpc;
mod scenarios;
mod single;

use base::Prng;
use executor::sim::{Sim, SimConfig};
use proto::metapb;

/// Creates an empty simulation. Odd seeds randomize its configuration.
fn empty_world(seed: u64, prng: &mut Prng) -> Sim {
    let config = if seed.is_multiple_of(2) { SimConfig::default() } else { SimConfig::arbitrary(prng) };
    Sim::new(seed, config)
}

/// Returns the bootstrap region, with one peer on store 1.
fn first_region() -> metapb::Region {
    metapb::Region {
        id: 2,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: 3, store_id: 1, ..metapb::Peer::default() }],
        ..metapb::Region::default()
    }
}

//! Model test of PD's Raft nodes. A group starts with three members and may change. Faults are delayed, lost,
//! duplicated and reordered messages, one-way and full partitions, crashes that lose unwritten data, slow disks and
//! pauses.
//!
//! Every millisecond the test checks that at most one member holds a lease, and that a new leader has all acknowledged
//! writes. Once the faults stop, a leader must emerge within seconds and all members must converge.

mod world;

use pd_core::raft::Faults;
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::{Counts, World};

fn run(seed: u64, faults: Faults) -> Counts {
    let mut world = World::new(seed, faults);
    for _ in 0..20_000 {
        world.step(true);
    }
    world.recover();
    world.counts()
}

/// Regression seeds that ended without a leader. In 853 and 1743, one of two voters had seen the commit of its own
/// removal and the other voter had lost that knowledge. In 2789, the response to a snapshot was lost.
const REGRESSION_SEEDS: [u64; 3] = [853, 1743, 2789];

#[test]
fn one_leader_at_a_time_and_no_acknowledged_write_is_lost() {
    let seeds = std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(60);
    let mut sum = Counts::default();
    for seed in (0..seeds).chain(REGRESSION_SEEDS) {
        let counts = catch_unwind(|| run(seed, Faults::default())).unwrap_or_else(|_| panic!("seed {seed}"));
        assert!(counts.acknowledged > 20, "seed {seed}: {counts:?}");
        sum.acknowledged += counts.acknowledged;
        sum.snapshots += counts.snapshots;
        sum.conf_changes_done += counts.conf_changes_done;
    }
    println!("{seeds} seeds: {sum:?}");
    assert!(sum.snapshots > seeds && sum.conf_changes_done > seeds, "{seeds} seeds: {sum:?}");
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(run(3, Faults::default()), run(3, Faults::default()));
}

#[test]
fn injected_bugs_are_found() {
    for (name, faults) in injected_bugs() {
        let finds = |seed| catch_unwind(AssertUnwindSafe(|| run(seed, faults))).is_err();
        let first = (0..200).find(|seed| finds(*seed));
        println!("{name}: first found by seed {first:?}");
        assert!(first.is_some(), "{name} was not found");
    }
}

fn injected_bugs() -> [(&'static str, Faults); 3] {
    let none = Faults::default();
    [
        ("send before persist", Faults { send_before_persist: true, ..none }),
        ("lease unchecked", Faults { lease_unchecked: true, ..none }),
        ("vote after restart", Faults { vote_after_restart: true, ..none }),
    ]
}

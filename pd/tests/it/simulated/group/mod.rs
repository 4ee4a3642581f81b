//! Randomized faults on a PD group that starts with three or five members and changes its membership.

mod clients;
mod world;

use base::Prng;
use pd_core::raft::Faults;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use world::World;

/// The group must serve again within this time after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs one seed. Returns the event hash and the counts of timestamp batches, writes and removed members.
fn run(seed: u64, faults: Faults) -> (u64, u64, u64, u64) {
    let world = World::new(seed, faults);
    world.start_all();
    world.start_clients();
    let mut prng = Prng::new(seed ^ 0xFA17);
    for _ in 0..14 {
        world.sim.run_for(Duration::from_millis(300 + prng.below(2_500)));
        world.inject_fault(&mut prng);
    }
    world.stop_faults();
    let before = world.observed.timestamps.get();
    let has_recovered = || world.observed.timestamps.get() > before + 5;
    assert!(
        world.sim.run_until(RECOVERY_TIMEOUT, has_recovered),
        "seed {seed}: no leader {RECOVERY_TIMEOUT:?} after the last fault"
    );
    world.sim.run_for(Duration::from_secs(2));
    world.check();
    let observed = &world.observed;
    assert!(observed.events.get() > 0, "seed {seed}: the watcher saw no event");
    (world.sim.event_hash(), observed.timestamps.get(), observed.writes.get(), observed.removed.get())
}

#[test]
fn nothing_acknowledged_is_lost_or_allocated_twice() {
    let seeds = std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(12);
    let (mut timestamps, mut writes, mut removed) = (0, 0, 0);
    for seed in 0..seeds {
        let (_, more_timestamps, more_writes, more_removed) = run(seed, Faults::default());
        assert!(
            more_timestamps > 100 && more_writes > 50,
            "seed {seed}: {more_timestamps} batches, {more_writes} writes"
        );
        timestamps += more_timestamps;
        writes += more_writes;
        removed += more_removed;
    }
    println!("{seeds} seeds: {timestamps} batches of timestamps, {writes} writes, {removed} members removed");
    assert!(removed > seeds / 2, "{removed} members were removed in {seeds} seeds");
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(run(5, Faults::default()), run(5, Faults::default()));
}

#[test]
fn injected_bugs_are_found() {
    let none = Faults::default();
    let injected = [
        ("TSO upper bound not persisted", Faults { bound_not_persisted: true, ..none }),
        ("reply before commit", Faults { reply_before_commit: true, ..none }),
        ("lease unchecked", Faults { lease_unchecked: true, ..none }),
    ];
    for (name, faults) in injected {
        let first = (0..40).find(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed, faults))).is_err());
        println!("{name}: first found by seed {first:?}");
        assert!(first.is_some(), "{name} was not found");
    }
}

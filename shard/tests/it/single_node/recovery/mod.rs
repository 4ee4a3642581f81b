//! Randomized crash recovery tests for a node whose two shards hold overlapping ranges over time. A scenario mixes
//! writes, splits, peer destruction, snapshots (as SSTs or inline), migrations and flushes. It is repeated with a crash
//! before each durable step in turn, and recovery may crash too. The result must be a state that a naive model allows,
//! on both RocksDB and the simulated engine.
//!
//! The tests compare the regions (range, epoch, peers and shard) and all data: no acknowledged write is missing, and no
//! data of a destroyed peer reappears. They also check that no term, vote or commit index regresses.
//!
//! To run more seeds: `BASALT_RECOVERY_SEEDS=200 cargo test --release -p shard --test it single_node::recovery`.

pub(super) mod crash_points;
mod disk_full;
mod early_read;
mod follower;
mod harness;
mod late_split;
mod model;
mod pipelining;
mod scenario;
mod slow_flush;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use base::hash::fold;
use harness::{Backend, Harness, Plan, RocksBackend, SimBackend};
use shard::InjectedBug;

type EventCounts = BTreeMap<&'static str, u64>;

/// The number of operations in the run that crashes.
const OPS: u64 = 20;
/// The number of operations after recovery, to show that the recovered node works.
const OPS_AFTER: u64 = 4;
const NEVER: u64 = u64::MAX;

/// Runs the scenario of `seed`, crashes before step `crash_before`, and recovers. Returns the steps of the first run.
fn crash_and_recover<S: Backend>(
    seed: u64,
    crash_before: u64,
    backend: S,
    bug: Option<InjectedBug>,
    events: &mut EventCounts,
) -> Result<u64, String> {
    let mut harness = Harness::new(seed, backend, bug);
    let steps = harness.run_plan(Plan { ops: OPS, crash_before, close: false })?;
    if crash_before != NEVER {
        // The rest of the scenario depends on the crash point.
        let mut draw = fold(seed, crash_before);
        while draw % 2 == 1 {
            // Crash during recovery, too.
            draw = fold(draw, 1);
            harness.run_plan(Plan { ops: 1, crash_before: (draw >> 8) & 31, close: false })?;
        }
        let close = harness.draw(3) == 0;
        harness.run_plan(Plan { ops: OPS_AFTER, crash_before: NEVER, close })?;
    }
    harness.run_plan(Plan { ops: 0, crash_before: NEVER, close: false })?;
    for (event, count) in harness.events() {
        *events.entry(event).or_default() += count;
    }
    Ok(steps)
}

/// Like [`crash_and_recover`], but turns a panic into an error.
fn crash_and_recover_catching<S: Backend>(
    seed: u64,
    crash_before: u64,
    backend: S,
    bug: Option<InjectedBug>,
) -> Result<u64, String> {
    let scenario = AssertUnwindSafe(|| crash_and_recover(seed, crash_before, backend, bug, &mut EventCounts::new()));
    std::panic::catch_unwind(scenario).unwrap_or_else(|_| Err("a panic".into()))
}

fn must<T>(result: Result<T, String>, seed: u64, crash_before: u64) -> T {
    result.unwrap_or_else(|why| panic!("seed {seed}, crash before step {crash_before}: {why}"))
}

fn seeds(default: u64) -> u64 {
    std::env::var("BASALT_RECOVERY_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Checks that every kind of event occurred at least once.
fn check_coverage(events: &EventCounts) {
    println!("{events:?}");
    for event in [
        "write",
        "split",
        "destroy",
        "ingest",
        "create",
        "replace",
        "inline snapshot",
        "migrate",
        "recreate",
        "flush",
        "close",
    ] {
        assert!(events.contains_key(event), "no {event} in {events:?}");
    }
}

#[test]
fn sim_engine_recovers_from_a_crash_at_every_step() {
    let mut events = EventCounts::new();
    let mut crash_points = 0;
    // Seed 51 checks that a vote survives when a snapshot replaces the peer's data.
    for seed in (0..seeds(6)).chain([51]) {
        let steps = must(crash_and_recover(seed, NEVER, SimBackend::default(), None, &mut events), seed, NEVER);
        for crash_before in 0..steps {
            must(crash_and_recover(seed, crash_before, SimBackend::default(), None, &mut events), seed, crash_before);
        }
        crash_points += steps;
    }
    println!("{crash_points} crash points");
    check_coverage(&events);
}

/// Covers many scenarios, with only a few crash points each.
#[test]
fn sim_engine_recovers_from_random_crashes_in_many_scenarios() {
    let mut events = EventCounts::new();
    for seed in 1000..1000 + 10 * seeds(12) {
        let steps = must(crash_and_recover(seed, NEVER, SimBackend::default(), None, &mut events), seed, NEVER);
        for draw in 0..6 {
            let crash_before = fold(seed, draw) % steps;
            must(crash_and_recover(seed, crash_before, SimBackend::default(), None, &mut events), seed, crash_before);
        }
    }
    check_coverage(&events);
}

#[test]
fn rocksdb_recovers_from_random_crashes() {
    let mut events = EventCounts::new();
    for seed in 0..seeds(9) {
        let steps = must(crash_and_recover(seed, NEVER, RocksBackend::new(), None, &mut events), seed, NEVER);
        for draw in 0..10 {
            let crash_before = fold(seed, draw) % steps;
            must(crash_and_recover(seed, crash_before, RocksBackend::new(), None, &mut events), seed, crash_before);
        }
    }
    check_coverage(&events);
}

/// Corrupts a random log block after a run, then accepts the data loss. The repair itself may crash and be repeated.
/// All surviving regions must serve, and the scenario continues.
#[test]
fn surviving_regions_serve_after_log_repair() {
    let (mut corrupt, mut kept, mut overlapping) = (0, 0, 0);
    for seed in 0..40 * seeds(6) {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        must(harness.run_plan(Plan { ops: OPS, crash_before: NEVER, close: seed % 3 == 0 }), seed, NEVER);
        harness.corrupt_log_block();
        let mut is_corrupt = false;
        if seed % 5 == 0 {
            // Starting with a corrupt log must not change anything on disk.
            let opened = harness.run_plan(Plan { ops: 0, crash_before: NEVER, close: false });
            is_corrupt = opened.is_err_and(|why| why.contains("corrupt log"));
        }
        if seed % 2 == 0 {
            let crash_before = harness.draw(12);
            is_corrupt |= must(harness.accept_data_loss(crash_before), seed, crash_before).unwrap_or(false);
        }
        is_corrupt |= must(harness.accept_data_loss(NEVER), seed, NEVER).expect("the run does not crash");
        if !must(harness.restart_after_repair(), seed, NEVER) {
            overlapping += 1;
            continue;
        }
        let again = must(harness.accept_data_loss(NEVER), seed, NEVER).expect("the run does not crash");
        assert!(!again, "seed {seed}: the log is still corrupt after the repair");
        must(harness.run_plan(Plan { ops: OPS_AFTER, crash_before: NEVER, close: false }), seed, NEVER);
        must(harness.run_plan(Plan { ops: 0, crash_before: NEVER, close: false }), seed, NEVER);
        corrupt += u64::from(is_corrupt);
        kept += harness.events().get("kept").copied().unwrap_or(0);
    }
    println!("{corrupt} corrupt logs, {kept} regions kept, {overlapping} scenarios with overlapping regions");
    assert!(corrupt > 20, "only {corrupt} scenarios had a corrupt log");
    assert!(overlapping < corrupt / 4, "{overlapping} of {corrupt}");
}

/// A late snapshot may end before the last entry that a follower has acknowledged. The leader relies on those entries.
#[test]
fn acknowledged_entries_survive_a_late_snapshot() {
    for seed in 0..8 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        let is_late = seed % 2 == 0;
        must(harness.run_scenario(move |node| follower::install_snapshot_amid_entries(node, is_late)), seed, NEVER);
        must(harness.run_scenario(follower::commit_acknowledged_entries), seed, NEVER);
    }
}

/// Ingesting a snapshot keeps the engine busy, but must not stall Raft for the shard's other regions.
#[test]
fn follower_responds_while_another_region_ingests_a_snapshot() {
    for seed in 0..4 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        harness.slow_blocking_pool(follower::BLOCKING_DELAY);
        must(harness.run_scenario(follower::respond_during_ingest), seed, NEVER);
    }
}

#[test]
fn committed_writes_are_applied_during_the_next_log_write() {
    for seed in 0..4 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        harness.slow_disk(pipelining::DISK_DELAY);
        must(harness.run_scenario(pipelining::apply_during_log_write), seed, NEVER);
    }
}

#[test]
fn writes_wait_briefly_for_the_round_in_flight() {
    for seed in 0..4 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        harness.slow_disk(pipelining::DISK_DELAY);
        must(harness.run_scenario(pipelining::share_the_next_round), seed, NEVER);
    }
}

/// Writes that cannot be flushed stay in the log, also across a restart.
#[test]
fn shard_serves_while_the_disk_is_too_full_to_flush() {
    for seed in 0..8 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        must(harness.run_scenario(disk_full::fill_disk), seed, NEVER);
        must(harness.run_scenario(disk_full::free_disk), seed, NEVER);
    }
}

/// A migrating follower should be unavailable to its leader as briefly as possible.
#[test]
fn migrating_follower_keeps_appending_and_respects_the_lease() {
    // These seeds pre-copy regions of any size.
    for seed in (0..30).step_by(3) {
        must(
            Harness::new(seed, SimBackend::default(), None).run_scenario(follower::append_during_precopy),
            seed,
            NEVER,
        );
        for silence in [0, 150, 420, 900].map(Duration::from_millis) {
            let mut harness = Harness::new(seed, SimBackend::default(), None);
            must(harness.run_scenario(move |node| follower::respect_lease_after_migration(node, silence)), seed, NEVER);
        }
    }
}

/// A region that lost a peer may need the vote of an uninitialized one. The vote must hold on whichever shard the peer
/// is later initialized.
#[test]
fn vote_of_an_uninitialized_peer_survives_its_initialization() {
    for seed in 0..4 {
        let mut harness = Harness::new(seed, SimBackend::default(), None);
        must(harness.run_scenario(follower::vote_while_uninitialized), seed, NEVER);
        must(harness.run_scenario(follower::keep_vote_after_initialization), seed, NEVER);
    }
}

/// The injected bugs that affect a single shard and are visible to this test. The others need a whole cluster.
/// Each has a seed that has caught it. That seed is tried first, which only saves time.
const BUGS: [(InjectedBug, u64); 10] = [
    (InjectedBug::AckBeforeLog, 0),
    (InjectedBug::RecoveryDropsLastEntry, 0),
    (InjectedBug::RecoverySkipsSplit, 3),
    (InjectedBug::SplitBeforeRecord, 832),
    (InjectedBug::FlushLoggedButNotDone, 0),
    (InjectedBug::EngineBeforeRecord, 3),
    (InjectedBug::DestroyWithoutFlush, 0),
    (InjectedBug::DestroyKeepsData, 0),
    (InjectedBug::ReplayPastDestroy, 0),
    (InjectedBug::RecoverySkipsIngest, 0),
];

/// Validates the test itself: it must catch bugs injected into recovery and the Raft loop.
#[test]
fn every_injected_bug_is_caught() {
    for (bug, recorded) in BUGS {
        let caught = std::iter::once(recorded).chain(0..3000).find_map(|seed| {
            let steps = match crash_and_recover_catching(seed, NEVER, SimBackend::default(), Some(bug)) {
                Ok(steps) => steps,
                Err(why) => return Some((seed, NEVER, why)),
            };
            (0..12).find_map(|draw| {
                let crash_before = fold(seed, draw) % steps;
                let why = crash_and_recover_catching(seed, crash_before, SimBackend::default(), Some(bug)).err()?;
                Some((seed, crash_before, why))
            })
        });
        let (seed, crash_before, why) = caught.unwrap_or_else(|| panic!("{bug:?} was not caught"));
        let why: String = why.chars().take(100).collect();
        println!("{bug:?} is caught at seed {seed}, crash before step {crash_before}: {why}");
    }
}

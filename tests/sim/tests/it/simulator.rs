//! The simulator in CI: constant windows of seeds, scenarios, and a determinism check.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use basalt_tests::sim::{
    BUGS_WITH_SCENARIO, Cluster, Fault, FileLoss, Focus, Plan, Report, Sequel, injected_bugs, run, run_quorum_loss,
};
use shard::InjectedBug;
use strum::IntoEnumIterator;

/// The start of the windows. It is constant, so that only a change of the code can fail them. `make sim` explores.
const FIRST_SEED: u64 = 1_000_000;
/// The number of consecutive seeds in a window, without and with transactions.
const WINDOW: u64 = 50;
const TXN_WINDOW: u64 = 20;

/// PD places replicas on three nodes while they crash and are partitioned.
#[test]
fn three_nodes_lose_nothing() {
    let (mut regions, mut replicas) = (0, 0);
    for seed in 20..36 {
        let report = run(seed, Plan { nodes: 3, ..Plan::default() });
        regions += report.regions;
        replicas += report.replicas;
    }
    println!("{replicas} replicas of {regions} regions");
    assert!(replicas > 2 * regions, "{replicas} replicas of {regions} regions");
}

/// The placement rules change during the run, and must hold at its end.
#[test]
fn changing_placement_rules_lose_nothing() {
    run(20, Plan { rules: true, ..Plan::random(20) });
    run(21, Plan { rules: true, ..Plan::random(21).with_transactions() });
}

/// Most nodes are lost for good, and an unsafe recovery follows. `sim --quorum-loss` runs more seeds.
#[test]
fn unsafe_recovery_keeps_what_the_survivors_have() {
    for seed in 1..=6 {
        run_quorum_loss(seed);
    }
}

#[test]
fn unsafe_recovery_trims_an_outdated_survivor_and_completes_after_interruptions() {
    for seed in 1..=3 {
        Cluster::new(seed, Plan { nodes: 4, focus: Focus::FaultFree, ..Plan::default() })
            .recover_overlapping_survivors();
    }
}

/// Small regions merge continuously and others split, while nodes fail.
#[test]
fn merges_lose_nothing() {
    let mut merged = 0;
    for seed in 20..30 {
        merged += run(seed, Plan { nodes: 3, merges: true, ..Plan::default() }).merged;
    }
    println!("{merged} regions have merged");
    assert!(merged > 20, "{merged} regions have merged");
}

/// Imports are mixed with writes to the same keys, while nodes fail, regions change and staged files are corrupted.
#[test]
fn imports_lose_nothing() {
    let single = (20..23).map(|seed| (seed, Plan::default()));
    let plans = single.chain((20..28).map(|seed| (seed, Plan::random(seed))));
    let imported: u64 = plans.map(|(seed, plan)| run(seed, Plan { imports: true, ..plan }).imported).sum();
    assert!(imported > 200, "{imported} imports were acknowledged");
}

#[test]
fn a_region_recovers_whichever_peers_lose_the_files_of_an_import() {
    // Nodes, voters, the peers that lose their files, and what happens then.
    let cases: [(usize, usize, &[usize], Sequel); 21] = [
        (1, 1, &[0], Sequel::Nothing),
        (2, 1, &[0], Sequel::Nothing),
        (2, 1, &[0], Sequel::Crash),
        (2, 1, &[0], Sequel::Removal),
        (2, 1, &[0], Sequel::Split),
        (2, 1, &[1], Sequel::Nothing),
        (2, 1, &[0, 1], Sequel::Nothing),
        (2, 1, &[0, 1], Sequel::Restaging),
        (2, 2, &[0], Sequel::Removal),
        (2, 2, &[0, 1], Sequel::Restaging),
        (3, 1, &[0, 1], Sequel::Nothing),
        (3, 2, &[0, 1], Sequel::Nothing),
        (3, 3, &[0, 1], Sequel::Nothing),
        (3, 3, &[1, 2], Sequel::Split),
        (3, 3, &[0, 1, 2], Sequel::Nothing),
        (3, 3, &[0, 1, 2], Sequel::Crash),
        (3, 3, &[0, 1, 2], Sequel::Split),
        (3, 2, &[1], Sequel::LeaderCrash),
        (3, 3, &[1], Sequel::LeaderCrash),
        (3, 3, &[0], Sequel::HeldLock),
        (2, 1, &[0], Sequel::Shutdown),
    ];
    for (seed, (nodes, voters, losers, sequel)) in (0..).zip(cases) {
        let plan = Plan { nodes, focus: Focus::FaultFree, ..Plan::default() };
        Cluster::new(seed, plan).lose_staged_files(FileLoss { voters, losers, sequel });
    }
}

#[test]
fn the_files_and_keys_staged_for_imports_are_limited() {
    Cluster::new(0, Plan { focus: Focus::FaultFree, ..Plan::default() }).exceed_staging_limits();
}

#[test]
fn a_window_of_seeds_passes() {
    for seed in FIRST_SEED..FIRST_SEED + WINDOW {
        let report = run(seed, Plan::default());
        assert!(report.operations >= 2000 && report.faults >= 3, "{report:?}");
    }
}

/// A window of seeds with transactions, on three or five nodes.
#[test]
fn a_window_of_seeds_with_transactions_passes() {
    let committed: u64 = (FIRST_SEED..FIRST_SEED + TXN_WINDOW)
        .map(|seed| run(seed, Plan::random(seed).with_transactions()).committed)
        .sum();
    assert!(committed > 50 * TXN_WINDOW, "{committed} transactions have committed");
}

/// Runs all kinds of transactions under all faults. Snapshot isolation must hold, and write skew must occur.
#[test]
fn transactions_are_isolated() {
    let (one, three) = (Plan::default().with_transactions(), Plan { nodes: 3, ..Plan::default() }.with_transactions());
    let reports = (20..22).map(|seed| run(seed, three));
    let reports = reports.chain((20..24).map(|seed| run(seed, one)));
    let reports = reports.chain((20..22).map(|seed| run(seed, Plan { merges: true, ..three })));
    let reports = reports.chain((22..24).map(|seed| run(seed, Plan::random(seed).with_transactions())));
    let reports: Vec<_> = reports.collect();
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    assert!(sum(|report| report.committed) > 1000, "{reports:?}");
    assert!(sum(|report| report.in_doubt) > 0 && sum(|report| report.delayed_copies) > 0, "{reports:?}");
    // Only about three runs in ten have a write skew.
    let has_skew = sum(|report| report.write_skews) > 0 || (24..64).any(|seed| run(seed, one).write_skews > 0);
    assert!(has_skew, "no write skew occurred: {reports:?}");
}

#[test]
fn transactions_wait_for_the_first_service_safe_point() {
    Cluster::new(0, Plan { focus: Focus::FaultFree, ..Plan::default() }.with_transactions()).delay_first_gc_hold();
}

/// Five nodes, with three replicas of each region or five.
#[test]
fn five_nodes_lose_nothing() {
    for seed in 20..25 {
        run(seed, Plan { nodes: 5, ..Plan::default() });
    }
}

/// Five minutes without faults, while clients write and regions split.
#[test]
fn no_elections_without_faults() {
    for seed in 1..3 {
        let plan = Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() };
        let report = Cluster::new(seed, plan).run_fault_free(Duration::from_secs(300));
        assert!(report.regions > 1 && report.operations > 1000, "{report:?}");
    }
}

/// Repeats each multi-step fault while clients send requests to every peer that believes it is the leader.
#[test]
fn multi_step_faults_lose_nothing() {
    let faults = [
        Fault::RestartDuringPartition,
        Fault::LoseVote,
        Fault::DelayedResponses,
        Fault::IsolateLeader,
        Fault::TransferOverSlowLink,
        Fault::TransferAndBack,
        Fault::LoseUnsyncedWrites,
        Fault::LeaderInboundPartition,
    ];
    let mut checks = 0;
    for fault in faults {
        let plan = Plan { nodes: 3, focus: Focus::Leaders, only_fault: Some(fault), ..Plan::default() };
        for seed in 1..3 {
            checks += run(seed, Plan { operations: 1000, duration: Duration::from_secs(30), ..plan }).durability_checks;
        }
    }
    assert!(checks > 0, "no acknowledged write was checked for durability");
}

/// Repeats each partial failure, with three PD members.
#[test]
fn partial_failures_lose_nothing() {
    let faults = [
        Fault::PdDiskStall,
        Fault::PdMembers,
        Fault::PdPartition,
        Fault::PdClockStep,
        Fault::NarrowLink,
        Fault::FrozenFollowers,
    ];
    let plan = Plan { nodes: 3, pd_members: 3, operations: 600, duration: Duration::from_secs(20), ..Plan::default() };
    for (seed, fault) in (1..).zip(faults) {
        let plan = Plan { only_fault: Some(fault), ..plan };
        assert!(run(seed, plan).acknowledged > 0, "{fault:?}");
        assert!(run(seed, plan.with_transactions()).committed > 0, "{fault:?}");
    }
}

#[test]
fn nodes_follow_when_all_pd_members_are_replaced() {
    for (seed, pd_members) in [(1, 1), (2, 3)] {
        Cluster::new(seed, Plan { nodes: 3, pd_members, focus: Focus::FaultFree, ..Plan::default() })
            .replace_all_pd_members();
    }
}

#[test]
fn pd_recovery_repeats_no_id_or_timestamp() {
    for seed in 0..3 {
        let plan = Plan { nodes: 3, pd_members: 3, focus: Focus::FaultFree, ..Plan::default() };
        Cluster::new(seed, plan).lose_pd_quorum();
        Cluster::new(seed, plan).lose_all_pd_data();
    }
}

#[test]
fn a_node_reaches_the_pd_leader_through_a_follower() {
    for seed in 0..3 {
        Cluster::new(seed, Plan { nodes: 3, pd_members: 3, focus: Focus::FaultFree, ..Plan::default() })
            .partition_node_from_pd_leader();
    }
}

#[test]
fn timestamps_advance_while_the_wall_clock_is_behind() {
    for (seed, pd_members) in [(1, 1), (2, 3)] {
        Cluster::new(seed, Plan { pd_members, focus: Focus::FaultFree, ..Plan::default() }).set_pd_clocks_back();
    }
}

/// Corrupts one node's log. The affected replicas must be replaced without losing data.
#[test]
fn replicas_with_a_corrupt_log_are_replaced() {
    let mut corrupt = 0;
    // Not every run corrupts a block that recovery needs.
    for seed in 1..13 {
        if seed > 4 && corrupt > 0 {
            break;
        }
        let plan = Plan { nodes: 3, focus: Focus::Crashes, only_fault: Some(Fault::LogCorruption), ..Plan::default() };
        corrupt += run(seed, Plan { operations: 1000, duration: Duration::from_secs(30), ..plan }).corrupt_replicas;
    }
    assert!(corrupt > 0);
}

/// The number of seeds within which each injected bug must be detected.
const ATTEMPTS: usize = 24;

/// Random plans need more seeds for these bugs. Scripted tests detect them, in other modules and in the crate `shard`.
const SCRIPTED_ELSEWHERE: [InjectedBug; 9] = [
    InjectedBug::NewLeaderReadsBeforeApply,
    InjectedBug::QuorumCheckDropsTransfer,
    InjectedBug::FlushMarksAtEnd,
    InjectedBug::SealNotOvertaken,
    InjectedBug::PeerCreatedTwice,
    InjectedBug::GcOutlivesSnapshot,
    InjectedBug::CorruptPeerLeads,
    InjectedBug::MergeWaitsForCorruptSource,
    InjectedBug::RepairIgnoresCorruptFollowers,
];

/// Each line has an injected bug and a seed that has detected it. That seed is tried first, which only saves time.
const RECORDED_SEEDS: &str = "tests/it/detecting_seeds.txt";

/// A few seeds must detect each injected bug. `sim --inject-all --count 20` prints the detection rates.
fn detect_injected_bugs(part: usize) {
    let recorded = std::fs::read_to_string(RECORDED_SEEDS).expect("the recorded seeds");
    let recorded: BTreeMap<&str, &str> = recorded.lines().filter_map(|line| line.split_once(' ')).collect();
    let (mut missed, report) = (Vec::new(), std::panic::take_hook());
    // The expected panics would bury the failure.
    std::panic::set_hook(Box::new(|_| {}));
    for bug in InjectedBug::iter().filter(|bug| !SCRIPTED_ELSEWHERE.contains(bug)).skip(part).step_by(3) {
        let detects = injected_bugs::detector(bug, None);
        let first = recorded.get(&*format!("{bug:?}")).map_or(1, |seed| seed.parse().expect("a seed"));
        let mut seeds: Vec<u64> = (1..).take(ATTEMPTS).collect();
        seeds.sort_by_key(|seed| *seed != first);
        match seeds.into_iter().find(|seed| detects(*seed)) {
            Some(seed) if seed != first => println!("record in {RECORDED_SEEDS}: {bug:?} {seed}"),
            Some(_) => {}
            None => missed.push(bug),
        }
    }
    std::panic::set_hook(report);
    assert_eq!(missed, [], "no seed of {ATTEMPTS} detects these bugs");
}

#[test]
fn the_first_third_of_the_injected_bugs_is_detected() {
    detect_injected_bugs(0);
}

#[test]
fn the_second_third_of_the_injected_bugs_is_detected() {
    detect_injected_bugs(1);
}

#[test]
fn the_last_third_of_the_injected_bugs_is_detected() {
    detect_injected_bugs(2);
}

#[test]
fn scenarios_pass_without_their_bugs() {
    for bug in BUGS_WITH_SCENARIO {
        let plan = injected_bugs::plan(bug);
        (1..6).for_each(|seed| Cluster::new(seed, Plan { injected_bug: None, ..plan }).run_scenario(bug));
    }
}

#[test]
fn graceful_stop_completes_in_flight_writes() {
    for seed in 0..10 {
        Cluster::new(seed, Plan::default()).stop_with_writes_in_flight();
    }
}

#[test]
fn full_disk_rejects_puts_but_serves_reads_and_deletes() {
    for seed in 0..5 {
        Cluster::new(seed, Plan { focus: Focus::FaultFree, ..Plan::default() }).fill_single_disk();
    }
}

#[test]
fn writes_succeed_until_a_majority_of_disks_is_full() {
    for seed in 0..5 {
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).fill_replica_disks();
    }
}

#[test]
fn a_follower_on_a_low_disk_skips_puts_but_is_emptied() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).empty_full_follower(1 << 30));
}

#[test]
fn a_follower_on_an_exhausted_disk_is_emptied() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).empty_full_follower(100 << 20));
}

#[test]
fn a_follower_on_a_low_disk_takes_the_log_that_the_quorum_needs() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).need_full_follower(true));
}

#[test]
fn a_follower_on_a_low_disk_takes_the_snapshots_that_the_quorum_needs() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).need_full_follower(false));
}

#[test]
fn corrupt_ssts_are_repaired_from_the_other_replicas() {
    for seed in 0..12 {
        let corrupted = Cluster::new(seed, Plan { nodes: 3, merges: seed % 2 == 1, ..Plan::default() }).corrupt_ssts();
        assert!(corrupted >= 4, "seed {seed}: {corrupted} blocks");
    }
}

#[test]
fn leader_that_receives_nothing_is_replaced() {
    for seed in 0..5 {
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).cut_leader_inbound();
    }
}

fn three_quiet_nodes(seed: u64) -> Cluster {
    Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() })
}

#[test]
fn a_restarted_node_is_ready_only_after_it_has_caught_up() {
    (0..4).for_each(|seed| three_quiet_nodes(seed).restart_far_behind(seed % 2 == 1));
}

#[test]
fn a_restarted_node_without_a_quorum_waits_for_a_limited_time() {
    three_quiet_nodes(0).restart_without_quorum();
}

#[test]
fn hibernating_leader_that_receives_nothing_is_replaced() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).cut_hibernating_leader_inbound());
}

#[test]
fn a_hibernating_region_reads_without_messages_and_writes_with_eight() {
    (0..24).for_each(|seed| Cluster::three_instant_nodes(seed).use_hibernating_region(1 + seed as usize % 4));
}

#[test]
fn hibernating_between_writes_hides_no_divergence() {
    three_quiet_nodes(0).diverge_between_writes();
}

#[test]
fn a_lightly_used_region_fails_over_within_a_second() {
    let times =
        Vec::from_iter((0..12).map(|seed| three_quiet_nodes(seed).kill_leader_between_writes(1 + seed as usize % 4)));
    assert!(times.iter().all(|time| time.as_secs() == 0), "{times:?}");
}

#[test]
fn leaders_leave_a_slow_disk_unless_most_disks_are_slow() {
    // The seeds differ in which store notices its slow disk first.
    for seed in 0..6 {
        let moved = [0, 1, 2].map(|followers| three_quiet_nodes(seed).slow_down_leader_disk(followers));
        assert_eq!(moved, [true, false, false], "seed {seed}");
    }
}

#[test]
fn queued_peers_go_back_to_sleep_after_a_short_partition() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).isolate_hibernating_leaders_briefly());
}

#[test]
fn hibernation_needs_the_agreement_of_all_peers() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).refuse_hibernation_on_one_node());
}

#[test]
fn peers_that_take_turns_keep_their_leaders_and_hibernate() {
    for seed in 0..2 {
        three_quiet_nodes(seed).take_turns_on_one_node(false);
        three_quiet_nodes(seed).take_turns_on_one_node(true);
    }
}

#[test]
fn hibernating_regions_advance_their_resolved_timestamps() {
    (0..3).for_each(|seed| three_quiet_nodes(seed).resolve_while_hibernating());
}

#[test]
fn an_abandoned_lock_holds_the_resolved_timestamp_and_wakes_no_peer() {
    three_quiet_nodes(0).resolve_behind_abandoned_lock();
}

#[test]
fn resolved_timestamps_do_not_wake_a_region_that_has_just_fallen_asleep() {
    (0..2).for_each(|seed| three_quiet_nodes(seed).hibernate_while_resolving());
}

#[test]
fn wide_area_leader_reads_wait_for_no_round_trip() {
    (0..5).for_each(|seed| three_quiet_nodes(seed).read_across_sites());
}

#[test]
fn wide_area_follower_catches_up_from_the_retained_log() {
    for seed in 0..2 {
        assert_eq!(three_quiet_nodes(seed).catch_up_across_sites(8), 0, "seed {seed}");
        assert!(three_quiet_nodes(seed).catch_up_across_sites(1) > 0, "seed {seed}: the retention is bounded");
    }
}

#[test]
fn nodes_reconnect_without_pd() {
    for seed in 0..5 {
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).heal_links_without_pd();
    }
}

#[test]
fn divergent_replica_is_closed_even_if_it_is_the_leader() {
    let plan = Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() };
    for seed in 0..5 {
        Cluster::new(seed, plan).diverge_one_replica(false);
        Cluster::new(seed, plan).diverge_one_replica(true);
    }
}

#[test]
fn hot_regions_are_balanced_across_cores() {
    let plan = Plan { focus: Focus::FaultFree, ..Plan::default() };
    for seed in 0..5 {
        let hot_per_core = Cluster::new(seed, plan).balance_hot_regions(Duration::from_millis(200));
        assert_eq!(hot_per_core, [2, 2], "seed {seed}");
    }
    let unbalanced = Cluster::new(0, plan).balance_hot_regions(Duration::ZERO);
    assert_eq!(unbalanced, [0, 4], "without load balancing");
}

#[test]
fn a_seed_replays_identically_in_another_process() {
    let program = std::env::current_exe().expect("this program");
    for seed in [3, 4, 5] {
        let local = run(seed, Plan::default());
        let output = Command::new(&program)
            .args(["--exact", "simulator::child_prints_a_hash", "--include-ignored", "--nocapture"])
            .env("BASALT_SIM_SEED", seed.to_string())
            .output()
            .expect("a child");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let child_hash = text.lines().find_map(|line| line.split("hash=").nth(1)).map(str::trim);
        assert_eq!(child_hash, Some(local.event_hash.to_string().as_str()), "seed {seed}: {text}");
    }
}

/// The child process of the test above. It checks nothing new by itself.
#[test]
fn child_prints_a_hash() {
    let seed = std::env::var("BASALT_SIM_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(3);
    println!("hash={}", run(seed, Plan::default()).event_hash);
}

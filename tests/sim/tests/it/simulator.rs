//! The simulator in CI: seeds that once found a bug, a window that moves with the commit, and the proof that a seed is
//! the same run in every process.

use std::process::Command;
use std::time::Duration;

use basalt_tests::sim::{Fault, Focus, Plan, Report, STORIES, World, injected_bugs, run};
use shard::InjectedBug;

/// Seeds that found a bug once; each line says which.
const REGRESSIONS: [u64; 3] = [
    1,   // a node did not make its data folder
    140, // a log went on after a failed sync as if its last block were durable
    147, // a node hung at its start when its placement driver was away
];

/// Seeds of the windows.
const WINDOW: u64 = 100;
const TXN_WINDOW: u64 = 40;

#[test]
fn seeds_that_found_bugs_pass() {
    for seed in REGRESSIONS {
        run(seed, Plan::default());
    }
}

/// Three nodes, to which the placement driver gives replicas while they fail, and are cut off from each other.
#[test]
fn three_nodes_lose_nothing() {
    let found = [
        6,    // nodes that started together each kept a first region
        1032, // a voter was counted that had no log, and nobody could be elected to send it one
        1117, // two snapshots of one region were installed on two shards of a node
        3004, // a first region was ended for one that had lost itself, and that a heartbeat had brought to PD
    ];
    let (mut regions, mut replicas) = (0, 0);
    for seed in (20..32).chain(found) {
        let report = run(seed, Plan { nodes: 3, ..Plan::default() });
        regions += report.regions;
        replicas += report.replicas;
    }
    println!("{replicas} replicas of {regions} regions");
    assert!(replicas > 2 * regions, "{replicas} replicas of {regions} regions");
}

/// What runs are about is drawn as well.
#[test]
fn drawn_runs_that_found_bugs_pass() {
    let found = [
        200_032, // a learner that was removed from a region, which then merged, stayed for ever
        401_031, // of two peers that merges had left behind each waited for the other
        400_336, // balancing parted a source from its target again and again, and so it stayed frozen
        403_431, // a replica that only a damaged log knew began anew under its old id
        404_779, // two members that both wanted to move handed the lead to each other for ever
        711_964, // a region was brought to its neighbour for a merge, and balanced away again, for minutes
        724_688, // a learner told a removed voter to go, and the only other one forgot the removal
        950_073, // a member was removed while its region prepared a merge, and the target waited for it there for ever
    ];
    for seed in found {
        run(seed, Plan::drawn(seed));
    }
}

/// Small regions merge all the time, as others split, while nodes fail.
#[test]
fn regions_that_merge_lose_nothing() {
    let found = [
        5006, // a region moved to another shard while a snapshot of it came in, and the older copy won
        5034, // as before: two regions had the same keys
        5073, // a source whose log was damaged was in the way of its target for good
        6184, // a snapshot took acknowledged entries behind its end along
    ];
    let mut merged = 0;
    for seed in (20..26).chain(found) {
        merged += run(seed, Plan { nodes: 3, merges: true, ..Plan::default() }).merged;
    }
    println!("{merged} regions have merged");
    assert!(merged > 20, "{merged} regions have merged");
}

/// Derived from the commit.
fn first_seed() -> u64 {
    let commit =
        Command::new("git").args(["rev-parse", "HEAD"]).output().map(|output| output.stdout).unwrap_or_default();
    base::hash::fold_bytes(0, &commit) >> 16
}

#[test]
fn a_window_of_seeds_derived_from_the_commit_passes() {
    let first = first_seed();
    println!("seeds {first} to {}", first + WINDOW - 1);
    for seed in first..first + WINDOW {
        let report = run(seed, Plan::default());
        assert!(report.operations >= 2000 && report.faults >= 3, "{report:?}");
    }
}

/// The same with transactions, on three nodes or five.
#[test]
fn a_window_of_seeds_with_transactions_passes() {
    let first = first_seed();
    println!("seeds {first} to {}", first + TXN_WINDOW - 1);
    let committed: u64 =
        (first..first + TXN_WINDOW).map(|seed| run(seed, Plan::drawn(seed).of_transactions()).committed).sum();
    assert!(committed > 50 * TXN_WINDOW, "{committed} transactions have committed");
}

/// Transactions of every kind while everything fails: nothing is seen that snapshot isolation does not allow, and what it
/// does allow is seen.
#[test]
fn transactions_are_isolated() {
    let (one, three) = (Plan::default().of_transactions(), Plan { nodes: 3, ..Plan::default() }.of_transactions());
    let found = [
        1, // a lock was granted to a transaction that had committed, which then committed once more
        3, // a late prewrite of an unlocked key hid a newer value from those who read through its lock
    ];
    let reports = found.into_iter().map(|seed| run(seed, three));
    let reports = reports.chain((20..24).map(|seed| run(seed, one)));
    let reports = reports.chain((20..22).map(|seed| run(seed, Plan { merges: true, ..three })));
    let reports: Vec<_> = reports.collect();
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    assert!(sum(|report| report.committed) > 1000, "{reports:?}");
    assert!(sum(|report| report.in_doubt) > 0 && sum(|report| report.late) > 0, "{reports:?}");
    assert!(sum(|report| report.skews) > 0, "nobody met write skew: {reports:?}");
}

/// Five nodes, with three replicas of each region or five.
#[test]
fn five_nodes_lose_nothing() {
    for seed in 20..25 {
        run(seed, Plan { nodes: 5, ..Plan::default() });
    }
}

/// Minutes in which nothing happens to the cluster, while clients write and regions split.
#[test]
fn nobody_is_elected_without_a_cause() {
    for seed in 1..3 {
        let plan = Plan { nodes: 3, focus: Focus::Quiet, ..Plan::default() };
        let report = World::new(seed, plan).run_quietly(Duration::from_secs(300));
        assert!(report.regions > 1 && report.operations > 1000, "{report:?}");
    }
}

/// One fault of several steps, again and again, while all ask all who take themselves for the leader.
#[test]
fn faults_of_several_steps_lose_nothing() {
    let faults = [
        Fault::RestartBehindCut,
        Fault::LoseVote,
        Fault::LateAnswers,
        Fault::CutUntilReplaced,
        Fault::HandOverBehindSlowLink,
        Fault::ThereAndBack,
        Fault::SlowThenLost,
        Fault::DeafLeader,
    ];
    let mut looked_for = 0;
    for fault in faults {
        let plan = Plan { nodes: 3, focus: Focus::Leaders, only: Some(fault), ..Plan::default() };
        for seed in 1..3 {
            looked_for += run(seed, Plan { operations: 1000, duration: Duration::from_secs(30), ..plan }).looked_for;
        }
    }
    assert!(looked_for > 0, "no acknowledged write was looked for on the disks");
}

/// One partial failure, again and again, with three PD members.
#[test]
fn partial_failures_lose_nothing() {
    let faults = [
        Fault::PdDiskStall,
        Fault::PdMembers,
        Fault::PdLinkCut,
        Fault::PdClockStep,
        Fault::NarrowLink,
        Fault::FrozenFollowers,
    ];
    let plan = Plan { nodes: 3, pd_members: 3, operations: 600, duration: Duration::from_secs(20), ..Plan::default() };
    for (seed, fault) in (1..).zip(faults) {
        let plan = Plan { only: Some(fault), ..plan };
        assert!(run(seed, plan).acknowledged > 0, "{fault:?}");
        assert!(run(seed, plan.of_transactions()).committed > 0, "{fault:?}");
    }
}

#[test]
fn nodes_follow_when_all_pd_members_are_replaced() {
    for (seed, pd_members) in [(1, 1), (2, 3)] {
        World::new(seed, Plan { nodes: 3, pd_members, focus: Focus::Quiet, ..Plan::default() })
            .replace_all_pd_members();
    }
}

#[test]
fn a_node_reaches_the_pd_leader_through_a_follower() {
    for seed in 0..3 {
        World::new(seed, Plan { nodes: 3, pd_members: 3, focus: Focus::Quiet, ..Plan::default() })
            .cut_a_node_from_the_pd_leader();
    }
}

#[test]
fn timestamps_advance_while_the_wall_clock_is_behind() {
    for (seed, pd_members) in [(1, 1), (2, 3)] {
        World::new(seed, Plan { pd_members, focus: Focus::Quiet, ..Plan::default() }).set_pd_clocks_back();
    }
}

/// A block of one node's log is damaged: the replicas that it was about are made anew, and nothing is lost.
#[test]
fn replicas_whose_log_is_damaged_are_replaced() {
    let mut damaged = 0;
    // Not every run damages a block that is needed.
    for seed in 1..13 {
        if seed > 4 && damaged > 0 {
            break;
        }
        let plan = Plan { nodes: 3, focus: Focus::Crashes, only: Some(Fault::DamagedBlock), ..Plan::default() };
        damaged += run(seed, Plan { operations: 1000, duration: Duration::from_secs(30), ..plan }).damaged;
    }
    assert!(damaged > 0);
}

/// Seeds that are tried for each mistake.
const TRIES: usize = 24;

/// Each mistake that can be planted is found by few seeds; `sim --planted --count 20` counts for all in how many.
#[test]
fn mistakes_that_are_planted_are_found() {
    for fault in InjectedBug::ALL {
        let finds = injected_bugs::finder(fault, None);
        let first = (1..).take(TRIES).find(|seed| finds(*seed));
        let first = first.unwrap_or_else(|| panic!("no seed of {TRIES} finds {fault:?}"));
        println!("{fault:?} is found by seed {first}");
    }
}

#[test]
fn stories_of_mistakes_hold_without_them() {
    for fault in STORIES {
        let plan = injected_bugs::plan(fault);
        (1..6).for_each(|seed| World::new(seed, Plan { planted: None, ..plan }).tell(fault));
    }
}

#[test]
fn a_node_that_is_asked_to_stop_answers_the_writes_under_way() {
    for seed in 0..10 {
        World::new(seed, Plan::default()).stop_with_writes_under_way();
    }
}

#[test]
fn a_node_whose_disk_is_full_refuses_what_takes_room_and_nothing_else() {
    for seed in 0..5 {
        World::new(seed, Plan { focus: Focus::Quiet, ..Plan::default() }).fill_the_only_disk();
    }
}

#[test]
fn a_full_disk_costs_a_group_nothing_until_most_are_full() {
    for seed in 0..5 {
        World::new(seed, Plan { nodes: 3, focus: Focus::Quiet, ..Plan::default() }).fill_disks_of_many();
    }
}

#[test]
fn corrupt_ssts_are_repaired_from_the_other_replicas() {
    for seed in 0..12 {
        let corrupted = World::new(seed, Plan { nodes: 3, merges: seed % 2 == 1, ..Plan::default() }).corrupt_ssts();
        assert!(corrupted >= 4, "seed {seed}: {corrupted} blocks");
    }
}

#[test]
fn a_leader_that_hears_nobody_is_replaced() {
    for seed in 0..5 {
        World::new(seed, Plan { nodes: 3, focus: Focus::Quiet, ..Plan::default() }).deafen_a_leader();
    }
}

#[test]
fn nodes_find_each_other_without_the_placement_driver() {
    for seed in 0..5 {
        World::new(seed, Plan { nodes: 3, focus: Focus::Quiet, ..Plan::default() })
            .mend_links_without_the_placement_driver();
    }
}

#[test]
fn a_replica_that_differs_from_most_others_is_closed_also_if_it_leads() {
    let plan = Plan { nodes: 3, focus: Focus::Quiet, ..Plan::default() };
    for seed in 0..5 {
        World::new(seed, plan).let_one_replica_differ(false);
        World::new(seed, plan).let_one_replica_differ(true);
    }
}

#[test]
fn hot_regions_of_one_core_come_to_lie_on_both() {
    let plan = Plan { focus: Focus::Quiet, ..Plan::default() };
    for seed in 0..5 {
        let spread = World::new(seed, plan).read_hot_regions_of_one_core(Duration::from_millis(200));
        assert_eq!(spread, [2, 2], "seed {seed}");
    }
    let stayed = World::new(0, plan).read_hot_regions_of_one_core(Duration::ZERO);
    assert_eq!(stayed, [0, 4], "without a look at the load");
}

#[test]
fn the_same_seed_is_the_same_run_in_another_process() {
    let program = std::env::current_exe().expect("this program");
    for seed in [3, 4, 5] {
        let here = run(seed, Plan::default());
        let output = Command::new(&program)
            .args(["--exact", "simulator::child_prints_a_hash", "--include-ignored", "--nocapture"])
            .env("BASALT_SIM_SEED", seed.to_string())
            .output()
            .expect("a child");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let there = text.lines().find_map(|line| line.split("hash=").nth(1)).map(str::trim);
        assert_eq!(there, Some(here.event_hash.to_string().as_str()), "seed {seed}: {text}");
    }
}

/// Run by the test above in another process; by itself it checks nothing new.
#[test]
fn child_prints_a_hash() {
    let seed = std::env::var("BASALT_SIM_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(3);
    println!("hash={}", run(seed, Plan::default()).event_hash);
}

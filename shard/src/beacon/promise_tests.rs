use std::collections::VecDeque;

use base::{Instant, Prng, UnixTime};
use executor::Clocks;

use super::cluster_time::LeaseTime;
use super::promises::*;

fn record(region: u64) -> PromiseRecord {
    PromiseRecord { region, peer: 9, term: 6, shard: (region % 2) as u32 }
}

fn renewal(now: u64, shards: [bool; 2]) -> Renewal {
    let clocks = Clocks { boottime: Instant(now), monotonic_raw: Instant(now), wall: UnixTime(1) };
    Renewal::new(LeaseTime { clocks, pd_ms: 0 }, shards.into())
}

fn exchange(leaders: &mut Promises, followers: &mut Promises, now: u64, shards: [bool; 2]) {
    followers.receive(leaders.update(renewal(now, shards)), Instant(now + 1));
    leaders.receive(followers.update(Renewal::default()), Instant(now + 2));
}

fn start(leaders: &Promises, region: u64) -> Option<u64> {
    leaders.lease_start(record(region)).map(|start| start.clocks.boottime.0)
}

#[test]
fn a_lease_counts_from_the_last_renewal_of_its_shard() {
    let (mut leaders, mut followers) = <(Promises, Promises)>::default();
    let promises = [2, 3].map(|region| followers.give(record(region)));
    exchange(&mut leaders, &mut followers, 10, [true, true]);
    exchange(&mut leaders, &mut followers, 20, [true, false]);
    assert_eq!([2, 3, 4].map(|region| start(&leaders, region)), [Some(20), Some(10), None]);
    assert!(leaders.lease_start(PromiseRecord { term: 7, ..record(2) }).is_none());
    assert_eq!(promises.map(Promise::withdraw), [Some(Instant(21)), Some(Instant(11))]);
}

#[test]
fn a_beacon_without_a_withdrawal_confirms_no_renewal() {
    for backlog in [CHANGES_PER_BEACON, CHANGES_MAX] {
        let (mut leaders, mut followers) = <(Promises, Promises)>::default();
        let promise = followers.give(record(2));
        exchange(&mut leaders, &mut followers, 10, [true; 2]);
        (0..backlog).for_each(|_| drop(followers.give(record(3))));
        drop(promise);
        for now in [20, 30, 40] {
            exchange(&mut leaders, &mut followers, now, [true; 2]);
            assert!(start(&leaders, 2) <= Some(10), "{backlog} changes, at {now}");
        }
        assert_eq!(start(&leaders, 2), None);
    }
}

/// Beacons are lost, repeated and reordered, and either side forgets its state.
#[test]
fn no_lease_starts_after_the_time_that_its_withdrawal_returned() {
    for seed in 0..200 {
        let (mut prng, mut sides) = (Prng::new(seed), [Promises::default(), Promises::default()]);
        let (mut sent, mut held, mut withdrawn) = ([Vec::new(), Vec::new()], VecDeque::new(), Vec::new());
        for now in 1..500 {
            let side = prng.below(2) as usize;
            match prng.below(60) {
                0 => sides[side].restart(),
                1..6 => held.push_back(sides[1].give(record(now))),
                6..10 => withdrawn.extend(held.pop_front().map(|held| (held.record.region, held.withdraw()))),
                10..30 => sent[side].push(sides[side].update(renewal(now, [true, prng.one_in(2)]))),
                _ => {
                    let age = if prng.one_in(8) { prng.below(10) } else { 0 };
                    if let Some(update) = sent[1 - side].iter().nth_back(age as usize) {
                        sides[side].receive(update.clone(), Instant(now));
                    }
                }
            }
            for (region, limit) in &withdrawn {
                assert!(start(&sides[0], *region).map(Instant) <= *limit, "seed {seed}, region {region}, at {now}");
            }
        }
        let [leaders, followers] = &mut sides;
        (500..504).for_each(|now| exchange(leaders, followers, now, [true; 2]));
        let _promise = followers.give(record(600));
        exchange(leaders, followers, 600, [true; 2]);
        assert_eq!(start(leaders, 600), Some(600), "seed {seed}: the stores do not recover");
    }
}

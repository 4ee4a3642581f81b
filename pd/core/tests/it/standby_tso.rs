//! The timestamps of a standby, which trail its mirror's frontier.

use base::Prng;
use pd_core::tso::{AllocError, LOGICAL_END, Oracle, Timestamp};

/// How far the timestamps trail the frontier.
const RESERVE_MS: u64 = 50;

/// Ticks, saves the bound to `disk`, and ticks again.
fn advance(oracle: &mut Oracle, disk: &mut u64, (frontier_ms, min_ms): (u64, u64)) {
    oracle.tick_below(frontier_ms, min_ms);
    if let Some(bound) = oracle.wanted_bound() {
        assert!(bound > *disk, "a bound never falls");
        *disk = bound;
        oracle.on_bound_saved(bound);
    }
    oracle.tick_below(frontier_ms, min_ms);
}

fn physical(oracle: &mut Oracle) -> Result<u64, AllocError> {
    oracle.allocate(1).map(|timestamp| timestamp.physical)
}

#[test]
fn timestamps_and_their_bound_stay_below_the_frontier_through_a_restart() {
    let (mut oracle, mut disk) = (Oracle::resume(0), 0);
    oracle.tick_below(10_000, 0);
    assert_eq!(physical(&mut oracle), Err(AllocError::BoundReached));
    advance(&mut oracle, &mut disk, (10_000, 0));
    assert_eq!((physical(&mut oracle), oracle.wanted_bound()), (Ok(10_000 - RESERVE_MS), None));
    oracle = Oracle::resume(disk);
    advance(&mut oracle, &mut disk, (10_000, 0));
    assert!(physical(&mut oracle).is_ok_and(|ms| (10_000 - RESERVE_MS + 1..10_000).contains(&ms)));
}

#[test]
fn allocation_goes_on_during_a_save_unless_it_would_be_far_behind() {
    let (mut oracle, mut disk) = (Oracle::resume(0), 0);
    advance(&mut oracle, &mut disk, (10_000, 0));
    oracle.tick_below(10_100, 0);
    assert_eq!(physical(&mut oracle), Ok(10_000 - RESERVE_MS));
    oracle.tick_below(11_000, 0);
    assert_eq!(physical(&mut oracle), Err(AllocError::BoundReached));
    advance(&mut oracle, &mut disk, (11_000, 0));
    assert_eq!(physical(&mut oracle), Ok(11_000 - RESERVE_MS));
}

#[test]
fn no_timestamp_is_below_the_minimum() {
    let (mut oracle, mut disk) = (Oracle::resume(0), 0);
    advance(&mut oracle, &mut disk, (10_000, 0));
    oracle.tick_below(10_000, 9_990);
    assert_eq!(physical(&mut oracle), Err(AllocError::BoundReached));
    advance(&mut oracle, &mut disk, (10_000, 9_990));
    assert_eq!(physical(&mut oracle), Ok(9_990));
}

#[test]
fn a_stalled_frontier_uses_the_reserve_a_full_millisecond_at_a_time() {
    let (mut oracle, mut disk) = (Oracle::resume(0), 0);
    for physical in 10_000 - RESERVE_MS..10_002 {
        advance(&mut oracle, &mut disk, (10_000, 0));
        assert_eq!(oracle.allocate(LOGICAL_END as u32 - 2), Ok(Timestamp { physical, logical: LOGICAL_END - 2 }));
        advance(&mut oracle, &mut disk, (10_000, 0));
        assert_eq!(oracle.allocate(1), Ok(Timestamp { physical, logical: LOGICAL_END - 1 }));
        assert!(oracle.allocate(1).is_err());
    }
}

#[test]
fn timestamps_rise_through_restarts_and_changes_of_the_role() {
    for seed in 0..200 {
        let (mut prng, mut oracle) = (Prng::new(seed), Oracle::resume(0));
        let (mut disk, mut last, mut batches, mut frontier_ms) = (0, 0, 0, 1_000_000);
        for _ in 0..1_000 {
            match prng.below(100) {
                0..=1 => oracle = Oracle::resume(disk),
                2 => oracle.tick(frontier_ms + prng.below(1_000)),
                3 => frontier_ms -= prng.below(500),
                4..=20 => frontier_ms += prng.below(300),
                21..=35 => oracle.tick_below(frontier_ms, 0),
                36..=55 => advance(&mut oracle, &mut disk, (frontier_ms, frontier_ms - prng.below(200))),
                _ => {
                    let count = 1 + prng.below(100_000);
                    let Ok(timestamp) = oracle.allocate(count as u32) else { continue };
                    assert!(timestamp.compose() - count >= last && timestamp.physical < disk, "seed {seed}");
                    (last, batches) = (timestamp.compose(), batches + 1);
                }
            }
        }
        assert!(batches > 50, "seed {seed} allocated {batches} batches");
    }
}

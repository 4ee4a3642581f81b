//! Compares the log with a naive model under random records, flushes, purges, kills and power losses.

use raftlog::LogConfig;

use crate::support::block_on;
use crate::support::disk::Survival;
use crate::support::driver::{Coverage, Driver, small_config};

/// Runs one random step. Returns false if power was lost.
pub(crate) fn step(driver: &mut Driver) -> bool {
    match driver.prng.below(20) {
        0..13 => {
            let record = driver.random_record();
            driver.append(record);
            true
        }
        13..16 => {
            let purge = driver.prng.one_in(3);
            driver.commit(purge)
        }
        16 => {
            driver.flush();
            true
        }
        17 => driver.purge(),
        18 => {
            driver.idle();
            if driver.log.next_seal().is_none() {
                return true;
            }
            let done = block_on(driver.log.seal()).map(drop);
            driver.acknowledge(done)
        }
        _ => {
            driver.newest().check_reads(&driver.log);
            true
        }
    }
}

fn run(seed: u64, steps: u64, config: LogConfig) -> Coverage {
    let mut driver = Driver::with_config(seed, config);
    for _ in 0..steps {
        if driver.prng.one_in(20) {
            let after = driver.prng.range(1, 12);
            driver.disk.crash_after(after);
        }
        let alive = step(&mut driver);
        if !alive || driver.prng.one_in(60) {
            let survival = match driver.prng.below(5) {
                0 => Some(Survival::None),
                1 => Some(Survival::All),
                2 => Some(Survival::Random),
                3 => Some(Survival::RandomUnits),
                _ => None,
            };
            driver.restart(survival);
        }
    }
    assert!(driver.commit(true) || driver.disk.crashed());
    driver.coverage
}

#[test]
fn random_work_with_crashes_matches_the_model() {
    let mut all = Coverage::default();
    for seed in 0..120 {
        all.add(run(seed, 400, small_config()));
    }
    println!("{all:?}");
    assert!(all.restarts > 1000);
    assert!(all.segments_freed > 500 && all.segments_rewritten > 10);
    assert!(all.blocks_discarded > 20 && all.unacknowledged_lost > 500 && all.unacknowledged_kept > 500);
}

#[test]
fn injected_loss_of_hard_states_is_detected() {
    let config = LogConfig { injected_lost_hard_states: true, ..small_config() };
    let is_found = |seed| std::panic::catch_unwind(|| run(seed, 400, config.clone())).is_err();
    let found = (0..30).filter(|seed| is_found(*seed)).count();
    println!("{found} of 30 seeds detect the bug");
    assert!(found > 0);
}

use std::task::Context;

use super::*;
use crate::Prng;

const MIB: u64 = 1 << 20;

fn grow(charge: &mut Charge, bytes: u64) -> bool {
    charge.poll_grow(bytes, &mut Context::from_waker(Waker::noop())).is_ready()
}

/// Asks for charges of `bytes` until one has to wait, and gives that one up.
fn fill(share: &Rc<Share>, bytes: u64) -> Vec<Charge> {
    let next = || Some(Charge::new(share)).and_then(|mut charge| grow(&mut charge, bytes).then_some(charge));
    std::iter::from_fn(next).collect()
}

fn waiting(share: &Rc<Share>, bytes: u64) -> Charge {
    let mut charge = Charge::new(share);
    assert!(!grow(&mut charge, bytes));
    charge
}

#[test]
fn a_connection_gets_half_of_what_the_others_leave() {
    let quota = Quota::new(64 * MIB);
    let held = [(); 3].map(|()| fill(&Share::new(&quota), MIB));
    assert_eq!(held.each_ref().map(Vec::len), [32 + 1, 16, 8], "the first also has the overdraft");
    drop(held);
    assert!(quota.total() == 0 && !quota.has_waiters());
}

#[test]
fn a_small_charge_passes_the_large_ones_of_its_connection() {
    let share = Share::new(&Quota::new(64 * MIB));
    let _held = (fill(&share, MIB), waiting(&share, MIB));
    assert!(share.has_room_for(SMALL_BYTES) && !share.has_room_for(SMALL_BYTES + 1));
}

#[test]
fn an_exhausted_quota_leaves_each_connection_a_small_charge() {
    let quota = Quota::new(MIB);
    let (mut heavy, light) = (Charge::new(&Share::new(&quota)), Share::new(&quota));
    heavy.set(2 * MIB);
    let _overdraft = fill(heavy.share(), MIB);
    assert_eq!(fill(&light, SMALL_BYTES / 4).len(), 4);
}

#[test]
fn large_charges_of_a_connection_are_granted_in_order() {
    let share = Share::new(&Quota::new(64 * MIB));
    let mut held = fill(&share, MIB);
    let (mut first, mut second) = (waiting(&share, 3 * MIB), waiting(&share, MIB));
    held.drain(..2);
    assert!(!grow(&mut first, 3 * MIB) && !grow(&mut second, MIB) && !share.has_room_for(MIB));
    held.drain(..1);
    assert!(grow(&mut first, 3 * MIB) && !grow(&mut second, MIB));
}

#[test]
fn a_charge_that_stops_waiting_lets_the_next_one_proceed() {
    let share = Share::new(&Quota::new(64 * MIB));
    let mut held = fill(&share, MIB);
    let (first, mut second) = (waiting(&share, 3 * MIB), waiting(&share, MIB));
    held.drain(..1);
    drop(first);
    assert!(grow(&mut second, MIB));
}

#[test]
fn connections_take_turns_at_the_overdraft() {
    let quota = Quota::new(MIB);
    let (busy, other) = (Share::new(&quota), Share::new(&quota));
    let overdraft = fill(&busy, 9 * MIB);
    let [mut second, mut third, mut late] = [&busy, &busy, &other].map(|share| waiting(share, 9 * MIB));
    assert!(Share::new(&quota).has_room_for(MIB / 2), "the overdraft takes nothing from the shares");
    drop(overdraft);
    assert!(grow(&mut second, 9 * MIB));
    drop(second);
    assert!(grow(&mut late, 9 * MIB) && !grow(&mut third, 9 * MIB));
}

#[test]
fn a_client_that_does_not_read_returns_the_overdraft_and_gets_no_other() {
    let quota = Quota::new(64 * MIB);
    let stalled = Share::new(&quota);
    let mut held = fill(&stalled, 8 * MIB);
    held.iter_mut().for_each(|charge| charge.await_client(8 * MIB));
    let _next = waiting(&stalled, 8 * MIB);
    assert_eq!((held.len(), quota.free()), (5, 24 * MIB));
    assert!(grow(&mut Charge::new(&Share::new(&quota)), 100 * MIB));
}

/// Charges of several connections grow in steps, are read or cancelled at random, and all reach their end.
#[test]
fn every_charge_ends_and_the_limit_holds() {
    for seed in 0..300 {
        let (mut prng, reported) = (Prng::new(seed), Rc::new(Cell::new(0)));
        let (limit, gauge) = (prng.range(MIB, 32 * MIB), reported.clone());
        let quota = Quota::reporting(limit, move |total| gauge.set(total));
        let shares: Vec<_> = (0..prng.range(1, 6)).map(|_| Share::new(&quota)).collect();
        let mut draw = |_| {
            let (share, step) = (prng.pick(&shares).expect("a share"), 1 << prng.range(10, 24));
            (Charge::new(share), step, prng.range(1, 5))
        };
        let mut work: Vec<_> = (0..100).map(&mut draw).collect();
        while !work.is_empty() {
            let mut has_progress = false;
            work.retain_mut(|(charge, step, steps)| {
                let is_kept = *steps > 0 && prng.below(200) > 0;
                has_progress |= !is_kept;
                if is_kept && grow(charge, charge.bytes() + *step) {
                    (has_progress, *steps) = (true, *steps - 1);
                    if *steps == 0 {
                        charge.await_client(charge.bytes());
                    }
                }
                is_kept
            });
            assert!(has_progress, "seed {seed} is stuck");
            assert!(quota.used.get() <= limit + 3 * SMALL_BYTES * shares.len() as u64, "seed {seed}");
            assert_eq!(reported.get(), quota.total());
        }
        assert!(quota.total() == 0 && !quota.has_waiters() && Rc::strong_count(&shares[0]) == 1, "seed {seed}");
    }
}

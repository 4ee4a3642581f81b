//! Runs the promises under loom, because the simulator has no parallel cores.
#![allow(clippy::duplicate_mod, dead_code, reason = "the real source is compiled a second time")]

#[path = "promises.rs"]
mod promises;

use std::sync::Arc;

use base::{Instant, UnixTime};
use executor::Clocks;
use loom::thread::spawn;

use super::{cluster_time, liveness};
use promises::{PromiseRecord, Promises, Renewal};

#[derive(Debug, Default)]
struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    fn new(value: T) -> Mutex<T> {
        Mutex(loom::sync::Mutex::new(value))
    }

    fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
        self.0.lock().expect("no panic")
    }
}

#[derive(Debug, Default)]
struct ArcSwap<T>(Mutex<Arc<T>>);

impl<T> ArcSwap<T> {
    fn load(&self) -> Arc<T> {
        self.0.lock().clone()
    }

    fn store(&self, value: Arc<T>) {
        *self.0.lock() = value;
    }
}

fn exchange(leaders: &mut Promises, followers: &mut Promises, now: Instant) {
    let clocks = Clocks { boottime: now, monotonic_raw: now, wall: UnixTime(1) };
    followers.receive(leaders.update(Renewal::new(cluster_time::LeaseTime { clocks, pd_ms: 0 }, vec![true])), now);
    leaders.receive(followers.update(Renewal::default()), now);
}

/// A withdrawal, the next beacons and a read each run on a core of their own.
#[test]
fn no_core_starts_a_lease_after_the_time_that_a_withdrawal_returns() {
    let model = || {
        let record = PromiseRecord { region: 2, peer: 9, term: 6, shard: 0 };
        let (mut leaders, mut followers) = <(Promises, Promises)>::default();
        let (promise, reader) = (followers.give(record), leaders.clone());
        exchange(&mut leaders, &mut followers, Instant(10));
        assert!(reader.lease_start(record).is_some());
        let withdrawal = spawn(move || promise.withdraw());
        let read = spawn(move || reader.lease_start(record).map(|start| start.clocks.boottime));
        exchange(&mut leaders, &mut followers, Instant(20));
        assert!(read.join().expect("no panic") <= withdrawal.join().expect("no panic"));
    };
    // The nodes of the map do not fit loom's default stack.
    loom::model(move || drop(loom::thread::Builder::new().stack_size(1 << 17).spawn(model)));
}

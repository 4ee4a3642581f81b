//! Checks that a [`Rewind`] leaves the bytes that the history up to its timestamp has stored.

use base::Prng;
use bytes::Bytes;
use cdc::Rewind;
use mvcc::txn::{Lock, LockKind, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Modify};
use test_plans::Store;

use crate::history::{History, SEEDS, TS_END, fenced_put, put_record, random_key, stored_key};
use crate::visible::read_all;

/// Rewinds in plans of `bytes`. Returns the number of removed locks and versions, and their highest timestamp.
fn rewind(store: &mut Store, (cf, ts): (Cf, u64), bytes: usize) -> (u64, u64) {
    let is_above = |stored: &&Bytes| key::split(stored).expect("a version").1.0 > ts;
    // Each plan gets all candidates, as from an engine that still lists the deleted ones.
    let (candidates, mut total) = (store.keys(cf).filter(is_above).cloned().collect::<Vec<_>>(), (0, 0));
    for _ in 0..1_000 {
        let (mut plan, candidates) = (Rewind::new(bytes), candidates.iter().flat_map(|key| [None, Some(key.clone())]));
        let is_finished = plan.remove_locks(&*store, b"", b"").expect("readable")
            && plan.remove_versions(&*store, (cf, TimeStamp(ts)), candidates.map(Ok)).expect("readable").is_none();
        assert!(bytes > 0 || plan.removed <= 1, "a full plan takes no more");
        total = (total.0 + plan.removed, total.1.max(plan.max_ts));
        plan.changes.into_iter().for_each(|change| store.apply(change));
        if is_finished {
            return total;
        }
    }
    panic!("the rewind does not finish");
}

fn lock(store: &mut Store, user_key: &Bytes, is_long: bool) {
    let lock = Lock::new(LockKind::Put, user_key.clone(), TimeStamp(TS_END + 1), 1_000);
    if is_long {
        store.apply(Modify::Put { cf: Cf::Default, key: stored_key(user_key, TS_END + 1), value: "long".into() });
    }
    let value = Lock { short_value: (!is_long).then(|| "short".into()), ..lock }.encode();
    store.apply(Modify::Put { cf: Cf::Lock, key: key::encode(user_key), value });
}

#[test]
fn plans_of_any_size_remove_the_locks_and_later_versions_with_their_long_values() {
    for seed in 0..SEEDS {
        let mut prng = Prng::new(seed);
        let (history, ts) = (History::random(&mut prng), prng.below(TS_END));
        let (mut store, kept) = (history.store(), history.up_to(ts));
        let locked: std::collections::BTreeSet<Bytes> =
            (0..3).filter(|_| !history.is_raw).map(|_| random_key(&mut prng)).collect();
        locked.iter().for_each(|key| lock(&mut store, key, prng.one_in(2)));
        let (cf, bytes) =
            (if history.is_raw { Cf::Default } else { Cf::Write }, [0, 500, 1 << 20][prng.below(3) as usize]);
        let later = history.versions.iter().map(|version| version.commit_ts).filter(|commit_ts| *commit_ts > ts);
        let expected = ((locked.len() + later.clone().count()) as u64, later.max().unwrap_or(0));
        assert_eq!(rewind(&mut store, (cf, ts), bytes), expected, "seed {seed}");
        assert_eq!(store, kept.store(), "seed {seed}");
        assert_eq!(rewind(&mut store, (cf, ts), bytes), (0, 0), "seed {seed}");
    }
}

#[test]
fn a_gc_fence_is_cleared_only_if_the_version_that_it_names_is_removed() {
    for (ts, expected) in [(15, 1), (25, 0)] {
        let mut store = Store::default();
        store.apply(fenced_put());
        // At 25, GC has removed the version at 20, and the fence stands for it.
        let newer = if ts < 20 { 20 } else { 30 };
        store.apply(put_record(b"k", newer, &WriteRecord::new(WriteKind::Delete, TimeStamp(newer - 1), None)));
        assert_eq!(rewind(&mut store, (Cf::Write, ts), 0), (1, newer));
        assert_eq!(read_all(&store, TS_END).rows.len(), expected, "rewound to {ts}");
    }
}

#[test]
fn only_the_locks_of_the_range_are_removed() {
    let (mut store, mut plan) = (Store::default(), Rewind::new(1 << 20));
    for key in ["a", "b", "c"] {
        lock(&mut store, &key.into(), false);
    }
    assert!(plan.remove_locks(&store, &key::encode(b"b"), &key::encode(b"c")).expect("readable"));
    assert_eq!(plan.changes, [Modify::Delete { cf: Cf::Lock, key: key::encode(b"b") }]);
}

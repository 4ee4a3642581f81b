//! Shared locks: their stored form, and how each command handles them.

use std::assert_matches;
use std::collections::BTreeSet;

use base::Prng;
use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::command::{self, Flashback, StartTsSearch};
use mvcc::txn::{
    KeyLocks, Lock, LockFilter, LockKind, LockScan, Plan, Planned, ReadOptions, Reader, SharedLocks, TimeStamp,
    TxnError, get, key, lock_infos,
};
use proto::kvrpcpb::{self as kv, Op};

use crate::raw_support::View;
use crate::txn_support::Region;

const KEY: Bytes = Bytes::from_static(b"k");
const PRIMARY: Bytes = Bytes::from_static(b"p");

fn mutations(op: Op) -> Vec<kv::Mutation> {
    vec![kv::Mutation { op: op as i32, key: KEY, ..Default::default() }]
}

fn run<A>(
    region: &mut Region,
    work: impl Fn(&Reader<'_, View>) -> Result<Planned<A>, TxnError>,
) -> Result<Planned<A>, TxnError> {
    region.run(None, work).inspect(|planned| region.apply(&planned.plan))
}

fn lock(region: &mut Region, op: Op, start_version: u64, for_update_ts: u64) -> Option<kv::KeyError> {
    let request = kv::PessimisticLockRequest {
        mutations: mutations(op),
        primary_lock: PRIMARY,
        start_version,
        for_update_ts,
        lock_ttl: 3000,
        ..Default::default()
    };
    match run(region, |reader| command::pessimistic_lock(reader, &request)) {
        Ok(mut planned) => planned.response.errors.pop(),
        Err(error) => Some(error.key_error()),
    }
}

fn prewrite_request(op: Op, start_version: u64) -> kv::PrewriteRequest {
    kv::PrewriteRequest {
        mutations: mutations(op),
        primary_lock: PRIMARY,
        start_version,
        for_update_ts: start_version,
        pessimistic_actions: vec![kv::prewrite_request::PessimisticAction::DoPessimisticCheck as i32],
        ..Default::default()
    }
}

fn prewrite(region: &mut Region, request: &kv::PrewriteRequest) -> Option<kv::KeyError> {
    let planned = run(region, |reader| Ok(command::prewrite(reader, request)?.finish(TimeStamp::ZERO)));
    planned.expect("readable").response.errors.pop()
}

fn commit(region: &mut Region, start_version: u64, commit_version: u64) -> Plan {
    let request = kv::CommitRequest { keys: vec![KEY], start_version, commit_version, ..Default::default() };
    run(region, |reader| command::commit(reader, &request)).expect("committed").plan
}

fn rollback(region: &mut Region, start_version: u64) -> Plan {
    let request = kv::BatchRollbackRequest { keys: vec![KEY, KEY], start_version, ..Default::default() };
    run(region, |reader| command::batch_rollback(reader, &request)).expect("rolled back").plan
}

fn unlock(region: &mut Region, start_version: u64) -> Plan {
    let keys = vec![KEY];
    let request = kv::PessimisticRollbackRequest { keys, start_version, for_update_ts: u64::MAX, ..Default::default() };
    run(region, |reader| command::pessimistic_rollback(reader, &request)).expect("unlocked").plan
}

fn holders(region: &Region) -> Vec<u64> {
    let locks = region.run(None, |reader| Ok(reader.locks(&key::encode(&KEY))?)).expect("readable");
    locks.iter().flat_map(KeyLocks::holders).map(|ts| ts.0).collect()
}

fn info(region: &Region) -> kv::MvccInfo {
    region.run(None, |reader| Ok(command::mvcc_by_key(reader, &KEY)?)).expect("readable")
}

fn records(region: &Region) -> Vec<(u64, Op)> {
    info(region).writes.iter().map(|write| (write.commit_ts, write.r#type())).collect()
}

/// Transactions 10 and 11 have prewritten their shared locks, and 12 has not.
fn three_holders() -> Region {
    let mut region = Region::with_memory_quota(1 << 20);
    for ts in [10, 11, 12] {
        assert_eq!(lock(&mut region, Op::SharedPessimisticLock, ts, ts), None);
    }
    for ts in [10, 11, 11] {
        assert_eq!(prewrite(&mut region, &prewrite_request(Op::SharedLock, ts)), None);
    }
    assert!(region.pessimistic_locks.is_empty(), "shared locks are always stored");
    region
}

#[test]
fn encoding_matches_tikv() {
    let mut shared = SharedLocks::default();
    shared.put(Lock::new(LockKind::Lock, PRIMARY, TimeStamp(1), 3));
    shared.put(Lock { for_update_ts: TimeStamp(5), ..Lock::new(LockKind::Pessimistic, PRIMARY, TimeStamp(2), 3) });
    let holders = b"h\x02\x0aL\x02p\x01\x03\x1cS\x02p\x02\x03f\0\0\0\0\0\0\0\x05";
    for (is_shrink_only, head) in [(false, &b"H"[..]), (true, b"Hi\x01")] {
        shared.is_shrink_only = is_shrink_only;
        let stored = Bytes::from([head, holders].concat());
        assert_eq!(shared.encode(), stored);
        assert_eq!(KeyLocks::decode(&stored), Ok(KeyLocks::Shared(shared.clone())));
        assert!((0..stored.len()).all(|len| KeyLocks::decode(&stored.slice(..len)).is_err()));
    }
    for malformed in [&b"Hi\x02h\x01\x0aL\x02p\x01\x03"[..], b"Hh\x01\x0aP\x02p\x01\x03", b"Hh\x01\x0aL\x02p\x01\x03?"]
    {
        assert!(KeyLocks::decode(&Bytes::from_static(malformed)).is_err());
    }
}

#[test]
fn key_is_released_with_last_holder() {
    let mut region = three_holders();
    assert_eq!(unlock(&mut region, 10), Plan::default(), "the lock is prewritten");
    assert_eq!(commit(&mut region, 11, 21).released, []);
    assert_eq!(unlock(&mut region, 12).released, []);
    assert_eq!(commit(&mut region, 10, 20).released.len(), 1);
    assert_eq!((holders(&region), records(&region)), (vec![], vec![(21, Op::Lock), (20, Op::Lock)]));
    assert_eq!(prewrite(&mut region, &prewrite_request(Op::SharedLock, 10)), None, "a late duplicate");
    assert!(holders(&region).is_empty());
}

#[test]
fn invalid_requests_change_nothing() {
    let mut region = three_holders();
    let before = region.cfs();
    let shared = |ts| prewrite_request(Op::SharedLock, ts);
    for (request, text) in [
        (shared(13), "PessimisticLockNotFound"),
        (prewrite_request(Op::Put, 13), "PessimisticLockNotFound"),
        (prewrite_request(Op::Put, 12), "cannot upgrade"),
        (kv::PrewriteRequest { try_one_pc: true, ..shared(12) }, "one-phase"),
        (kv::PrewriteRequest { use_async_commit: true, ..shared(12) }, "async commit"),
        (kv::PrewriteRequest { for_update_ts: 0, ..shared(12) }, "pessimistic transaction"),
        (kv::PrewriteRequest { primary_lock: KEY, ..shared(12) }, "primary key"),
    ] {
        let error = prewrite(&mut region, &request).expect("refused");
        assert!(error.abort.contains(text), "{error:?}");
    }
    assert!(lock(&mut region, Op::PessimisticLock, 12, 12).expect("refused").abort.contains("cannot upgrade"));
    let optimistic = kv::PrewriteRequest { for_update_ts: 0, ..prewrite_request(Op::Put, 13) };
    let locked = prewrite(&mut region, &optimistic).and_then(|error| error.locked).expect("locked");
    let kinds: Vec<Op> = locked.shared_lock_infos.iter().map(kv::LockInfo::lock_type).collect();
    assert_eq!((locked.lock_type(), kinds), (Op::SharedLock, vec![Op::Lock, Op::Lock, Op::PessimisticLock]));
    assert_eq!(region.cfs(), before);
}

#[test]
fn reads_ignore_shared_locks_and_lock_scans_find_each_holder() {
    let region = three_holders();
    let options = ReadOptions::from_context(&kv::Context::default(), 100);
    assert_eq!(region.run(None, |reader| get(reader, &KEY, &options)), Ok(None));
    for (max, limit, expected) in [(100, 0, 3), (11, 0, 2), (100, 1, 1)] {
        let infos =
            lock_infos(&region.scan_locks(LockScan::new(LockFilter::UpTo(TimeStamp(max)), b"", b"", b"", b"", limit)));
        assert_eq!((infos.len(), infos[0].shared_lock_infos.len()), (1, expected));
    }
    assert_eq!(info(&region).lock.map(|lock| (lock.r#type(), lock.start_ts)), Some((Op::SharedLock, 10)));
    let mut search = StartTsSearch::new(TimeStamp(11), b"", b"");
    assert_eq!(search.step(&region.view(), 10), Ok(Step::Done));
    assert_eq!(search.into_key(), Some(KEY));
}

#[test]
fn status_checks_affect_one_holder() {
    let mut region = three_holders();
    let status = |region: &mut Region, lock_ts| {
        let request = kv::CheckTxnStatusRequest { primary_key: KEY, lock_ts, ..Default::default() };
        run(region, |reader| command::check_txn_status(reader, &request)).map(|planned| planned.response.commit_version)
    };
    assert_matches!(status(&mut region, 10), Err(TxnError::PrimaryMismatch(_)));
    commit(&mut region, 10, 20);
    assert_eq!(status(&mut region, 10), Ok(20), "other holders do not hide the commit");
    let heartbeat = kv::TxnHeartBeatRequest { primary_lock: KEY, start_version: 11, ..Default::default() };
    assert_matches!(
        run(&mut region, |reader| command::heart_beat(reader, &heartbeat)),
        Err(TxnError::TxnNotFound { .. })
    );
    for (start_version, locks) in [(11, 1), (12, 0), (13, 0)] {
        let request = kv::CheckSecondaryLocksRequest { keys: vec![KEY], start_version, ..Default::default() };
        let planned = run(&mut region, |reader| command::check_secondary_locks(reader, &request)).expect("checked");
        assert_eq!(planned.response.locks.len(), locks);
    }
    assert_eq!(holders(&region), [11]);
    let late = lock(&mut region, Op::SharedPessimisticLock, 12, 30).expect("refused");
    assert!(late.abort.contains("PessimisticLockRolledBack"), "{late:?}");
}

#[test]
fn one_command_resolves_several_holders() {
    for (decided, left) in [(&[(10, 20), (11, 0)][..], &[12][..]), (&[(10, 20), (11, 0), (12, 0)], &[])] {
        let mut region = three_holders();
        let decisions = decided.iter().map(|&(start, commit)| (TimeStamp(start), TimeStamp(commit))).collect();
        let plan = region.run(None, |reader| command::resolve_scanned(reader, &decisions, &[KEY])).expect("resolved");
        region.apply(&plan);
        assert_eq!(holders(&region), left);
        assert_eq!((records(&region)[0], records(&region).len()), ((20, Op::Lock), decided.len()));
    }
}

#[test]
fn flashback_rolls_back_all_holders() {
    let mut region = three_holders();
    let request = kv::PrepareFlashbackToVersionRequest { version: 5, start_ts: 30, ..Default::default() };
    let mut flashback = Flashback::prepare(&request).expect("valid");
    assert_eq!(flashback.step(&region.view(), 1000), Ok(Step::Done));
    region.change(&flashback.drain());
    assert_eq!((holders(&region), records(&region)), (vec![], [12, 11, 10].map(|ts| (ts, Op::Rollback)).to_vec()));
}

/// The model is a readers-writer lock that admits no new reader after a writer's request.
#[test]
fn random_histories_follow_a_readers_writer_lock() {
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let mut region = Region::with_memory_quota(if seed % 2 == 0 { 1 << 20 } else { 0 });
        let (mut held, mut is_exclusive, mut is_shrink_only) = (BTreeSet::new(), false, false);
        for now in 1..100 {
            let holder = held.iter().copied().nth(prng.below(2 * held.len() as u64 + 1) as usize);
            if let Some(ts) = holder {
                let request = prewrite_request(if is_exclusive { Op::Put } else { Op::SharedLock }, ts);
                let plan = match prng.below(3) {
                    0 => unlock(&mut region, ts),
                    how => {
                        assert_eq!(prewrite(&mut region, &request), None, "seed {seed}");
                        if how == 1 { commit(&mut region, ts, now) } else { rollback(&mut region, ts) }
                    }
                };
                held.remove(&ts);
                assert_eq!(plan.released.is_empty(), !held.is_empty(), "seed {seed}");
            } else {
                let wants_exclusive = prng.below(4) == 0;
                let op = if wants_exclusive { Op::PessimisticLock } else { Op::SharedPessimisticLock };
                let error = lock(&mut region, op, now, now);
                if held.is_empty() {
                    (is_exclusive, is_shrink_only) = (wants_exclusive, false);
                } else {
                    is_shrink_only |= wants_exclusive;
                }
                if held.is_empty() || !(is_exclusive || is_shrink_only) {
                    assert_eq!(error, None, "seed {seed}");
                    held.insert(now);
                } else {
                    assert!(error.is_some_and(|error| error.locked.is_some()), "seed {seed}");
                }
            }
            assert_eq!(holders(&region), Vec::from_iter(held.iter().copied()), "seed {seed}");
        }
    }
}

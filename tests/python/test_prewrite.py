"""KvPrewrite of optimistic transactions: locks, conflicts, claims."""

import pytest

from client.answers import (
    abort_of,
    committed,
    conflict_of,
    is_empty,
    lock_info,
    lock_of,
    locked,
    one_error,
    records,
    stored,
)
from client.calls import (
    batch_rollback,
    check_not_exists,
    commit,
    delete,
    get,
    insert,
    lock_only,
    prewrite,
    put,
)
from client.protos import kv

OPTIMISTIC = kv.WriteConflict.Optimistic
SELF_ROLLED_BACK = kv.WriteConflict.SelfRolledBack


def test_a_prewrite_stores_what_its_request_says(client, key):
    request = prewrite(10, put(key, b"v"), primary=b"p", lock_ttl=777, txn_size=9, min_commit_ts=13)
    assert is_empty(client.ask(request))
    assert lock_of(client, key) == kv.MvccLock(
        type=kv.Put, start_ts=10, primary=b"p", short_value=b"v", ttl=777, txn_size=9, last_change_ts=0
    )
    info = lock_info(key, 10, primary_lock=b"p", lock_ttl=777, txn_size=9, min_commit_ts=13)
    assert client.ask(get(key, 15)) == kv.GetResponse(error=locked(info))


def test_a_long_value_stands_beside_its_lock(client, key):
    assert is_empty(client.ask(prewrite(10, put(key, b"x" * 256))))
    info = stored(client, key)
    assert info.lock.short_value == b""
    assert [(value.start_ts, value.value) for value in info.values] == [(10, b"x" * 256)]


def test_a_prewrite_that_comes_twice_is_done_once(client, key):
    for _ in range(2):
        assert is_empty(client.ask(prewrite(10, put(key, b"first"))))
    assert lock_of(client, key).short_value == b"first"


def test_a_prewrite_is_told_whose_lock_it_meets(client, key):
    assert is_empty(client.ask(prewrite(10, put(key), lock_ttl=4321)))
    answer = client.ask(prewrite(12, put(key)))
    assert answer == kv.PrewriteResponse(errors=[locked(lock_info(key, 10, lock_ttl=4321))])


def test_a_prewrite_is_told_of_all_locks_and_writes_nothing(client, key):
    a, b, c = key + b"a", key + b"b", key + b"c"
    assert is_empty(client.ask(prewrite(10, put(a))))
    assert is_empty(client.ask(prewrite(11, delete(c))))
    answer = client.ask(prewrite(12, put(a), put(b), put(c)))
    errors = [locked(lock_info(a, 10)), locked(lock_info(c, 11, lock_type=kv.Del))]
    assert answer == kv.PrewriteResponse(errors=errors)
    assert stored(client, b) == kv.MvccInfo()


def test_a_newer_commit_is_a_conflict(client, key):
    committed(client, 10, 15, {key: b"v"})
    answer = client.ask(prewrite(12, put(key), primary=b"p"))
    conflict = conflict_of(one_error(answer))
    assert conflict == kv.WriteConflict(
        start_ts=12, conflict_ts=10, key=key, primary=b"p", conflict_commit_ts=15, reason=OPTIMISTIC
    )
    assert lock_of(client, key) is None


def test_an_older_commit_is_none(client, key):
    committed(client, 10, 15, {key: b"v"})
    assert is_empty(client.ask(prewrite(16, put(key))))


def test_a_newer_lock_record_is_a_conflict(client, key):
    assert is_empty(client.ask(prewrite(10, lock_only(key))))
    client.ask(commit(10, 15, key))
    conflict = conflict_of(one_error(client.ask(prewrite(12, put(key)))))
    assert (conflict.conflict_ts, conflict.conflict_commit_ts) == (10, 15)


def test_a_newer_rollback_is_a_conflict(client, key):
    assert is_empty(client.ask(batch_rollback(20, key)))
    conflict = conflict_of(one_error(client.ask(prewrite(12, put(key)))))
    assert (conflict.conflict_ts, conflict.conflict_commit_ts, conflict.reason) == (20, 20, OPTIMISTIC)


def test_who_was_rolled_back_cannot_prewrite(client, key):
    assert is_empty(client.ask(batch_rollback(10, key)))
    conflict = conflict_of(one_error(client.ask(prewrite(10, put(key)))))
    assert conflict == kv.WriteConflict(
        start_ts=10, conflict_ts=10, key=key, primary=key, conflict_commit_ts=10, reason=SELF_ROLLED_BACK
    )


def test_a_late_duplicate_after_the_commit_is_done_again_by_nobody(client, key):
    committed(client, 10, 15, {key: b"v"})
    assert is_empty(client.ask(prewrite(10, put(key, b"v"))))
    assert lock_of(client, key) is None
    assert records(client, key) == [(kv.Put, 10, 15)]


def test_a_late_duplicate_behind_anothers_lock_or_commit_is_done_again_by_nobody(client, key):
    committed(client, 10, 15, {key: b"v"})
    assert is_empty(client.ask(prewrite(20, put(key))))
    assert is_empty(client.ask(prewrite(10, put(key))))
    client.ask(commit(20, 25, key))
    assert is_empty(client.ask(prewrite(10, put(key))))
    assert records(client, key) == [(kv.Put, 20, 25), (kv.Put, 10, 15)]


@pytest.mark.parametrize("mutation", [insert, check_not_exists])
def test_what_must_not_exist_and_does_is_named(client, key, mutation):
    committed(client, 10, 15, {key: b"v"})
    answer = client.ask(prewrite(20, mutation(key)))
    assert answer == kv.PrewriteResponse(errors=[kv.KeyError(already_exist=kv.AlreadyExist(key=key))])
    assert lock_of(client, key) is None


def test_what_must_not_exist_is_looked_for_below_locks_and_rollbacks(client, key):
    committed(client, 5, 6, {key: b"v"})
    assert is_empty(client.ask(prewrite(7, lock_only(key))))
    client.ask(commit(7, 8, key))
    assert is_empty(client.ask(batch_rollback(9, key)))
    answer = client.ask(prewrite(20, insert(key)))
    assert answer == kv.PrewriteResponse(errors=[kv.KeyError(already_exist=kv.AlreadyExist(key=key))])


def test_an_insert_after_a_removal_is_a_put(client, key):
    committed(client, 5, 6, {key: b"v"})
    assert is_empty(client.ask(prewrite(10, delete(key))))
    client.ask(commit(10, 15, key))
    assert is_empty(client.ask(prewrite(20, insert(key, b"w"))))
    assert lock_of(client, key).type == kv.Put
    client.ask(commit(20, 25, key))
    assert client.ask(get(key, 30)) == kv.GetResponse(value=b"w")


def test_a_check_of_absence_leaves_no_lock(client, key):
    assert is_empty(client.ask(prewrite(20, check_not_exists(key))))
    assert stored(client, key) == kv.MvccInfo()


def claims(client, start, mutation, level=kv.Strict, **fields):
    return client.ask(prewrite(start, mutation, assertion_level=level, **fields))


def failed(key, start, claim, existing_start=0, existing_commit=0):
    failure = kv.AssertionFailed(
        start_ts=start,
        key=key,
        assertion=claim,
        existing_start_ts=existing_start,
        existing_commit_ts=existing_commit,
    )
    return kv.PrewriteResponse(errors=[kv.KeyError(assertion_failed=failure)])


@pytest.mark.parametrize("level", [kv.Fast, kv.Strict])
def test_a_claim_that_nothing_exists_fails_with_what_does(client, key, level):
    committed(client, 10, 15, {key: b"v"})
    answer = claims(client, 20, put(key, assertion=kv.NotExist), level)
    assert answer == failed(key, 20, kv.NotExist, 10, 15)
    assert lock_of(client, key) is None


def test_a_claim_that_something_exists_fails_without_any(client, key):
    assert claims(client, 20, delete(key, assertion=kv.Exist)) == failed(key, 20, kv.Exist)


def test_a_claim_that_something_exists_fails_with_its_removal(client, key):
    assert is_empty(client.ask(prewrite(10, delete(key))))
    client.ask(commit(10, 15, key))
    assert claims(client, 20, put(key, assertion=kv.Exist)) == failed(key, 20, kv.Exist, 10, 15)


def test_claims_that_hold_are_passed(client, key):
    assert is_empty(claims(client, 10, put(key, assertion=kv.NotExist)))
    client.ask(commit(10, 15, key))
    assert is_empty(claims(client, 20, put(key, assertion=kv.Exist)))


def test_claims_are_not_looked_at_when_they_are_off(client, key):
    committed(client, 10, 15, {key: b"v"})
    assert is_empty(claims(client, 20, put(key, assertion=kv.NotExist), kv.Off))


def test_a_conflict_is_a_better_reason_than_a_claim(client, key):
    committed(client, 12, 15, {key: b"v"})
    conflict = conflict_of(one_error(claims(client, 10, put(key, assertion=kv.NotExist))))
    assert (conflict.conflict_commit_ts, conflict.reason) == (15, OPTIMISTIC)


def test_many_keys_are_prewritten_in_one_request(client, key):
    keys = [key + bytes([n]) for n in range(40)]
    assert is_empty(client.ask(prewrite(10, *(put(one) for one in keys))))
    assert client.ask(commit(10, 15, *keys)).commit_version == 15
    # Now there are records in their range: each key is looked at.
    conflict = conflict_of(one_error(client.ask(prewrite(12, *(put(one) for one in keys)))))
    assert conflict.key == keys[0]


def test_a_key_that_is_too_long_is_refused(client, key):
    abort_of(client.ask(prewrite(10, put(key + b"k" * 8192))), "max key size exceeded")


@pytest.mark.parametrize("op", [kv.Rollback, kv.PessimisticLock])
def test_what_cannot_be_prewritten_is_refused(client, key, op):
    abort_of(client.ask(prewrite(10, kv.Mutation(op=op, key=key))), "cannot be prewritten")

"""Pessimistic requests that wait: how they are woken, time out, and are told of a circle."""

import time

import pytest

from client.answers import (
    committed,
    conflict_of,
    is_empty,
    lock_info,
    lock_of,
    one_error,
    only,
    pessimistic_info,
)
from client.calls import (
    batch_rollback,
    commit,
    force_lock,
    pessimistic_lock,
    pessimistic_prewrite,
    pessimistic_rollback,
    prewrite,
    put,
)
from client.cluster import without_costs
from client.codec import fingerprint
from client.patience import wait_for
from client.process import stopped
from client.protos import deadlock, kv
from client.waits import PATIENT, TooSlow, again_if_slow, until_it_waits, waiting, waits


def told(answer, start, key, conflict_ts, commit_ts, primary=None):
    """What a waiter is told whose lock was released: come again with a later timestamp."""
    assert conflict_of(one_error(answer)) == kv.WriteConflict(
        start_ts=start,
        conflict_ts=conflict_ts,
        key=key,
        primary=primary or key,
        conflict_commit_ts=commit_ts,
        reason=kv.WriteConflict.PessimisticRetry,
    )


def hold(client, start, key):
    assert is_empty(client.ask(pessimistic_lock(start, start, key, is_first_lock=True)))


@again_if_slow
def test_a_waiter_is_told_of_the_commit_that_it_waited_for(client, key):
    hold(client, 10, key)
    with waiting(client, pessimistic_lock(11, 11, key, primary=b"p", **PATIENT)) as answers:
        assert is_empty(client.ask(pessimistic_prewrite(10, 10, put(key))))
        client.ask(commit(10, 12, key))
    told(answers[0], 11, key, 10, 12, primary=b"p")
    assert is_empty(client.ask(pessimistic_lock(11, 13, key)))


@again_if_slow
def test_a_waiter_is_told_of_the_rollback_that_it_waited_for(client, key):
    hold(client, 10, key)
    with waiting(client, pessimistic_lock(11, 11, key, **PATIENT)) as answers:
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    told(answers[0], 11, key, 10, 0)
    assert is_empty(client.ask(pessimistic_lock(11, 11, key)))


@again_if_slow
def test_a_waiter_for_an_optimistic_lock_is_woken_too(client, key):
    assert is_empty(client.ask(prewrite(10, put(key))))
    with waiting(client, pessimistic_lock(11, 11, key, **PATIENT)) as answers:
        assert is_empty(client.ask(batch_rollback(10, key)))
    told(answers[0], 11, key, 10, 0)


@again_if_slow
def test_all_waiters_are_woken(client, key):
    hold(client, 10, key)
    requests = [pessimistic_lock(start, start, key, **PATIENT) for start in (13, 11, 12)]
    with waiting(client, *requests) as answers:
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    for start, answer in zip((13, 11, 12), answers):
        told(answer, start, key, 10, 0)


@again_if_slow
def test_a_waiter_by_force_takes_the_lock_inside_of_the_server(client, key):
    committed(client, 1, 2, {key: b"old"})
    hold(client, 10, key)
    with waiting(client, force_lock(11, 11, key, **PATIENT)) as answers:
        assert is_empty(client.ask(pessimistic_prewrite(10, 10, put(key, b"new"))))
        client.ask(commit(10, 12, key))
    conflict = {"type": kv.LockResultLockedWithConflict, "locked_with_conflict_ts": 12}
    result = kv.PessimisticLockKeyResult(value=b"new", existence=True, **conflict)
    assert answers == [kv.PessimisticLockResponse(results=[result])]
    lock = lock_of(client, key)
    assert (lock.start_ts, lock.for_update_ts) == (11, 12)


@again_if_slow
def test_a_waiter_by_force_after_a_rollback_has_no_conflict(client, key):
    hold(client, 10, key)
    with waiting(client, force_lock(11, 11, key, **PATIENT)) as answers:
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert answers == [kv.PessimisticLockResponse(results=[kv.PessimisticLockKeyResult()])]
    assert lock_of(client, key).start_ts == 11


@again_if_slow
def test_the_oldest_waiter_by_force_is_the_first_to_get_the_lock(client, key):
    hold(client, 10, key)
    with waiting(client, force_lock(12, 12, key, **PATIENT)) as later:
        with waiting(client, force_lock(11, 11, key, **PATIENT)) as earlier:
            assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
        assert earlier == [kv.PessimisticLockResponse(results=[kv.PessimisticLockKeyResult()])]
        assert lock_of(client, key).start_ts == 11
        assert is_empty(client.ask(pessimistic_rollback(11, 11, key)))
    assert later == earlier
    assert lock_of(client, key).start_ts == 12


def lock_met(answer):
    """The lock of which a request is told that waited in vain."""
    assert len(answer.errors) == 1, answer
    return only(answer.errors[0], "locked")


def test_a_waiter_in_vain_is_told_whose_lock_it_is(client, key):
    hold(client, 10, key)
    begun = time.monotonic()
    answer = client.ask(pessimistic_lock(11, 11, key, wait_timeout=200))
    assert lock_met(answer) == pessimistic_info(key, 10, 10)
    assert time.monotonic() - begun >= 0.2


@again_if_slow
def test_a_waiter_in_vain_is_told_who_took_the_lock_meanwhile_and_when(client, key):
    hold(client, 10, key)
    later = client.begin(pessimistic_lock(12, 12, key, **PATIENT))
    until_it_waits(client.store, later, 12)
    with waiting(client, force_lock(11, 11, key, **PATIENT)) as answers:
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert answers == [kv.PessimisticLockResponse(results=[kv.PessimisticLockKeyResult()])]
    answer = without_costs(later.result())
    if answer.errors[0].locked.lock_version != 11:
        # It gave up, or was woken, before the other one had the lock.
        raise TooSlow()
    info = lock_met(answer)
    assert 0 < info.duration_to_last_update_ms < 1000
    info.ClearField("duration_to_last_update_ms")
    assert info == pessimistic_info(key, 11, 11)


def test_a_server_waits_for_a_second_at_most(client, key):
    hold(client, 10, key)
    begun = time.monotonic()
    default, patient = (client.begin(pessimistic_lock(11, 11, key, wait_timeout=some)) for some in (0, 60_000))
    for call in (default, patient):
        assert lock_met(call.result()) == pessimistic_info(key, 10, 10)
        assert time.monotonic() - begun >= 1.0


def test_a_waiter_by_force_in_vain_fails(client, key):
    assert is_empty(client.ask(prewrite(10, put(key))))
    answer = client.ask(force_lock(11, 11, key, wait_timeout=50))
    assert list(answer.results) == [kv.PessimisticLockKeyResult(type=kv.LockResultFailed)]
    assert lock_met(answer) == lock_info(key, 10)


def wait_for_entry(txn, holder, key, tag):
    """A wait as it is told, without how long it has lasted."""
    return deadlock.WaitForEntry(
        txn=txn, wait_for_txn=holder, key=key, key_hash=fingerprint(key), resource_group_tag=tag
    )


def entry_of(entry):
    """The entry without how long its wait has lasted."""
    entry.ClearField("wait_time")
    return entry


@pytest.mark.parametrize("is_first", [False, True])
@again_if_slow
def test_a_waiter_is_listed_with_its_key_and_tag(client, key, is_first):
    key += b"listed"
    hold(client, 10, key)
    tagged = client.using(resource_group_tag=b"tag")
    with waiting(tagged, pessimistic_lock(11, 11, key, is_first_lock=is_first, **PATIENT)):
        (entry,) = [entry for entry in waits(client.store) if entry.key == key]
        assert entry_of(entry) == wait_for_entry(11, 10, key, b"tag")
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert not any(entry.key == key for entry in waits(client.store))


def circle(client, first, second):
    """Two transactions that wait for each other; what the later one is told."""
    hold(client, 10, first)
    hold(client, 11, second)
    with waiting(client.using(resource_group_tag=b"ten"), pessimistic_lock(10, 10, second, **PATIENT)) as answers:
        refused = client.using(resource_group_tag=b"eleven").ask(pessimistic_lock(11, 11, first, **PATIENT))
        assert is_empty(client.ask(pessimistic_rollback(11, 11, second)))
    told(answers[0], 10, second, 11, 0)
    assert [field.name for field, _ in one_error(refused).ListFields()] == ["deadlock"]
    return refused.errors[0].deadlock


@again_if_slow
def test_of_two_that_wait_for_each_other_the_later_one_is_told_the_circle(client, key):
    first, second = key + b"first", key + b"second"
    found = circle(client, first, second)
    for entry in found.wait_chain:
        entry_of(entry)
    chain = [wait_for_entry(10, 11, second, b"ten"), wait_for_entry(11, 10, first, b"eleven")]
    assert found == kv.Deadlock(
        lock_ts=10,
        lock_key=first,
        deadlock_key_hash=fingerprint(second),
        wait_chain=chain,
        deadlock_key=second,
    )


@again_if_slow
def test_three_that_wait_for_each_other_are_told_in_the_order_of_the_circle(client, key):
    a, b, c = key + b"a", key + b"b", key + b"c"
    for start, one in ((10, a), (11, b), (12, c)):
        hold(client, start, one)
    with waiting(client, pessimistic_lock(10, 10, b, **PATIENT), pessimistic_lock(11, 11, c, **PATIENT)) as answers:
        refused = client.ask(pessimistic_lock(12, 12, a, **PATIENT))
        for start, one in ((12, c), (11, b)):
            assert is_empty(client.ask(pessimistic_rollback(start, start, one)))
    chain = [(entry.txn, entry.wait_for_txn, entry.key) for entry in one_error(refused).deadlock.wait_chain]
    assert chain == [(10, 11, b), (11, 12, c), (12, 10, a)]
    assert len(answers) == 2


@again_if_slow
def test_a_stalled_node_takes_no_finished_wait_for_a_deadlock(client, key):
    # The stall must begin within the 20 ms after the release in which the second waiter still waits for 10.
    for attempt in range(10):
        released, held = (key + b"%d/%s" % (attempt, name) for name in (b"released", b"held"))
        hold(client, 10, released)
        hold(client, 12, held)
        calls = [client.begin(pessimistic_lock(start, start, released, **PATIENT)) for start in (11, 12)]
        for call, start in zip(calls, (11, 12)):
            until_it_waits(client.store, call, start)
        assert is_empty(client.ask(pessimistic_rollback(10, 10, released)))
        calls.append(client.begin(pessimistic_lock(10, 10, held, wait_timeout=300)))
        time.sleep(0.005)
        with stopped(client.store.pid):
            time.sleep(0.1)
        assert not any(error.HasField("deadlock") for call in calls for error in call.result().errors)


@pytest.mark.parametrize("removal", [kv.DeleteRangeRequest, kv.UnsafeDestroyRangeRequest])
@again_if_slow
def test_a_waiter_gets_the_lock_of_a_key_whose_range_was_removed(client, key, removal):
    hold(client, 10, key)
    with waiting(client, pessimistic_lock(11, 11, key, **PATIENT)) as answers:
        request = removal(start_key=key, end_key=key + b"\xff")
        is_for_region = removal is kv.DeleteRangeRequest
        assert is_empty(client.ask(request) if is_for_region else client.store.ask(request))
    assert is_empty(answers[0])
    assert lock_of(client, key).start_ts == 11


@again_if_slow
def test_a_client_that_hangs_up_waits_no_more(client, key):
    hold(client, 10, key)
    call = client.begin(pessimistic_lock(11, 11, key, **PATIENT))
    until_it_waits(client.store, call, 11)
    call.cancel()
    wait_for("it to go", lambda: not any(entry.key == key for entry in waits(client.store)), 10)
    assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert lock_of(client, key) is None

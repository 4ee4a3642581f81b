"""A disk that is full: what is refused, and what is let through."""

import shutil

import pytest

from client.answers import committed, is_empty, lock_of, pairs, region_error, stored
from client.calls import (
    batch_rollback,
    check_secondaries,
    check_status,
    cleanup,
    commit,
    delete,
    flush,
    get,
    heart_beat,
    pessimistic_lock,
    pessimistic_prewrite,
    pessimistic_rollback,
    prewrite,
    put,
    resolve,
    scan,
)
from client.protos import errorpb, kv


@pytest.fixture(scope="module", params=[1.5, 4, 64], ids=["almost full", "already full", "exhausted"])
def cluster(start, folder, request):
    """One node whose reserve is a multiple of what is free."""
    reserve = int(shutil.disk_usage(folder).free * request.param)
    with start("full", config=f"[storage]\nreserve-space = {reserve}\n") as cluster:
        yield cluster


@pytest.fixture
def pushy(client):
    """A client that writes all the same."""
    return client.using(disk_full_opt=kv.AllowedOnAlmostFull)


@pytest.mark.parametrize(
    "request_of",
    [
        lambda key: prewrite(10, put(key)),
        lambda key: prewrite(10, put(key), try_one_pc=True),
        lambda key: prewrite(10, delete(key), put(key + b"2")),
    ],
    ids=["prewrite", "one phase", "delete and put"],
)
def test_what_takes_room_is_refused_with_the_store_that_has_none(client, key, request_of):
    error = region_error(client.ask(request_of(key)), "disk_full")
    assert error.disk_full.reason
    assert error.disk_full == errorpb.DiskFull(store_id=[client.store.id], reason=error.disk_full.reason)
    assert stored(client, key) == kv.MvccInfo()


def test_who_may_write_all_the_same_does(client, pushy, key):
    committed(pushy, 10, 15, {key: b"v"})
    assert client.ask(get(key, 20)) == kv.GetResponse(value=b"v")
    assert client.ask(scan(key, key + b"\xff", 20)).pairs == pairs({key: b"v"})


def test_what_ends_transactions_is_let_through(client, pushy, key):
    keys = [key + b"%d" % number for number in range(8)]
    assert is_empty(pushy.ask(prewrite(10, *(put(one) for one in keys))))
    assert client.ask(heart_beat(10, keys[0], 5000)) == kv.TxnHeartBeatResponse(lock_ttl=5000)
    assert client.ask(commit(10, 15, keys[0])) == kv.CommitResponse(commit_version=15)
    assert is_empty(client.ask(resolve(10, 15, keys[1])))
    assert is_empty(client.ask(resolve(10, 15)))
    assert [lock_of(client, one) for one in keys] == [None] * 8
    assert is_empty(client.ask(batch_rollback(20, keys[0])))
    assert is_empty(client.ask(cleanup(21, keys[1])))
    gone = client.ask(check_status(22, keys[2], rollback_if_not_exist=True))
    assert gone == kv.CheckTxnStatusResponse(action=kv.LockNotExistRollback)
    assert client.ask(check_secondaries(23, keys[3])) == kv.CheckSecondaryLocksResponse()


def test_pessimistic_locks_are_given_back(client, pushy, key):
    assert is_empty(pushy.ask(pessimistic_lock(10, 10, key)))
    assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert lock_of(client, key) is None


def test_ranges_are_deleted(client, pushy, key):
    committed(pushy, 10, 15, {key: b"v"})
    assert is_empty(client.ask(kv.DeleteRangeRequest(start_key=key, end_key=key + b"\xff")))
    assert stored(client, key) == kv.MvccInfo()


@pytest.mark.parametrize(
    "requests_of",
    [
        lambda key: [prewrite(20, delete(key))],
        lambda key: [flush(20, 1, delete(key))],
        lambda key: [pessimistic_lock(20, 20, key), pessimistic_prewrite(20, 20, delete(key))],
    ],
    ids=["optimistic", "pipelined", "pessimistic"],
)
def test_transactions_delete(client, pushy, key, requests_of):
    committed(pushy, 10, 15, {key: b"v"})
    for request in requests_of(key):
        assert is_empty(client.ask(request))
    assert client.ask(commit(20, 25, key)) == kv.CommitResponse(commit_version=25)
    assert client.ask(get(key, 30)).not_found


def test_ddl_marks_its_prewrite_but_not_its_lock(client, pushy, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    error = region_error(client.ask(pessimistic_prewrite(10, 10, put(key))), "disk_full")
    assert f"stores [{client.store.id}] are full" in error.message
    assert is_empty(pushy.ask(pessimistic_prewrite(10, 10, put(key))))
    assert pushy.ask(commit(10, 15, key)) == kv.CommitResponse(commit_version=15)

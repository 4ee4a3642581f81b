"""Old versions below the placement driver's safe point go by themselves; what a read at or above it needs stays."""

import itertools

import pytest

from client.answers import committed, is_empty, records, stored
from client.calls import batch_rollback, commit, delete, get, lock_only, pessimistic_lock, prewrite, put
from client.cluster import CALL_SECONDS
from client.patience import wait_for
from client.protos import kv, pdpb

# Nodes that hear of the safe point soon.
CONFIG = '[basalt]\ngc-poll-interval = "100ms"\n'
EMPTY = kv.MvccInfo()


@pytest.fixture(scope="module")
def names():
    return (f"garbage-{number}" for number in itertools.count(1))


@pytest.fixture
def cluster(start, names):
    """A node for each test: a safe point never goes back."""
    with start(next(names), config=CONFIG) as cluster:
        yield cluster


def collect(cluster, safe_point):
    """Moves the safe point on."""
    request = pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=safe_point)
    answer = cluster.pd.UpdateGCSafePoint(request, timeout=CALL_SECONDS)
    assert answer.new_safe_point == safe_point


def wait_for_records(client, key, expected):
    wait_for(f"{expected}", lambda: records(client, key) == expected)


def removed(client, key, start, commit_ts):
    assert is_empty(client.ask(prewrite(start, delete(key))))
    client.ask(commit(start, commit_ts, key))


def test_versions_that_nobody_can_read_go_and_at_last_the_removal_too(cluster, client, key):
    committed(client, 9, 10, {key: b"long" * 100})
    committed(client, 19, 20, {key: b"long" * 100})
    removed(client, key, 29, 30)
    collect(cluster, 25)
    wait_for_records(client, key, [(kv.Del, 29, 30), (kv.Put, 19, 20)])
    assert [value.start_ts for value in stored(client, key).values] == [19]
    assert client.ask(get(key, 25)) == kv.GetResponse(value=b"long" * 100)
    assert client.ask(get(key, 30)) == kv.GetResponse(not_found=True)
    # Below the safe point, only a read that needs a removed version is refused.
    assert "GC life time" in client.ask(get(key, 15)).error.abort
    assert client.ask(get(key, 20)) == kv.GetResponse(value=b"long" * 100)
    collect(cluster, 30)
    wait_for("nothing to be left", lambda: stored(client, key) == EMPTY)


def test_records_without_data_go_and_the_value_below_them_stays(cluster, client, key):
    committed(client, 9, 10, {key: b"v"})
    assert is_empty(client.ask(prewrite(19, lock_only(key))))
    client.ask(commit(19, 20, key))
    assert is_empty(client.ask(batch_rollback(25, key)))
    collect(cluster, 40)
    wait_for_records(client, key, [(kv.Put, 9, 10)])
    assert client.ask(get(key, 50)) == kv.GetResponse(value=b"v")


def test_locks_and_what_is_newer_stay(cluster, client, key):
    committed(client, 9, 10, {key: b"old"})
    committed(client, 49, 50, {key: b"new"})
    assert is_empty(client.ask(pessimistic_lock(60, 60, key)))
    committed(client, 9, 10, {key + b"2": b"old"})
    committed(client, 19, 20, {key + b"2": b"new"})
    collect(cluster, 40)
    # The other key tells that a collection has passed here.
    wait_for_records(client, key + b"2", [(kv.Put, 19, 20)])
    assert records(client, key) == [(kv.Put, 49, 50), (kv.Put, 9, 10)]
    assert stored(client, key).lock.start_ts == 60
    assert client.ask(prewrite(70, put(key))).errors[0].locked.lock_version == 60

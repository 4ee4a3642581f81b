"""Pessimistic locks stay in their leader's memory, and go along with whatever happens to their region."""

import urllib.error

import pytest

from client.answers import is_empty, lock_of, stored
from client.calls import commit, get, pessimistic_lock, pessimistic_prewrite, pessimistic_rollback, put, scan_lock
from client.cluster import without_costs
from client.patience import wait_for
from client.protos import kv


@pytest.fixture(scope="module")
def cluster(start):
    """A node of two cores, which evens the number of its regions out."""
    with start("lock-memory", cores=2) as cluster:
        yield cluster


def in_memory(cluster) -> int:
    return cluster.stores[0].metric("basalt_shard_lock_memory_bytes")


def lock(cluster, start, *keys):
    assert is_empty(cluster.client(keys[0]).ask(pessimistic_lock(start, start, *keys)))


def served(cluster, key):
    """Calls of the region of a key once that is served: it may be on its way."""

    def serves():
        client = cluster.client(key)
        return None if client.ask(get(key, 1)).HasField("region_error") else client

    return wait_for("a region to be served", serves)


def holder(cluster, key):
    return lock_of(served(cluster, key), key).start_ts


def test_a_lock_in_memory_is_as_good_as_a_stored_one(cluster, client, key):
    assert in_memory(cluster) == 0
    lock(cluster, 10, key)
    assert in_memory(cluster) > 0
    assert [info.lock_version for info in client.ask(scan_lock(20, key, key + b"\xff")).locks] == [10]
    assert client.ask(pessimistic_lock(11, 11, key)).errors[0].locked.lock_version == 10
    assert is_empty(client.ask(pessimistic_prewrite(10, 10, put(key))))
    assert in_memory(cluster) == 0
    assert client.ask(commit(10, 15, key)) == kv.CommitResponse(commit_version=15)


def test_a_rollback_of_a_region_finds_locks_in_memory(cluster, client, key):
    lock(cluster, 30, key, key + b"x")
    assert is_empty(client.ask(pessimistic_rollback(30, 30)))
    assert in_memory(cluster) == 0
    assert stored(client, key) == kv.MvccInfo()


@pytest.mark.parametrize("attempt", range(10))
def test_who_gets_a_lock_while_the_region_is_split_keeps_it(cluster, key, attempt):
    # A race in which no request gets its lock proves nothing.
    assert any(lock_during_split(cluster, key + b"%d/" % race) for race in range(5))


def lock_during_split(cluster, key):
    """Returns the keys whose locks were granted, after checking that they are still held."""
    keys = [key + b"%03d" % number for number in range(200)]
    client = served(cluster, key)
    calls = [client.begin(pessimistic_lock(10, 10, one)) for one in keys[:100]]
    split = client.begin(kv.SplitRegionRequest(split_keys=[keys[100]]))
    calls += [client.begin(pessimistic_lock(10, 10, one)) for one in keys[100:]]
    # The others are told that the region has changed.
    told = {one for one, call in zip(keys, calls) if is_empty(without_costs(call.result()))}
    assert not split.result().HasField("region_error")
    held = set()
    for one in (keys[0], keys[100]):
        answer = served(cluster, one).ask(scan_lock(10, keys[0], key + b"\xff"))
        held |= {info.key for info in answer.locks}
    assert told <= held
    return told


def test_locks_go_along_when_regions_are_split_moved_and_merged(cluster, key):
    keys = [key + b"%d" % number for number in range(8)]
    lock(cluster, 10, *keys)
    moves = cluster.stores[0].metric("basalt_shard_moves_in_total")
    served(cluster, key).ask(kv.SplitRegionRequest(split_keys=keys[1:]))
    wait_for("a region to move", lambda: cluster.stores[0].metric("basalt_shard_moves_in_total") > moves)
    assert {holder(cluster, one) for one in keys} == {10}

    others = [key + b"%dx" % number for number in range(8)]
    for one in others:
        served(cluster, one)
        lock(cluster, 11, one)
    source, target = (cluster.place(one).region.id for one in keys[:2])

    def merged():
        order = {"name": "merge-region", "source_region_id": source, "target_region_id": target}
        try:
            cluster.http("operators", order)
        except urllib.error.HTTPError:
            # It is under way, or over.
            pass
        return cluster.place(keys[0]).region.id == target

    wait_for("two regions to be one", merged)
    assert {holder(cluster, one) for one in keys} == {10}
    assert {holder(cluster, one) for one in others} == {11}

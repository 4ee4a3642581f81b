"""Resolved timestamps: they follow the time without any reader, and stop at the oldest lock."""

import time

import pytest

from client.answers import is_empty, only
from client.calls import commit, pessimistic_lock, prewrite, put
from client.patience import wait_for
from client.protos import kv

ROUND = 0.1
# Pessimistic locks are stored, where a round meets them.
CONFIG = '[resolved-ts]\nadvance-ts-interval = "100ms"\n[pessimistic-txn]\nin-memory = false\n'


@pytest.fixture(scope="module")
def cluster(start):
    with start("resolved", config=CONFIG) as cluster:
        yield cluster


def told(cluster, client) -> "tuple[int, int]":
    """What the store says of the client's region, and the placement driver of all."""
    region = cluster.http(f"region/id/{client.context.region_id}")
    there = kv.KeyRange(start_key=bytes.fromhex(region["start_key"]), end_key=bytes.fromhex(region["end_key"]))
    of_all = cluster.http("min-resolved-ts")["min_resolved_ts"]
    return client.store.ask(kv.StoreSafeTSRequest(key_range=there)).safe_ts, 0 if of_all == 2**64 - 1 else of_all


def passes_now(cluster, client) -> int:
    now = cluster.timestamps(1)
    wait_for("the resolved timestamp to rise", lambda: min(told(cluster, client)) > now)
    return now


def test_nothing_commits_by_itself_below_what_is_resolved(cluster, client, key):
    def commit_ts(start: int, key: bytes) -> int:
        return only(client.ask(prewrite(start, put(key), use_async_commit=True, try_one_pc=True)), "one_pc_commit_ts")

    # The first one makes the node take a timestamp of its own.
    start = commit_ts(cluster.timestamps(1), key + b"first") + 1
    cluster.timestamps(10)
    resolved = passes_now(cluster, client)
    assert commit_ts(start, key) > resolved


def test_a_lock_holds_its_region_and_the_cluster_back(cluster, own_region, key):
    # A little ahead, so that no round comes between the timestamp and the lock.
    start = cluster.timestamps(1) + (3000 << 18)
    assert is_empty(own_region.ask(prewrite(start, put(key))))
    wait_for("the lock's start", lambda: min(told(cluster, own_region)) >= start)
    other = cluster.client(b"")
    wait_for("other regions to go on", lambda: told(cluster, other)[0] > start)
    time.sleep(3 * ROUND)
    assert told(cluster, own_region) == (start, start)
    assert not own_region.ask(commit(start, cluster.timestamps(1), key)).HasField("error")
    passes_now(cluster, own_region)


def test_a_pessimistic_lock_holds_nothing_back(cluster, client, key):
    start = cluster.timestamps(1)
    assert not client.ask(pessimistic_lock(start, start, key)).errors
    passes_now(cluster, client)

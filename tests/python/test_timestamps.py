"""Timestamps that clients cannot have, and a placement driver that does not answer. The clusters are these tests' own:
they raise `max_ts`, or stop processes."""

import pytest

from client.answers import committed, only, region_error, stored
from client.calls import MAX, get, prewrite, put, scan_lock
from client.codec import compose
from client.every import READS_AT, requests
from client.process import stopped
from client.protos import kv

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def cluster(start):
    with start("timestamps") as cluster:
        yield cluster


@pytest.mark.parametrize("name", READS_AT)
def test_a_timestamp_of_the_future_is_refused(cluster, client, key, name):
    future = cluster.timestamps(1) + compose(HOUR_MS)
    error = region_error(client.ask(requests(key, future)[name]))
    # Clients look for these words.
    assert "invalid max_ts update" in error.message
    assert stored(client, key) == kv.MvccInfo()


def test_what_was_refused_raises_nothing(cluster, client, key):
    now = cluster.timestamps(1)
    answer = client.ask(prewrite(now, put(key), use_async_commit=True))
    assert only(answer, "min_commit_ts") < now + compose(HOUR_MS)


@pytest.mark.parametrize("name", READS_AT)
def test_a_clock_that_is_a_little_ahead_is_no_reason_to_refuse(cluster, client, key, name):
    soon = cluster.timestamps(1) + compose(30_000)
    assert not client.ask(requests(key, soon)[name]).HasField("region_error")


def test_the_newest_of_all_raises_nothing(cluster, client, key):
    assert client.ask(get(key, MAX)) == kv.GetResponse(not_found=True)
    client.ask(scan_lock(MAX))
    client.ask(requests(key, 10)["KvGet"])
    now = cluster.timestamps(1)
    answer = client.ask(prewrite(now, put(key), use_async_commit=True))
    assert only(answer, "min_commit_ts") < now + compose(60_000)


@pytest.mark.parametrize("how", ["use_async_commit", "try_one_pc"])
def test_a_leader_that_stays_picks_commit_timestamps_without_the_placement_driver(start, key, how):
    with start(f"silent-{how}") as cluster:
        client = cluster.client(key)
        # The first one waits until the new leader has synced max_ts.
        assert only(client.ask(prewrite(10, put(key + b"first"), use_async_commit=True)), "min_commit_ts")
        read_at = cluster.timestamps(1)
        assert client.ask(get(key, read_at)) == kv.GetResponse(not_found=True)
        with stopped(cluster.pd_pid):
            answer = client.ask(prewrite(11, put(key), **{how: True}))
            assert only(answer, "one_pc_commit_ts" if how == "try_one_pc" else "min_commit_ts") > read_at


def test_plain_commits_of_a_node_that_has_just_started_need_no_placement_driver(start, key):
    with start("silent-start") as cluster:
        client = cluster.client(key)
        with stopped(cluster.pd_pid):
            committed(client, 10, 15, {key: b"v"})

"""The settings of caches, locks and splits have their effect once they are changed on a running node."""

import os
import time

import pytest
from client.answers import committed, is_empty, pairs
from client.calls import get, pessimistic_lock, pessimistic_rollback, prewrite, put
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.patience import wait_for
from client.protos import ImportStub, kv, pdpb, sst
from client.settings import change, changed


@pytest.fixture(scope="module")
def cluster(start):
    with start("online-regions", cores=1, config='raftstore.region-compact-check-interval = "1h"') as cluster:
        cluster.http("config", {"merge-schedule-limit": 0})
        yield cluster


@pytest.fixture(scope="module")
def store(cluster):
    return cluster.stores[0]


def write_raw(client, key, count, size):
    rows = {key + b"%04d" % number: os.urandom(size) for number in range(count)}
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(rows))))
    return rows


def regions(cluster, key):
    request = pdpb.ScanRegionsRequest(header=cluster.header, start_key=encoded(key), end_key=encoded(key + b"\xff"))
    return len(cluster.pd.ScanRegions(request, timeout=CALL_SECONDS).regions)


@pytest.mark.parametrize(
    ("name", "metric", "small"),
    [
        ("storage.block-cache.capacity", "basalt_shard_block_cache_bytes", 1 << 20),
        ("basalt.row-cache", "basalt_shard_row_bytes", 1 << 20),
        ("basalt.range-cache", "basalt_shard_range_cache_bytes", 0),
    ],
)
def test_a_cache_shrinks_and_grows(store, client, key, name, metric, small):
    rows = write_raw(client, key, 2000, 2000)
    ImportStub(store.channel).Compact(sst.CompactRequest(output_level=-1), timeout=CALL_SECONDS)

    def used_after_reads():
        if name == "basalt.range-cache":
            found = client.ask(kv.RawScanRequest(start_key=key, end_key=key + b"~", limit=len(rows))).kvs
        else:
            batches = [list(rows)[first : first + 50] for first in range(0, len(rows), 50)]
            found = [pair for keys in batches for pair in client.ask(kv.RawBatchGetRequest(keys=keys)).pairs]
        assert {pair.key: pair.value for pair in found} == rows
        return store.metric(metric)

    wait_for("a filled cache", lambda: used_after_reads() > 3 << 20)
    with changed(store, {name: small}):
        wait_for("a smaller cache", lambda: store.metric(metric) <= small)
        assert max(used_after_reads() for _ in range(3)) <= 2 * small
    wait_for("a filled cache", lambda: used_after_reads() > 3 << 20)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("in-memory", False),
        ("pipelined", False),
        ("in-memory-peer-size-limit", 0),
        ("in-memory-instance-size-limit", 0),
    ],
)
def test_locks_go_to_the_log_and_those_in_memory_stay(store, client, key, name, value):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    in_memory = store.metric("basalt_shard_lock_memory_bytes")
    with changed(store, {f"pessimistic-txn.{name}": value}):
        assert is_empty(client.ask(pessimistic_lock(10, 10, key + b"x")))
        assert store.metric("basalt_shard_lock_memory_bytes") == in_memory > 0
        for held in key, key + b"x":
            assert client.ask(pessimistic_lock(11, 11, held)).errors[0].locked.lock_version == 10
        assert is_empty(client.ask(pessimistic_rollback(10, 10, key, key + b"x")))
        assert store.metric("basalt_shard_lock_memory_bytes") == 0


def test_a_lock_request_waits_for_longer(store, client, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    with changed(store, {"pessimistic-txn.wait-for-lock-timeout": "1300ms"}):
        started = time.monotonic()
        assert client.ask(pessimistic_lock(11, 11, key, wait_timeout=60_000)).errors[0].HasField("locked")
        assert time.monotonic() - started >= 1.25
    assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))


def test_a_request_is_reported_as_slow(folder, store, client, key):
    log = folder / "online-regions/log"
    with changed(store, {"basalt.slow-request-threshold": "0s"}):
        seen = len(log.read_text())
        wait_for("a report", lambda: client.ask(get(key, 1)) and "slow request" in log.read_text()[seen:])


@pytest.mark.parametrize(("unit", "split", "most"), [("size", "100KiB", "150KiB"), ("keys", 100, 150)])
def test_an_idle_region_splits_at_a_lower_limit(cluster, store, own_region, key, unit, split, most):
    committed(own_region, 10, 11, {key + b"%04d" % number: os.urandom(1000) for number in range(400)})
    with changed(store, {f"coprocessor.region-split-{unit}": split, f"coprocessor.region-max-{unit}": most}):
        wait_for("a split", lambda: regions(cluster, key) >= 3)


def test_a_split_makes_few_regions_at_a_time(cluster, store, own_region, key):
    committed(own_region, 10, 11, {key + b"%04d" % number: b"v" for number in range(400)})
    limits = {"coprocessor.region-split-keys": 100, "coprocessor.region-max-keys": 150}
    with changed(store, {**limits, "coprocessor.batch-split-limit": 1}):
        wait_for("all splits", lambda: regions(cluster, key) >= 4, 20)
    # Each split raises the version by its number of new regions, in all its parts.
    versions = {cluster.place(key + b"%04d" % number).region.region_epoch.version for number in (0, 399)}
    assert len(versions) == 2


def test_expired_values_are_checked_sooner(start):
    config = 'storage = {enable-ttl = true, ttl-check-poll-interval = "1h"}'
    with start("online-ttl", cores=1, config=f'{config}\nraftstore.region-compact-check-interval = "100ms"') as cluster:
        store, client = cluster.stores[0], cluster.client(b"")
        # Just after its start, the node may spend a scan on learning the time.
        for interval in "100ms", "1h", "100ms":
            rows = pairs({b"%04d" % number: os.urandom(100_000) for number in range(70)})
            assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=rows, ttls=[3])))
            ImportStub(store.channel).Compact(sst.CompactRequest(output_level=-1), timeout=CALL_SECONDS)
            compactions = store.metric("basalt_shard_compactions_total")
            change(store, {"storage.ttl-check-poll-interval": interval})
            wait_for("a compaction", lambda n=compactions: store.metric("basalt_shard_compactions_total") > n, 30)


def test_a_growing_region_is_checked_sooner(cluster, store, own_region, key):
    with changed(store, {"coprocessor.region-split-size": "1MiB", "raftstore.region-split-check-diff": "1MiB"}):
        rows = [put(key + b"%04d" % number, os.urandom(30_000)) for number in range(100)]
        assert is_empty(own_region.ask(prewrite(10, *rows)))
        wait_for("a split", lambda: regions(cluster, key) > 1)


def test_dead_data_is_compacted_once_it_is_checked(store, client, key):
    write_raw(client, key, 70, 100_000)
    ImportStub(store.channel).Compact(sst.CompactRequest(output_level=-1), timeout=CALL_SECONDS)
    assert is_empty(client.ask(kv.RawDeleteRangeRequest(start_key=key, end_key=key + b"~")))
    before = store.metric("basalt_shard_compactions_total")
    with changed(store, {"raftstore.region-compact-check-interval": "100ms"}):
        wait_for("a compaction", lambda: store.metric("basalt_shard_compactions_total") > before)


@pytest.mark.parametrize("threshold", [{"split.qps-threshold": 21}, {"split.byte-threshold": "1KiB"}])
def test_a_hot_region_splits_at_a_lower_threshold(cluster, store, own_region, key, threshold):
    rows = {key + b"%04d" % number: b"v" * 100 for number in range(50)}
    committed(own_region, 10, 11, rows)
    quick = {"split.detect-times": 1, "split.sample-num": 20, "split.sample-threshold": 10}
    scores = {"split.split-balance-score": 0.9, "split.split-contained-score": 0.9}

    def has_split():
        for row in rows:
            own_region.ask(get(row, 20))
        return regions(cluster, key) > 1

    with changed(store, {**threshold, **quick, **scores, "basalt.split-min-load-share": 1}):
        change(store, {"basalt.split-min-load-share": 0})
        wait_for("a split", has_split)

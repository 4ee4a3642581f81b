"""Repeated scans of a real node read the range cache, and see every change of their range."""

import pytest
from client.answers import committed, is_empty, pairs, values_of
from client.calls import commit, delete, prewrite, put, scan
from client.patience import wait_for
from client.protos import kv

ROWS = 1000
HITS = "basalt_shard_range_cache_rows_total"


@pytest.fixture(scope="module")
def cluster(start):
    """No other file's scans may count in its metrics, or hold back its loads."""
    with start("ranges", cores=1) as cluster:
        yield cluster


def table(key):
    return {key + b"%04d" % number: b"first".ljust(10 + number % 2 * 400) for number in range(ROWS)}


def scanned(client, key, version, reverse=False):
    bounds = (key + b"~", key) if reverse else (key, key + b"~")
    return values_of(client.ask(scan(*bounds, version, limit=2 * ROWS, reverse=reverse)).pairs)


def raw_scanned(client, key):
    return values_of(client.ask(kv.RawScanRequest(start_key=key, end_key=key + b"~", limit=2 * ROWS)).kvs)


def warm(client, read, expected):
    """Repeats a scan until all its rows come from the cache."""

    def is_cached():
        before = client.store.metric(HITS)
        assert read() == expected
        return client.store.metric(HITS) - before >= len(expected)

    wait_for("a scan from the cache", is_cached)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_cached_scan_sees_commits_locks_and_older_versions(own_region, key, reverse):
    client, rows = own_region, table(key)
    committed(client, 10, 11, rows)
    warm(client, lambda: scanned(client, key, 20, reverse), rows)
    changed, added, deleted = key + b"0100", key + b"0500+", key + b"0900"
    assert is_empty(client.ask(prewrite(21, put(changed, b"changed"), put(added, b"added"), delete(deleted))))
    found = client.ask(scan(key, key + b"~", 30, limit=2 * ROWS)).pairs
    assert [pair.error.locked.key for pair in found if pair.HasField("error")] == [changed, added, deleted]
    assert not client.ask(commit(21, 31, changed, added, deleted)).HasField("error")
    later = {name: value for name, value in rows.items() if name != deleted} | {changed: b"changed", added: b"added"}
    warm(client, lambda: scanned(client, key, 40, reverse), later)
    assert [scanned(client, key, version, reverse) for version in (10, 30)] == [{}, rows]


@pytest.mark.parametrize("change", ["large batch", "range delete"])
def test_a_cached_raw_scan_sees_bulk_changes(client, key, change):
    rows = table(key)
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(rows))))
    warm(client, lambda: raw_scanned(client, key), rows)
    if change == "large batch":
        # The blocking pool writes an entry of this size.
        written = {key + b"0500": b"x" * (1 << 20), key + b"0999": b"second"}
        assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(written))))
        assert raw_scanned(client, key) == rows | written
    else:
        assert is_empty(client.ask(kv.RawDeleteRangeRequest(start_key=key + b"0100", end_key=key + b"~")))
        warm(client, lambda: raw_scanned(client, key), dict(list(rows.items())[:100]))


def test_a_cached_scan_sees_the_destruction_of_a_range(own_region, key):
    client, rows = own_region, table(key)
    committed(client, 10, 11, rows)
    warm(client, lambda: scanned(client, key, 20), rows)
    assert is_empty(client.store.ask(kv.UnsafeDestroyRangeRequest(start_key=key + b"0100", end_key=key + b"~")))
    warm(client, lambda: scanned(client, key, 20), dict(list(rows.items())[:100]))


def test_a_split_keeps_most_runs(cluster, own_region, key):
    rows, middle = table(key), key + b"0500"
    committed(own_region, 10, 11, rows)
    warm(own_region, lambda: scanned(own_region, key, 20), rows)
    cluster.split(key, middle)
    before = own_region.store.metric(HITS)
    halves = [(key, middle), (middle, key + b"~")]
    left, right = (values_of(cluster.client(half[0]).ask(scan(*half, 20, limit=ROWS)).pairs) for half in halves)
    assert (len(left), left | right) == (ROWS // 2, rows)
    assert ROWS / 3 < own_region.store.metric(HITS) - before < ROWS


def test_the_cache_keeps_to_its_limit_within_the_block_cache(start, key):
    config = 'storage.block-cache.capacity = "16MiB"\nbasalt.range-cache = "2MiB"\n'
    with start("small", cores=1, config=config) as cluster:
        client, rows = cluster.client(key), {name: name.ljust(4000) for name in table(key)}
        assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(rows))))

        def is_full():
            assert raw_scanned(client, key) == rows
            return client.store.metric("basalt_shard_range_cache_bytes") > 1.8 * 2**20

        wait_for("a full cache", is_full)
        assert raw_scanned(client, key) == rows
        assert client.store.metric("basalt_shard_range_cache_bytes") <= 2 << 20
        assert client.store.metric(HITS) > ROWS / 3
        # The data itself is still in the memtable.
        wait_for("the reservation", lambda: client.store.metric("basalt_shard_block_cache_bytes") >= 1.8 * 2**20)

"""Requests that are too large for one slice of a core use the blocking pool, and give the same results."""

import urllib.request

import pytest
from client.answers import committed, is_empty, pairs
from client.batch import Stream
from client.calls import batch_get, flashback, get, pessimistic_lock, prepare_flashback, prewrite, put, scan_lock
from client.patience import wait_for
from client.protos import kv


def pool_jobs(store):
    with urllib.request.urlopen(f"{store.status}/metrics", timeout=30) as page:
        lines = page.read().decode().splitlines()
    jobs = [line for line in lines if line.startswith("basalt_core_blocking_total") and "foreground" in line]
    return sum(int(line.split()[-1]) for line in jobs)


def test_large_values_in_the_memtable_are_read_in_the_pool(client, key):
    """The response is small enough to be encoded on the core. A raw batch get yields before it has read that much."""
    written = {key + b"%02d" % number: b"v" * 100_000 for number in range(15)}
    committed(client, 10, 15, written)
    before = pool_jobs(client.store)
    assert list(client.ask(pessimistic_lock(20, 20, *written, return_values=True)).values) == list(written.values())
    assert pool_jobs(client.store) > before


def test_a_command_on_many_keys_runs_in_the_pool(client, key):
    written, before = {key + b"%04d" % number: b"v" for number in range(1100)}, pool_jobs(client.store)
    committed(client, 10, 15, written)
    assert pool_jobs(client.store) >= before + 4, "the prewrite and the commit each encode their keys, and read"
    assert client.ask(batch_get(written, 20)) == kv.BatchGetResponse(pairs=pairs(written))


@pytest.mark.parametrize("for_cas", [False, True])
def test_a_large_raw_write_is_whole_or_refused(own_region, key, for_cas):
    written = {key + b"%05d" % number: b"%d" % number for number in range(20_000)}
    read = kv.RawBatchGetRequest(keys=written)
    refused = own_region.ask(kv.RawBatchPutRequest(pairs=pairs({**written, b"\xff": b"v"}), for_cas=for_cas))
    assert refused.region_error.HasField("key_not_in_region") and not own_region.ask(read).pairs
    assert is_empty(own_region.ask(kv.RawBatchPutRequest(pairs=pairs(written), for_cas=for_cas)))
    assert own_region.ask(read) == kv.RawBatchGetResponse(pairs=pairs(written))


@pytest.mark.parametrize("mode", ["try_one_pc", "use_async_commit"])
def test_a_large_prewrite_commits_above_every_read_that_missed_it(cluster, own_region, key, mode):
    puts, missed = [put(key + b"%05d" % number) for number in range(30_000)], [0]
    call = own_region.begin(prewrite(cluster.timestamps(1), *puts, **{mode: True}))
    while not call.done():
        now = cluster.timestamps(1)
        if own_region.ask(get(puts[-1].key, now)).not_found:
            missed.append(now)
    assert max(call.result().one_pc_commit_ts, call.result().min_commit_ts) > max(missed)


def test_a_large_prewrite_does_not_commit_below_a_flashback_that_overtook_it(cluster, own_region, key):
    version, puts = cluster.timestamps(1), [put(key + b"%05d" % number) for number in range(60_000)]
    call = own_region.begin(prewrite(cluster.timestamps(1), *puts, try_one_pc=True))
    while not call.done() and own_region.ask(get(puts[0].key, cluster.timestamps(1))).not_found:
        pass
    start, bounds = cluster.timestamps(1), (key, key + b"z")
    assert is_empty(own_region.ask(prepare_flashback(version, start, *bounds)))
    assert is_empty(own_region.ask(flashback(version, start, cluster.timestamps(1), *bounds)))
    assert call.result().one_pc_commit_ts <= start
    assert own_region.ask(get(puts[0].key, cluster.timestamps(1))).not_found


def test_no_put_overtakes_a_large_batch_with_an_earlier_timestamp(start):
    """If the batch is still invisible after a put, it must overwrite that put."""
    with start("large-v2", api_version=kv.V2, config="storage.api-version = 2\n") as cluster:
        keys = [b"r\0\0\0%05d" % number for number in range(50_000)]
        client, before = cluster.client(keys[0]), []
        call = client.begin(kv.RawBatchPutRequest(pairs=pairs(dict.fromkeys(keys, b"batch"))))
        for key in keys[1:]:
            assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"put")))
            if call.done() or not client.ask(kv.RawGetRequest(key=keys[0])).not_found:
                break
            before.append(key)
        assert is_empty(call.result())
        read = client.ask(kv.RawBatchGetRequest(keys=[keys[0], *before]))
        assert {pair.value for pair in read.pairs} == {b"batch"}


def test_locks_with_many_secondaries_are_listed_in_the_pool(own_region, key):
    primaries, secondaries = [key + b"p%02d" % n for n in range(40)], [key + b"s%016d" % n for n in range(200)]
    for start_ts, primary in enumerate(primaries, 10):
        request = prewrite(start_ts, put(primary), use_async_commit=True, secondaries=secondaries)
        assert not own_region.ask(request).errors
    before = pool_jobs(own_region.store)
    assert [lock.key for lock in own_region.ask(scan_lock(100, key, key + b"q")).locks] == primaries
    assert pool_jobs(own_region.store) > before


def test_the_parts_of_a_large_batch_scan_are_joined_in_the_pool(client, key):
    written = {key + b"%d" % number: b"%d" % number * 400_000 for number in range(3)}
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(written))))
    ranges, before = [kv.KeyRange(start_key=each, end_key=each + b"\0") for each in written], pool_jobs(client.store)
    assert list(client.ask(kv.RawBatchScanRequest(ranges=ranges, each_limit=1)).kvs) == pairs(written)
    assert pool_jobs(client.store) > before


@pytest.mark.parametrize(("version", "api"), [(1, kv.V1), (2, kv.V2)])
def test_results_from_the_pool_stay_within_the_response_quota(start, version, api):
    """The quota holds less than three of the responses, and the client reads none."""
    config = f"storage.api-version = {version}\nmemory-usage-limit = '1GiB'\n"
    with start(f"quota-{version}", api_version=api, config=config) as cluster:
        key, value, counted = b"r\0\0\0k", bytes(1_100_000), []
        client = cluster.client(key)
        assert is_empty(client.ask(kv.RawPutRequest(key=key, value=value)))
        before = client.store.metric("basalt_service_region_errors_total")

        def is_refusing():
            counted.append(client.store.metric("basalt_service_answer_bytes") / (10 * len(value)))
            return client.store.metric("basalt_service_region_errors_total") > before

        with Stream(client.store) as stream:
            stream.send([client.filled(kv.RawBatchGetRequest(keys=[key] * 10))] * 40)
            wait_for("a read to give up on the quota", is_refusing, 30)
        assert 1 <= max(counted) < 6

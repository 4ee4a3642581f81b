"""Reads that are served in slices: they are whole, and they end at their deadline or with their client."""

import grpc
import pytest
from client.answers import committed, is_empty, pairs, region_error
from client.batch import Stream
from client.calls import batch_get, prewrite, put
from client.patience import wait_for
from client.protos import TikvStub, kv


def numbered(prefix, count):
    return [prefix + b"%06d" % number for number in range(count)]


def test_a_long_batch_get_keeps_its_order_and_reports_a_lock(client, key):
    keys = numbered(key, 1000)[::-1]
    written = {each: b"of " + each for each in keys[::3]}
    committed(client, 10, 15, written)
    assert is_empty(client.ask(prewrite(16, put(keys[700]))))
    found = client.ask(batch_get(keys, 20)).pairs
    assert [(pair.key, pair.value) for pair in found if pair.value] == list(written.items())
    assert [pair.error.locked.key for pair in found if not pair.value] == [keys[700]]


def test_a_long_raw_batch_get_keeps_its_order(client, key):
    keys = numbered(key, 1000)[::-1]
    written = {each: b"of " + each for each in keys[::3]}
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(written))))
    found = client.ask(kv.RawBatchGetRequest(keys=keys)).pairs
    assert [(pair.key, pair.value) for pair in found] == list(written.items())


@pytest.mark.parametrize("method", ["RawBatchScan", "RawChecksum"])
def test_a_read_of_many_ranges_ends_at_its_deadline(client, key, method):
    """The whole read would visit 4 million entries."""
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs(dict.fromkeys(numbered(key, 200), b"v")))))
    ranges = [kv.KeyRange(start_key=key, end_key=key + b"~")] * 20_000
    requests = {
        "RawBatchScan": kv.RawBatchScanRequest(ranges=ranges, each_limit=200),
        "RawChecksum": kv.RawChecksumRequest(ranges=ranges),
    }
    request = client.filled(requests[method])
    request.context.max_execution_duration_ms = 30

    def ranges_read():
        metric = client.store.metric
        if method == "RawChecksum":
            return metric("basalt_core_blocking_total")
        return metric("basalt_core_engine_seeks_total") + metric("basalt_shard_range_cache_rows_total") / 200

    before = ranges_read()
    assert "deadline" in region_error(client.store.ask(request), "server_is_busy").server_is_busy.reason
    after = ranges_read()
    request.context.max_execution_duration_ms = 0
    del request.ranges[100:]
    assert not client.store.ask(request).HasField("region_error")
    whole = (ranges_read() - after) * len(ranges) / 100
    assert after - before < whole / 2


def test_a_long_raw_checksum_equals_that_of_its_short_parts(client, key):
    """The first pool job of a range ends after 4,096 entries."""
    keys = numbered(key, 10_001)
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs({each: b"%d" % n**3 for n, each in enumerate(keys)}))))
    parts = [kv.KeyRange(start_key=keys[at], end_key=keys[at + 1000]) for at in range(0, 10_000, 1000)]
    expected = kv.RawChecksumResponse(total_kvs=10_000)
    for part in parts:
        response = client.ask(kv.RawChecksumRequest(ranges=[part]))
        expected.checksum ^= response.checksum
        expected.total_bytes += response.total_bytes
    assert expected.checksum != 0
    for ranges in (parts, [kv.KeyRange(start_key=keys[0], end_key=keys[-1])]):
        assert client.ask(kv.RawChecksumRequest(ranges=ranges)) == expected


@pytest.mark.parametrize("batched", [False, True])
def test_a_long_read_ends_with_its_call_on_any_core(start, batched):
    """The whole read would skip 100 million tombstones."""
    with start(f"cancelled-{batched}", cores=2) as cluster:
        client = cluster.client(b"k")
        store, ranges = client.store, [kv.KeyRange(start_key=b"k", end_key=b"l")] * 200_000
        assert is_empty(client.ask(kv.RawBatchDeleteRequest(keys=numbered(b"k", 500))))
        request = client.filled(kv.RawBatchScanRequest(ranges=ranges, each_limit=1))

        def seeks():
            return store.metric("basalt_core_engine_seeks_total")

        def seeks_of_a_cancelled_read():
            before = seeks()
            if batched:
                with Stream(store) as stream:
                    stream.send([request])
                    wait_for("the read to start", lambda: seeks() > before + 100)
            else:
                call = store.begin(request)
                wait_for("the read to start", lambda: seeks() > before + 100)
                call.cancel()
            wait_for("the read to end", lambda: len({seeks() for _ in range(10)}) == 1)
            return seeks() - before

        # Each new connection goes to the core that has the fewest.
        channels, hops = [], set()
        while hops != {0, 1}:
            assert len(channels) < 8
            channels.append(grpc.insecure_channel(store.address, [("grpc.use_local_subchannel_pool", 1)]))
            store.stub, before = TikvStub(channels[-1]), store.metric("basalt_service_hops_total")
            assert seeks_of_a_cancelled_read() < len(ranges)
            hops.add(store.metric("basalt_service_hops_total") - before)

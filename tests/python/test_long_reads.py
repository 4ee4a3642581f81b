"""Reads that are served in slices: they are whole, and they end at their deadline."""

import pytest
from client.answers import committed, is_empty, pairs, region_error
from client.calls import batch_get, prewrite, put
from client.protos import kv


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
    assert "deadline" in region_error(client.store.ask(request), "server_is_busy").server_is_busy.reason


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

"""Keys that are too long to be stored, and scans that start outside their region."""

from client.answers import abort_of, committed, is_empty, pairs, region_error, stored
from client.calls import batch_get, batch_rollback, commit, flush, get, pessimistic_lock, prewrite, put
from client.codec import encoded
from client.protos import kv

PADDING = b"k" * 33_000


def test_a_key_that_is_too_long_is_absent(client, key):
    committed(client, 10, 15, {key: b"v"})
    assert client.ask(get(key + PADDING, 20)) == kv.GetResponse(not_found=True)
    assert client.ask(batch_get([key, key + PADDING], 20)) == kv.BatchGetResponse(pairs=pairs({key: b"v"}))
    assert client.ask(kv.RawGetRequest(key=key + PADDING)) == kv.RawGetResponse(not_found=True)


def test_a_transaction_with_a_key_that_is_too_long_is_rolled_back(client, key):
    long = key + PADDING
    assert is_empty(client.ask(prewrite(10, put(key))))
    for request in (prewrite(10, put(long), primary=key), pessimistic_lock(10, 10, long), flush(10, 1, put(long))):
        abort_of(client.ask(request), "max key size exceeded")
    assert is_empty(client.ask(batch_rollback(10, key, long)))
    assert client.ask(get(key, 20)) == kv.GetResponse(not_found=True)
    assert stored(client, long) == kv.MvccInfo()


def test_a_node_with_a_lower_limit_commits_a_long_key(start):
    long = b"k" * 20_000
    with start("long-keys", config="[storage]\nmax-key-size = 24000\n", keeps_data=True) as cluster:
        client = cluster.client(b"k")
        assert is_empty(client.ask(prewrite(10, put(long))))
        assert is_empty(client.ask(kv.RawPutRequest(key=b"r" * 24_000, value=b"v")))
        assert client.ask(kv.RawPutRequest(key=b"r" * 24_001, value=b"v")).error.endswith("limit: 24000")
    with start("long-keys") as cluster:
        client = cluster.client(b"k")
        assert not client.ask(commit(10, 15, long)).HasField("error")
        assert client.ask(get(long, 20)).value == b"v"
        abort_of(client.ask(prewrite(30, put(long))), "limit: 8192")


def test_a_reverse_raw_scan_must_start_in_its_region(own_region, key):
    def scan(start):
        return own_region.ask(kv.RawScanRequest(start_key=start, end_key=key, reverse=True, limit=9))

    assert is_empty(own_region.ask(kv.RawPutRequest(key=key + b"a", value=b"v")))
    beyond = key[:-1] + b"~"
    for start in (beyond, b"", b"\0"):
        region_error(scan(start), "key_not_in_region")
    ranges = [kv.KeyRange(start_key=beyond, end_key=key)]
    region_error(own_region.ask(kv.RawBatchScanRequest(ranges=ranges, reverse=True, each_limit=9)), "key_not_in_region")
    end = encoded(key + b"\xff")
    for start in (key + b"b", end):
        assert scan(start) == kv.RawScanResponse(kvs=pairs({key + b"a": b"v"}))

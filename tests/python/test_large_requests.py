"""Requests that are too large for one slice of a core use the blocking pool, and give the same results."""

import urllib.request

import pytest
from client.answers import committed, is_empty, pairs
from client.calls import batch_get
from client.protos import kv


def pool_jobs(store):
    with urllib.request.urlopen(f"{store.status}/metrics", timeout=30) as page:
        lines = page.read().decode().splitlines()
    jobs = [line for line in lines if line.startswith("basalt_core_blocking_total") and "foreground" in line]
    return sum(int(line.split()[-1]) for line in jobs)


def test_large_values_in_the_memtable_are_read_in_the_pool(client, key):
    """The response is small enough to be encoded on the core."""
    value = b"v" * 100_000
    assert is_empty(client.ask(kv.RawPutRequest(key=key, value=value)))
    before = pool_jobs(client.store)
    assert [pair.value for pair in client.ask(kv.RawBatchGetRequest(keys=[key] * 15)).pairs] == [value] * 15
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

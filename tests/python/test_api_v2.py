"""API V2: keys of transactions begin with `x` and the number of their keyspace."""

import pytest

from client.answers import abort_of, committed, is_empty, lock_info, locked, pairs, region_error, stored
from client.batch import ask_in_batch
from client.calls import (
    MAX,
    batch_get,
    batch_rollback,
    check_secondaries,
    check_status,
    commit,
    get,
    heart_beat,
    pessimistic_lock,
    pessimistic_prewrite,
    pessimistic_rollback,
    prewrite,
    put,
    resolve,
    scan,
    scan_lock,
)
from client.codec import encoded
from client.protos import kv

SPACE = b"x\x00\x00\x07"
NEXT_SPACE = b"x\x00\x00\x08"


@pytest.fixture(scope="module")
def cluster(start):
    """One node whose keys are those of API V2."""
    with start("v2", api_version=kv.V2, config="[storage]\napi-version = 2\n") as cluster:
        yield cluster


@pytest.fixture
def key(numbers) -> bytes:
    return SPACE + b"%04d/" % next(numbers)


def test_a_transaction_is_written_and_read(client, key):
    committed(client, 10, 15, {key + b"a": b"1", key + b"b": b"2"})
    assert client.ask(get(key + b"a", 20)) == kv.GetResponse(value=b"1")
    assert client.ask(batch_get([key + b"a", key + b"b"], 20)).pairs == pairs({key + b"a": b"1", key + b"b": b"2"})
    assert client.ask(scan(key, key + b"\xff", 20)).pairs == pairs({key + b"a": b"1", key + b"b": b"2"})


def test_a_pessimistic_transaction_goes_its_way(client, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    assert client.ask(heart_beat(10, key, 5000)).lock_ttl == 5000
    assert is_empty(client.ask(pessimistic_prewrite(10, 10, put(key, b"v"))))
    assert client.ask(check_status(10, key)).lock_info.key == key
    assert client.ask(commit(10, 15, key)).commit_version == 15
    assert client.ask(get(key, 20)) == kv.GetResponse(value=b"v")


def test_locks_name_their_keys_in_full(client, key):
    assert is_empty(client.ask(prewrite(10, put(key))))
    assert client.ask(get(key, 20)) == kv.GetResponse(error=locked(lock_info(key, 10)))
    assert lock_info(key, 10) in client.ask(scan_lock(20)).locks
    assert is_empty(client.ask(resolve(10, 0, key)))


def test_a_scan_may_end_with_the_mode(client, key):
    committed(client, 10, 15, {key: b"v"})
    for end in (NEXT_SPACE, b"y"):
        assert client.ask(scan(key, end, 20, 1)).pairs == pairs({key: b"v"})
        assert client.ask(scan(end, key, 20, 100, reverse=True)).pairs[-1] == kv.KvPair(key=key, value=b"v")


def test_keyspaces_do_not_see_each_other(cluster, numbers):
    # Two that follow each other, of which no other test has keys.
    number = 0x100 + 2 * next(numbers)
    ours, theirs, end = (b"x" + (number + n).to_bytes(3, "big") for n in range(3))
    client = cluster.client(ours)
    committed(client, 10, 15, {ours + b"k": b"ours"})
    committed(client, 10, 15, {theirs + b"k": b"theirs"})
    assert client.ask(scan(ours, theirs, 20)).pairs == pairs({ours + b"k": b"ours"})
    assert client.ask(scan(theirs, end, 20)).pairs == pairs({theirs + b"k": b"theirs"})


def test_keyspaces_are_not_looked_up(client, key):
    for keyspace_id in (7, 8, 0xFFFFFFFF):
        assert client.using(keyspace_id=keyspace_id).ask(get(key, 10)) == kv.GetResponse(not_found=True)


@pytest.mark.parametrize("wrong", [b"r\0\0\x07k", b"k", b"", b"X\0\0\x07k", b"m\0k", b"t\0k"])
def test_keys_of_another_mode_are_refused(client, wrong):
    for request in (
        get(wrong, 10),
        prewrite(10, put(wrong)),
        pessimistic_lock(10, 10, wrong),
    ):
        abort_of(client.ask(request), "InvalidKeyMode")


def test_a_client_without_a_keyspace_resolves_the_locks_of_one(client, key):
    keys = [key + name for name in (b"a", b"b", b"c")]
    assert is_empty(client.ask(prewrite(31, *(put(one) for one in keys))))
    assert is_empty(client.ask(pessimistic_lock(32, 32, key + b"d")))
    collector = client.using(api_version=kv.V1)
    assert collector.ask(check_status(31, keys[0], current=MAX)).action == kv.TTLExpireRollback
    assert [lock.key for lock in collector.ask(check_secondaries(31, keys[1])).locks] == [keys[1]]
    for request in (batch_rollback(31, keys[1]), resolve(31, 0), pessimistic_rollback(32, MAX, key + b"d")):
        assert is_empty(collector.ask(request))
    assert is_empty(collector.ask(scan_lock(40, key, key + b"\xff")))
    abort_of(collector.ask(prewrite(33, put(key))), "InvalidKeyMode")


def test_one_key_of_another_mode_keeps_all_from_being_written(client, key):
    abort_of(client.ask(prewrite(10, put(key), put(b"r\0\0\x07k"))), "InvalidKeyMode")
    assert stored(client, key) == kv.MvccInfo()


def test_a_batch_with_a_key_of_another_mode_says_so_twice(client, key):
    answer = client.ask(batch_get([key, b"r\0\0\x07k"], 10))
    assert "InvalidKeyMode" in answer.error.abort
    assert list(answer.pairs) == [kv.KvPair(error=answer.error)]


@pytest.mark.parametrize(
    "bounds", [(b"", b""), (SPACE, b""), (b"", b"y"), (SPACE, b"z"), (b"r\0", b"r\1"), (b"m", b"n"), (b"w", b"y")]
)
def test_ranges_of_another_mode_are_refused(client, bounds):
    answer = client.ask(scan(*bounds, 10))
    assert "InvalidKeyRangeMode" in answer.error.abort
    assert answer == kv.ScanResponse(error=answer.error, pairs=[kv.KvPair(error=answer.error)])


@pytest.mark.parametrize("mode", [b"m", b"t"])
def test_keys_of_a_database_are_those_of_the_first_version(cluster, mode, numbers):
    key = mode + b"%04d" % next(numbers)
    client = cluster.client(key).using(api_version=kv.V1)
    committed(client, 10, 15, {key: b"v"})
    assert client.ask(get(key, 20)) == kv.GetResponse(value=b"v")
    assert client.ask(scan(key, key + b"\xff", 20)).pairs == pairs({key: b"v"})


@pytest.mark.parametrize("wrong", [SPACE + b"k", b"k", b"r\0\0\x07k"])
def test_other_keys_are_not_of_the_first_version(client, wrong):
    abort_of(client.using(api_version=kv.V1).ask(get(wrong, 10)), "InvalidKeyMode")


@pytest.mark.parametrize("version", [kv.V1TTL, 3])
def test_other_versions_are_refused(client, key, version):
    abort_of(client.using(api_version=version).ask(get(key, 10)), "ApiVersionNotMatched")
    abort_of(client.using(api_version=version).ask(prewrite(10, put(key))), "ApiVersionNotMatched")


@pytest.mark.parametrize("version", [kv.V1, kv.V1TTL, kv.V2, 3])
def test_locks_are_found_whatever_the_version(client, key, version):
    assert is_empty(client.ask(prewrite(10, put(key))))
    assert lock_info(key, 10) in client.using(api_version=version).ask(scan_lock(20)).locks


def test_a_region_is_split_at_encoded_keys(cluster, client, key):
    committed(client, 10, 15, {key: b"left", key + b"m": b"right"})
    left, right = cluster.split(key, key + b"m")[-2:]
    assert right.start_key == encoded(key + b"m")
    assert cluster.client_of(left).ask(get(key, 20)) == kv.GetResponse(value=b"left")
    assert cluster.client_of(right).ask(get(key + b"m", 20)) == kv.GetResponse(value=b"right")
    error = region_error(cluster.client_of(left).ask(get(key + b"m", 20)), "key_not_in_region")
    assert error.key_not_in_region.key == encoded(key + b"m")


def test_a_range_is_deleted(client, key):
    committed(client, 10, 15, {key + b"a": b"1", key + b"b": b"2"})
    answer = client.ask(kv.DeleteRangeRequest(start_key=key, end_key=key + b"b"))
    assert is_empty(answer)
    assert client.ask(scan(key, key + b"\xff", 20)).pairs == pairs({key + b"b": b"2"})


def test_a_deleted_range_may_end_with_the_mode(cluster, numbers):
    # The last keyspace, of which no other test has keys.
    key = b"x\xff\xff\xff%04d" % next(numbers)
    client = cluster.client(key)
    committed(client, 10, 15, {key: b"v"})
    assert is_empty(client.ask(kv.DeleteRangeRequest(start_key=key, end_key=b"y")))
    assert client.ask(get(key, 20)) == kv.GetResponse(not_found=True)


@pytest.mark.parametrize("bounds", [(b"r\0", b"r\1"), (b"", b"y"), (SPACE, b"z")])
def test_ranges_of_another_mode_are_not_deleted(client, bounds):
    answer = client.ask(kv.DeleteRangeRequest(start_key=bounds[0], end_key=bounds[1]))
    assert "InvalidKey" in answer.error


def test_a_batch_has_the_same_rules(client, key):
    committed(client, 10, 15, {key: b"v"})
    requests = [get(key, 20), get(b"k", 20), scan(key, key + b"\xff", 20)]
    found, refused, scanned = ask_in_batch(client.store, [client.filled(request) for request in requests])
    assert found.value == b"v"
    assert "InvalidKeyMode" in refused.error.abort
    assert scanned.pairs == pairs({key: b"v"})


def test_raw_keys_are_apart(cluster, numbers):
    key = b"r\0\0\x07%04d" % next(numbers)
    client = cluster.client(key)
    assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"v")))
    assert client.ask(kv.RawGetRequest(key=key)) == kv.RawGetResponse(value=b"v")
    assert is_empty(client.ask(kv.RawDeleteRequest(key=key)))
    assert client.ask(kv.RawGetRequest(key=key)) == kv.RawGetResponse(not_found=True)
    assert client.ask(kv.RawScanRequest(start_key=key, end_key=key + b"\xff", limit=9)) == kv.RawScanResponse()
    assert client.ask(kv.RawPutRequest(key=SPACE + b"k", value=b"v")).error


def test_the_last_keyspace_is_scanned_up_to_its_padded_end(cluster):
    low, high = b"x\xff\xff\xff", b"y\0\0\0"
    client, written = cluster.client(low), {low + b"key": b"v"}
    committed(client, 10, 15, written)
    assert client.ask(scan(low, high, 20)).pairs == pairs(written)
    assert client.ask(scan(high, low, 20, reverse=True)).pairs == pairs(written)
    assert "InvalidKeyRangeMode" in client.ask(scan(low, b"y\0\0\1", 20)).pairs[0].error.abort

    low, high = b"r\xff\xff\xff", b"s\0\0\0"
    client = cluster.client(low)
    assert is_empty(client.ask(kv.RawPutRequest(key=low + b"key", value=b"v")))
    assert client.ask(kv.RawScanRequest(start_key=low, end_key=high, limit=9)).kvs == pairs({low + b"key": b"v"})


def test_a_large_raw_batch_overwrites_the_puts_that_precede_it(cluster):
    keys = [b"r\x00\x00\x09%05d" % number for number in range(30_000)]
    client = cluster.client(keys[0])
    for value in b"1", b"2", b"3":
        batch, earlier = client.begin(kv.RawBatchPutRequest(pairs=pairs(dict.fromkeys(keys, value)))), [keys[-1]]
        for key in keys[:-1]:
            assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"put")))
            if client.ask(kv.RawGetRequest(key=keys[-1])).value == value:
                break
            earlier.append(key)
        assert is_empty(batch.result())
        assert {pair.value for pair in client.ask(kv.RawBatchGetRequest(keys=earlier)).pairs} == {value}

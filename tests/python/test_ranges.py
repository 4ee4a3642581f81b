"""What removes ranges (KvDeleteRange, UnsafeDestroyRange), and what shows all that is stored (MvccGetBy…)."""

import pytest

from client.answers import committed, is_empty, lock_of, region_error, stored
from client.calls import delete, get, lock_only, pessimistic_lock, prewrite, put, scan, scan_lock
from client.codec import encoded
from client.protos import errorpb, kv

EMPTY = kv.MvccInfo()


def delete_range(start: bytes, end: bytes, **fields) -> kv.DeleteRangeRequest:
    return kv.DeleteRangeRequest(start_key=start, end_key=end, **fields)


def fill(client, key):
    """Keys a to d with versions, long and short, and locks."""
    keys = [key + name for name in (b"a", b"b", b"c", b"d")]
    committed(client, 5, 6, {one: b"long" * 100 for one in keys})
    committed(client, 7, 8, {one: b"short" for one in keys})
    assert is_empty(client.ask(prewrite(10, *(put(one, b"x" * 300) for one in keys))))
    return keys


def test_a_range_is_deleted_with_its_locks_and_history(client, key):
    a, b, c, d = fill(client, key)
    before = [stored(client, one) for one in (a, d)]
    assert is_empty(client.ask(delete_range(b, d)))
    assert [stored(client, one) for one in (b, c)] == [EMPTY, EMPTY]
    assert [stored(client, one) for one in (a, d)] == before


def test_a_range_that_is_only_announced_stays(client, key):
    a, *_ = fill(client, key)
    before = stored(client, a)
    assert is_empty(client.ask(delete_range(key, key + b"\xff", notify_only=True)))
    assert stored(client, a) == before


def test_an_empty_range_deletes_nothing(client, key):
    a, b, *_ = fill(client, key)
    before = stored(client, a)
    assert is_empty(client.ask(delete_range(a, a)))
    assert stored(client, a) == before


def test_a_range_without_an_end_goes_up_to_that_of_the_last_region(cluster):
    last = cluster.client(b"\xfe")
    a, b, c, d = fill(last, b"\xfe")
    assert is_empty(last.ask(delete_range(c, b"")))
    assert [lock_of(last, one) is None for one in (a, b, c, d)] == [False, False, True, True]


@pytest.fixture
def neighbour(cluster, own_region, key) -> bytes:
    """A committed key just behind the region."""
    neighbour = key + b"\xff"
    committed(cluster.client(neighbour), 5, 6, {neighbour: b"v"})
    return neighbour


@pytest.mark.parametrize("end", [b"\xffx", None])
def test_a_range_beyond_its_region_is_refused(cluster, own_region, key, neighbour, end):
    a, *_ = fill(own_region, key)
    before = stored(own_region, a)
    error = region_error(own_region.ask(delete_range(a, b"" if end is None else key + end)), "key_not_in_region")
    error.key_not_in_region.ClearField("key")
    expected = errorpb.KeyNotInRegion(
        region_id=own_region.context.region_id, start_key=encoded(key), end_key=encoded(neighbour)
    )
    assert error.key_not_in_region == expected
    assert stored(own_region, a) == before
    assert cluster.client(neighbour).ask(get(neighbour, 10)) == kv.GetResponse(value=b"v")


def test_the_end_of_a_range_that_lies_elsewhere_is_named(own_region, key):
    error = region_error(own_region.ask(delete_range(key, key + b"\xffx")), "key_not_in_region")
    assert error.key_not_in_region.key == encoded(key + b"\xffx")


def destroy(client, start, end):
    return client.store.ask(kv.UnsafeDestroyRangeRequest(start_key=start, end_key=end))


def test_a_range_is_destroyed_in_all_regions(cluster, own_region, key, neighbour):
    a, *_ = fill(own_region, key)
    assert is_empty(destroy(own_region, key, neighbour + b"\0"))
    assert stored(own_region, a) == EMPTY
    assert cluster.client(neighbour).ask(get(neighbour, 10)) == kv.GetResponse(not_found=True)


def test_only_the_shard_of_a_destroyed_range_writes_ssts(start, folder):
    with start("one-shard", cores=4) as cluster:
        client = cluster.client(b"k")
        a, *_ = fill(client, b"k")
        before = set((folder / "one-shard").rglob("*.sst"))
        assert is_empty(destroy(client, b"k", b"l"))
        assert stored(client, a) == EMPTY
        assert len({file.parent for file in set((folder / "one-shard").rglob("*.sst")) - before}) == 1


def test_a_destroyed_range_has_an_end(client, key):
    a, *_ = fill(client, key)
    assert destroy(client, key, b"").error
    assert lock_of(client, a).start_ts == 10


def test_all_that_is_stored_of_a_key_is_shown(client, key):
    committed(client, 5, 6, {key: b"x" * 300})
    committed(client, 7, 8, {key: b"short"})
    assert is_empty(client.ask(pessimistic_lock(10, 12, key, primary=b"p")))
    lock = kv.MvccLock(type=kv.PessimisticLock, start_ts=10, primary=b"p", ttl=3000, for_update_ts=12)
    info = stored(client, key)
    # Where the last change of data is helps readers past records without any; here it is the newest record itself.
    for field in ("last_change_ts", "versions_to_last_change"):
        info.lock.ClearField(field)
    writes = [
        kv.MvccWrite(type=kv.Put, start_ts=7, commit_ts=8, short_value=b"short"),
        kv.MvccWrite(type=kv.Put, start_ts=5, commit_ts=6),
    ]
    values = [kv.MvccValue(start_ts=5, value=b"x" * 300)]
    assert info == kv.MvccInfo(lock=lock, writes=writes, values=values)


def test_a_transaction_is_found_by_its_beginning(own_region, key):
    client = own_region
    a, b, c = key + b"a", key + b"b", key + b"c"
    committed(client, 5, 6, {a: b"v"})
    assert is_empty(client.ask(prewrite(10, delete(b))))
    assert is_empty(client.ask(prewrite(20, lock_only(c))))
    for start, found in ((5, a), (10, b), (20, c)):
        answer = client.ask(kv.MvccGetByStartTsRequest(start_ts=start))
        assert answer == kv.MvccGetByStartTsResponse(key=found, info=stored(client, found))
    assert is_empty(client.ask(kv.MvccGetByStartTsRequest(start_ts=6)))


def test_what_was_deleted_is_not_found_by_scans(client, key):
    fill(client, key)
    assert is_empty(client.ask(delete_range(key, key + b"\xff")))
    assert client.ask(scan(key, key + b"\xff", 20)) == kv.ScanResponse()
    assert client.ask(scan_lock(20, key, key + b"\xff")) == kv.ScanLockResponse()

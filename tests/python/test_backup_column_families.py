"""Under API V1, a raw backup has the raw keys of all column families, and nothing of transactions."""

import signal

import pytest
from client.backups import ask, fails, failure_of, random_pairs, read, running, succeeds, within, write
from client.calls import MAX, prewrite, put, scan_lock
from client.codec import encoded
from client.patience import wait_for
from client.protos import kv

CFS = ("default", "lock", "write")
TTL = "[storage]\nenable-ttl = true\n"


@pytest.fixture(scope="module")
def source(start):
    with start("cfs-source") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def target(start):
    with start("cfs-target") as cluster:
        yield cluster


@pytest.fixture
def mixed(start):
    """A source and a target for transactions too, whose regions would refuse the splits of the other tests."""
    with start("cfs-mixed-source") as source, start("cfs-mixed-target") as target:
        yield source, target


def fill(cluster, data, ttl=0):
    """Writes the pairs of each column family, and returns them."""
    for cf, pairs in data.items():
        for key, value in pairs.items():
            assert not ask(cluster, key, kv.RawPutRequest(key=key, value=value, cf=cf, ttl=ttl), plain=True).error
    return data


def stored(cluster, data):
    """Those of the keys in `data` that exist."""

    def pairs_of(cf):
        responses = {key: ask(cluster, key, kv.RawGetRequest(key=key, cf=cf), plain=True) for key in data[cf]}
        return {key: response.value for key, response in responses.items() if not response.not_found}

    return {cf: pairs_of(cf) for cf in data}


def in_each_cf(key, count):
    """The same keys, with other values in each column family."""
    return {cf: {key + b"%04d" % number: b"%s %d" % (cf.encode(), number) for number in range(count)} for cf in CFS}


def split(cluster, *keys):
    request = kv.SplitRegionRequest(split_keys=keys, is_raw_kv=True)
    cluster.wait_until_known(ask(cluster, keys[0], request, plain=True).regions)


def test_all_column_families_are_encrypted_verified_and_restored(source, target, key, tmp_path):
    split(source, key + b"0030")
    split(target, key + b"0010")
    data = fill(source, in_each_cf(key, 40))
    storage = ("--storage", tmp_path, "--encryption-key", "ab" * 32)
    backup = succeeds(source, "backup", *storage, *within(key))
    assert (backup["mode"], backup["keys"], backup["files"]) == ("raw", 120, 6)
    assert succeeds(None, "backup", "verify", *storage)["checksum"] == backup["checksum"]
    restore = succeeds(target, "restore", *storage)
    assert (restore["keys"], restore["ranges"], restore["verified_ranges"]) == (120, 6, 6)
    assert stored(target, data) == data

    damaged = next(tmp_path.glob("*_lock.pairs"))
    damaged.write_bytes(damaged.read_bytes()[:-1])
    assert f"{damaged.name} is truncated" in fails(None, "backup", "verify", *storage)


def test_only_column_families_with_keys_are_named(source, key, tmp_path):
    for cf in CFS:
        fill(source, {cf: {key: b"v"}})
        succeeds(source, "backup", "--storage", tmp_path / cf, *within(key))
        # The last field of each of `raw_ranges`. Release 0.4.0 refuses more than one.
        manifest = (tmp_path / cf / "backupmeta").read_bytes()
        named = tuple(name for name in CFS if b"\x1a%c%s" % (len(name), name.encode()) in manifest)
        assert named == CFS[: CFS.index(cf) + 1]
        assert len(list((tmp_path / cf).glob("*.pairs"))) == len(named) - 1


@pytest.mark.parametrize("cf", CFS[1:])
def test_keys_outside_the_default_column_family_count_as_raw_data(source, target, key, tmp_path, cf):
    # The second key has the form of a record's.
    data = fill(source, {cf: {key + b"a": b"", encoded(key + b"b") + (b"\xff" * 8 if cf == "write" else b""): b"?"}})
    assert "holds no transactional data" in fails(source, "backup", "--storage", tmp_path, "--mode=txn", *within(key))
    backup = succeeds(source, "backup", "--storage", tmp_path, *within(key))
    assert (backup["mode"], backup["keys"]) == ("raw", 2)
    succeeds(target, "restore", "--storage", tmp_path)
    assert stored(target, data) == data
    assert "is not empty" in fails(target, "restore", "--storage", tmp_path)


def test_a_part_is_merged(source, target, key, tmp_path):
    data = fill(source, in_each_cf(key, 4))
    succeeds(source, "backup", "--storage", tmp_path, *within(key))
    expected = fill(target, {cf: dict.fromkeys(pairs, b"other") for cf, pairs in data.items()})
    part = ("--start", (key + b"0001").decode(), "--end", (key + b"0003").decode())
    succeeds(target, "restore", "--storage", tmp_path, "--allow-non-empty", *part)
    for cf in CFS:
        expected[cf] |= {name: data[cf][name] for name in (key + b"0001", key + b"0002")}
    assert stored(target, data) == expected


def test_each_kind_is_backed_up_without_the_other(mixed, key, tmp_path):
    source, target = mixed
    pairs = {key + b"long": b"v" * 20_000, key + b"short": b"v"}
    write(source, pairs)
    fill(source, {"write": {key + b"0000": b"v"}})
    assert "holds both" in fails(source, "backup", "--storage", tmp_path / "raw", *within(key))
    data = fill(source, in_each_cf(key, 2))
    assert succeeds(source, "backup", "--storage", tmp_path / "txn", "--mode", "txn", *within(key))["keys"] == 2
    locking = prewrite(source.timestamps(1), put(key + b"locked", b"v" * 20_000), lock_ttl=600_000)
    assert not ask(source, key, locking).errors
    assert succeeds(source, "backup", "--storage", tmp_path / "raw", "--mode", "raw", *within(key))["keys"] == 6

    restore = succeeds(target, "restore", "--storage", tmp_path / "raw")
    assert restore["verified_ranges"] == restore["ranges"]
    assert read(target, key) == {}
    assert not ask(target, key, scan_lock(MAX, key, key + b"~")).locks
    succeeds(target, "restore", "--storage", tmp_path / "txn")
    assert (read(target, key), stored(target, data)) == (pairs, data)


def test_interrupted_commands_continue(source, target, key, tmp_path):
    # At the rate limit, the second file of `write` takes minutes.
    split(source, key + b"b")
    data = fill(source, {"lock": {key: b"v"}, "write": {key + b"a": b"v", **random_pairs(key + b"b", 40, 50_000)}})
    backup, slowly = ("backup", "--storage", tmp_path, *within(key)), ("--rate-limit", "8KiB")
    with running(source, *backup, *slowly) as first:
        checkpoint = tmp_path / "backup.checkpoint"
        wait_for("a recorded file", lambda: checkpoint.exists() and b"_lock.pairs" in checkpoint.read_bytes())
        first.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(first)
    (kept,) = tmp_path.glob("*_lock.pairs")
    assert succeeds(source, *backup)["keys"] == 42
    assert kept.exists() and len(list(tmp_path.glob("*.pairs"))) == 3

    with running(target, "restore", "--storage", tmp_path, "--concurrency", 1, *slowly) as first:
        wait_for("the second file", lambda: stored(target, {"write": [key + b"a"]})["write"])
        first.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(first)
    assert not ask(target, key, kv.RawDeleteRequest(key=key, cf="lock"), plain=True).error
    assert "resuming" in succeeds(target, "restore", "--storage", tmp_path)["messages"]
    assert stored(target, data) == data


def test_keys_keep_their_expiry_times(start, tmp_path):
    with start("cfs-ttl", config=TTL) as cluster:
        lasting, expiring = fill(cluster, in_each_cf(b"lasting", 1)), fill(cluster, in_each_cf(b"slow", 1), ttl=1000)
        brief = fill(cluster, in_each_cf(b"brief", 1), ttl=3)
        succeeds(cluster, "backup", "--storage", tmp_path)
        fill(cluster, {"default": {b"clock": b"v"}}, ttl=6)
        wait_for("the keys to expire", lambda: not stored(cluster, {"default": [b"clock"]})["default"])
        for cf in CFS:
            assert not ask(cluster, b"a", kv.RawDeleteRangeRequest(start_key=b"a", end_key=b"z", cf=cf), True).error
        assert succeeds(cluster, "restore", "--storage", tmp_path)["verified_ranges"] == 3
        assert (stored(cluster, lasting), stored(cluster, expiring)) == (lasting, expiring)
        assert not any(stored(cluster, brief).values())
        for cf in CFS:
            requests = (kv.RawGetKeyTTLRequest(key=key, cf=cf) for key in (b"lasting0000", b"slow0000"))
            none, left = (ask(cluster, b"a", request, plain=True).ttl for request in requests)
            assert none == 0 and 800 < left < 1000

"""`basalt ctl mvcc`, `locks` and `compact`."""

import os

import pytest
from client.backups import ask, raw_write, write
from client.calls import batch_rollback, pessimistic_lock, prewrite, put
from client.ctl import Ctl
from client.protos import kv
from client.replicas import settle

MIB = 1 << 20
# The node's own compactions would return the space first.
NO_RECLAIM = 'raftstore.region-compact-check-interval = "0s"'


@pytest.fixture
def ctl(cluster):
    return Ctl(cluster.pd_address)


def test_mvcc_shows_every_record_of_a_key_and_leaves_its_lock(cluster, ctl, key):
    name, long = key.decode() + "\\x00", b"x" * 1000
    key += b"\0"
    assert "not found" in ctl.error("mvcc", name)
    for value in b"\xff", long, None:
        write(cluster, {key: value})
    ts = cluster.timestamps(2)
    assert not ask(cluster, key, batch_rollback(ts, key)).HasField("error")
    assert not ask(cluster, key, prewrite(ts + 1, put(key, long + b"y"), lock_ttl=1)).errors

    shown = ctl.json("mvcc", name)
    assert [record["type"] for record in shown["writes"]] == ["rollback", "delete", "put", "put"]
    assert (shown["writes"][2]["value"], shown["writes"][3]["value_hex"]) == (long.decode(), "ff")
    lock = shown["lock"]
    assert (lock["start_ts"], lock["primary"], lock["value"]) == (ts + 1, name, long.decode() + "y")
    assert shown["orphan_values"] == []
    lines = ctl("--hex", "mvcc", key.hex()).splitlines()
    assert [line.split()[0] for line in lines[1:6]] == ["lock"] + ["write"] * 4 and lines[5].endswith(" ff")
    assert not ask(cluster, key, batch_rollback(ts + 1, key)).HasField("error")


def test_locks_are_listed_across_regions_and_pages(cluster, ctl, key):
    keys = [key + b"a%03d" % number for number in range(300)]
    cluster.split(key, key + b"b")
    ts, bounds = cluster.timestamps(2), (key.decode(), key.decode() + "z")
    assert not ask(cluster, key, prewrite(ts, *map(put, keys), lock_ttl=1)).errors
    assert not ask(cluster, key + b"c", pessimistic_lock(ts + 1, ts + 1, key + b"c", lock_ttl=600_000)).errors

    locks = ctl.json("locks", *bounds, "--limit", "1000")
    assert [lock["key"].encode() for lock in locks] == [*keys, key + b"c"]
    assert (locks[7]["type"], locks[7]["start_ts"], locks[7]["primary"]) == ("put", ts, keys[0].decode())
    assert (locks[-1]["type"], locks[-1]["ttl_ms"]) == ("pessimistic", 600_000) and locks[-1]["age_ms"] >= 0
    cut = ctl.run("locks", *bounds, "--limit", "300")
    assert len(cut.stdout.splitlines()) == 301 and "more locks" in cut.stderr
    assert not ctl.run("locks", *bounds, "--limit", "301").stderr
    assert ctl.json("locks", key.decode() + "b", key.decode() + "c") == []
    assert "below the end key" in ctl.error("locks", "b", "a")
    assert not ask(cluster, key, batch_rollback(ts, *keys)).HasField("error")
    assert not ask(cluster, key + b"c", batch_rollback(ts + 1, key + b"c")).HasField("error")


def test_the_commands_stay_within_a_keyspace(start):
    with start("inspect-v2", api_version=kv.V2, config="storage.api-version = 2\nstorage.enable-ttl = true") as cluster:
        ctl = Ctl(cluster.pd_address)
        ctl("keyspace", "create", "shop")
        ctl("--txn", "--keyspace", "shop", "put", "k", "paid")
        ctl("put", "k", "raw")
        assert ctl.json("--keyspace", "shop", "mvcc", "k")["writes"][0]["value"] == "paid"
        assert "raw key" in ctl.error("mvcc", "k")
        locked = b"x\0\0\0held"
        assert not ask(cluster, locked, prewrite(cluster.timestamps(1), put(locked))).errors
        assert [lock["key"] for lock in ctl.json("locks")] == ["held"]
        assert ctl.json("--keyspace", "shop", "locks") == []
        assert ctl.json("--txn", "--keyspace", "shop", "compact", "--cf", "write")["bytes_after"] > 0


def test_compact_returns_the_space_of_the_selected_data(start, folder):
    def on_disk():
        return sum(path.stat().st_size for path in (folder / "compact" / "data").rglob("*.sst"))

    with start("compact", nodes=3, config=NO_RECLAIM) as cluster:
        settle(cluster)
        ctl, first = Ctl(cluster.pd_address), str(cluster.stores[0].id)
        pairs = {b"k%02d" % number: os.urandom(MIB // 8) for number in range(16)}
        raw_write(cluster, {**pairs, b"kept": b"v"})
        assert ctl("compact").count("default: ") == 3
        assert on_disk() > 5 * MIB
        for key in pairs:
            assert not ask(cluster, key, kv.RawDeleteRequest(key=key), plain=True).error
        cluster_wide = on_disk()
        ctl("compact", "--cf", "write,lock")
        assert ctl.json("compact", "x", "y")["bytes_before"] < MIB
        assert on_disk() >= cluster_wide

        one = ctl.json("compact", "k", "l", "--store", first, "--cf", "default")
        assert [store["id"] for store in one["stores"]] == [int(first)]
        assert one["bytes_before"] > MIB > 10 * one["bytes_after"] and on_disk() > 3 * MIB
        ctl("compact", "--region", str(cluster.place(b"k").region.id))
        assert on_disk() < MIB and ctl("get", "kept") == "v\n"

        assert "there is no store 999" in ctl.error("compact", "--store", "999")
        assert "region not found" in ctl.error("compact", "--region", "999")
        assert "below the end key" in ctl.error("compact", "b", "a")


def test_a_compaction_that_meets_a_corrupt_block_fails(start, folder):
    with start("compact-corrupt", config=NO_RECLAIM) as cluster:
        ctl, value = Ctl(cluster.pd_address), os.urandom(4096)
        raw_write(cluster, {b"a": os.urandom(MIB // 8), b"m": value, b"z": b"old"})
        ctl("compact")
        [path] = [path for path in (folder / "compact-corrupt").rglob("*.sst") if value[99:131] in path.read_bytes()]
        with path.open("r+b") as file:
            file.seek(path.read_bytes().find(value[99:131]))
            file.write(bytes(32))
            file.flush()
            os.fsync(file.fileno())
        raw_write(cluster, {b"a": b"new", b"z": b"new"})
        assert "corrupt SST" in ctl.error("compact")

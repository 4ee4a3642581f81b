"""`basalt backup`, `basalt backup verify` and `basalt restore` with a local directory."""

import signal
import time
import urllib.request

import pytest
from client.backups import (
    ask,
    fails,
    failure_of,
    random_pairs,
    raw_read,
    raw_write,
    read,
    running,
    succeeds,
    summary_of,
    within,
    write,
)
from client.calls import commit, prewrite, put
from client.patience import wait_for
from client.process import stopped
from client.protos import kv, pdpb

FAST_HEARTBEATS = '[raftstore]\npd-heartbeat-tick-interval = "200ms"\npd-store-heartbeat-tick-interval = "1s"\n'
V2 = "[storage]\napi-version = 2\n"
TTL = "[storage]\nenable-ttl = true\n"
SLOWLY = ("--rate-limit", "100KiB")
"""Makes the keys of `bulky` take several seconds."""


@pytest.fixture(scope="module")
def source(start):
    with start("backup-source", cores=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def target(start):
    with start("backup-target", nodes=3, config=FAST_HEARTBEATS) as cluster:
        wait_for_replicas(cluster)
        yield cluster


@pytest.fixture
def place(tmp_path):
    return tmp_path / "backup"


def wait_for_replicas(cluster):
    def is_replicated(region):
        return [peer["role_name"] for peer in region["peers"]] == ["Voter"] * 3 and not region.get("pending_peers")

    wait_for("three replicas", lambda: all(map(is_replicated, cluster.http("regions")["regions"])))


def in_regions(cluster, key, pairs, regions):
    """Writes the pairs, in as many regions."""
    cluster.split(key, *list(pairs)[:: len(pairs) // regions][1:])
    write(cluster, pairs)
    return pairs


def bulky(cluster, key):
    return in_regions(cluster, key, random_pairs(key, 48, longest=24_000), regions=12)


def data_files(place):
    return sorted(place.glob("*/*.sst"))


def test_an_encrypted_backup_is_restored_into_another_shape_of_cluster(source, target, key, place, tmp_path):
    pairs = in_regions(source, key, random_pairs(key, 60), regions=3)
    (tmp_path / "key").write_text("ab" * 32 + "\n")
    storage = ("--storage", place, "--encryption-key-file", tmp_path / "key")
    backup = succeeds(source, "backup", *storage, *within(key))
    assert (backup["mode"], backup["keys"]) == ("txn", 60)
    assert {path.name for path in place.iterdir() if path.is_file()} == {"backup.lock", "backupmeta"}
    assert succeeds(None, "backup", "verify", *storage)["checksum"] == backup["checksum"]
    assert "already holds a finished backup" in fails(source, "backup", *storage, *within(key))
    assert "--encryption-key-file" in fails(target, "restore", "--storage", place)
    assert "the key is wrong" in fails(target, "restore", "--storage", place, "--encryption-key", "cd" * 32)

    restore = succeeds(target, "restore", *storage)
    assert (restore["ranges"], restore["verified_ranges"]) == (3, 3)
    assert read(target, key) == pairs
    assert len({target.place(stored).region.id for stored in pairs}) == 3
    assert target.http("config/region-label/rules") == []


def test_a_restore_needs_an_empty_range_and_is_not_hidden_by_later_writes(source, key, place):
    pairs, extra = random_pairs(key, 6), {key + b"extra": b"stays"}
    write(source, pairs)
    succeeds(source, "backup", "--storage", place, *within(key))
    write(source, dict.fromkeys(pairs))
    assert succeeds(source, "restore", "--storage", place)["verified_ranges"] == 1
    assert read(source, key) == pairs

    write(source, {**dict.fromkeys(pairs, b"changed"), **extra})
    assert "is not empty" in fails(source, "restore", "--storage", place)
    part = ("--start", (key + b"0002").decode(), "--end", (key + b"0004").decode())
    assert succeeds(source, "restore", "--storage", place, "--allow-non-empty", *part)["verified_ranges"] == 0
    restored = {stored: pairs[stored] for stored in (key + b"0002", key + b"0003")}
    assert read(source, key) == {**dict.fromkeys(pairs, b"changed"), **extra, **restored}


def test_damaged_files_are_named_before_anything_is_ingested(source, target, key, place):
    in_regions(source, key, random_pairs(key, 40), regions=4)
    succeeds(source, "backup", "--storage", place, *within(key))
    missing, truncated, altered, *_ = data_files(place)
    missing.unlink()
    truncated.write_bytes(truncated.read_bytes()[:-1])
    altered.write_bytes(b"?" + altered.read_bytes()[1:])
    for message in fails(None, "backup", "verify", "--storage", place), fails(target, "restore", "--storage", place):
        for path, damage in (missing, "missing"), (truncated, "truncated"), (altered, "altered"):
            assert f"{path.name} is {damage}" in message
    assert read(target, key) == {}


def test_incremental_backups_are_restored_in_order(source, target, key, tmp_path):
    changes = [random_pairs(key, 9), {key + b"0001": None, key + b"new": b"1"}, {key + b"0002": b"2" * 300}]
    since = ()
    for number, change in enumerate(changes):
        write(source, change)
        backup = succeeds(source, "backup", "--storage", tmp_path / str(number), *within(key), *since)
        assert backup["keys"] == len(change)
        since = ("--since-ts", backup["backup_ts"])
    succeeds(target, "restore", "--storage", tmp_path / "0")
    assert "restore the earlier backups first" in fails(target, "restore", "--storage", tmp_path / "2")
    for number in 1, 2:
        succeeds(target, "restore", "--storage", tmp_path / str(number))
    assert read(target, key) == read(source, key)


def test_the_mode_must_match_the_data(source, key, place, tmp_path):
    backup = ("backup", "--storage", place, *within(key))
    assert "holds no data" in fails(source, *backup)
    empty = succeeds(source, "backup", "--storage", tmp_path / "empty", "--mode", "txn", *within(key))
    assert "the backup is empty" in empty["messages"]
    raw_write(source, {key + b"raw": b"v"})
    assert "holds no transactional data" in fails(source, *backup, "--mode", "txn")
    write(source, {key + b"long": b"v" * 300})
    assert "holds both" in fails(source, *backup)
    assert "holds no raw data" in fails(source, "backup", "--storage", place, "--mode", "raw", *within(key + b"l"))
    assert not place.exists()
    assert "also holds raw data" in succeeds(source, *backup, "--mode", "txn")["messages"]


def test_locks_are_resolved_at_the_timestamp_of_the_backup(source, target, key, place):
    def prewrite_two(name, **fields):
        start, keys = source.timestamps(2), (key + name + b"1", key + name + b"2")
        assert not ask(source, key, prewrite(start, *map(put, keys), **fields)).errors
        return start, keys

    start, half_committed = prewrite_two(b"half", lock_ttl=600_000)
    ask(source, key, commit(start, start + 1, half_committed[0]))
    prewrite_two(b"abandoned", lock_ttl=1)
    _, asynchronous = prewrite_two(b"async", lock_ttl=1, use_async_commit=True, secondaries=[key + b"async2"])
    start, alive = prewrite_two(b"alive", lock_ttl=600_000, min_commit_ts=source.timestamps(1) + 3)
    backup = succeeds(source, "backup", "--storage", place, *within(key))
    assert ask(source, key, commit(start, backup["backup_ts"], *alive)).error.HasField("commit_ts_expired")
    assert not ask(source, key, commit(start, source.timestamps(1), *alive)).HasField("error")
    succeeds(target, "restore", "--storage", place)
    assert read(target, key) == dict.fromkeys(half_committed + asynchronous, b"v")


def test_interrupted_commands_continue_and_exclude_others(source, target, key, place):
    pairs = bulky(source, key)
    backup = ("backup", "--storage", place, *within(key))
    with running(source, *backup, *SLOWLY) as first:
        wait_for("some files", lambda: len(data_files(place)) > 3)
        assert "another backup is running" in fails(source, *backup)
        first.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(first)
    kept = data_files(place)
    assert "has no backupmeta" in fails(None, "backup", "verify", "--storage", place)
    assert "of another cluster" in fails(target, *backup)
    assert "with other options" in fails(source, "backup", "--storage", place, *within(key + b"0"))
    write(source, {key + b"later": b"is not in the snapshot"})
    finished = succeeds(source, *backup)
    assert len(data_files(place)) == finished["files"] and set(kept) & set(data_files(place))

    with running(target, "restore", "--storage", place, "--concurrency", 1, *SLOWLY) as first:
        wait_for("some keys", lambda: read(target, key))
        first.send_signal(signal.SIGTERM)
        assert "interrupted" in failure_of(first)
    assert succeeds(target, "restore", "--storage", place)["verified_ranges"] == finished["files"] // 2
    assert read(target, key) == pairs


def test_a_backup_names_a_range_that_was_deleted_while_it_ran(target, key, place):
    last = max(bulky(target, key))
    backup = "backup", "--storage", place, *within(key)
    with running(target, *backup, *SLOWLY) as first:
        wait_for("some files", lambda: data_files(place))
        first.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(first)
    assert not ask(target, last, kv.DeleteRangeRequest(start_key=last, end_key=last + b"0")).error
    assert "lacks keys of the ranges that are deleted while it runs" in succeeds(target, *backup)["messages"]
    assert succeeds(None, "backup", "verify", "--storage", place)["lacks_deleted_ranges"]


def test_a_backup_outlives_a_split_and_a_hung_store(source, target, key, place):
    pairs = bulky(target, key)
    with running(target, "backup", "--storage", place, *within(key), *SLOWLY) as backup:
        wait_for("some files", lambda: data_files(place))
        last = list(pairs)[-1]
        target.split(last, last)
        with stopped(target.client(last).store.pid):
            assert summary_of(backup)["keys"] == len(pairs)
    succeeds(source, "restore", "--storage", place)
    assert read(source, key) == pairs


def test_gc_is_held_back_and_its_passing_is_an_error(start, key, place, tmp_path):
    with start("backup-gc") as cluster:
        bulky(cluster, key)

        def advance_safe_point():
            request = pdpb.UpdateServiceGCSafePointRequest(
                header=cluster.header, service_id=b"gc_worker", TTL=2**63 - 1, safe_point=cluster.timestamps(1)
            )
            return cluster.pd.UpdateServiceGCSafePoint(request).min_safe_point

        ts = cluster.timestamps(1)
        with running(cluster, "backup", "--storage", place, "--backup-ts", ts, "--gc-ttl", "2s", *SLOWLY) as backup:
            wait_for("some files", lambda: data_files(place))
            assert advance_safe_point() == ts
            with stopped(backup.pid):
                wait_for("the safe point to expire", lambda: advance_safe_point() > ts)
            assert "GC has passed" in failure_of(backup)
        assert not (place / "backupmeta").exists()
        assert "GC has passed" in fails(cluster, "backup", "--storage", tmp_path / "other", "--since-ts", ts)


def test_a_restore_advances_the_timestamps(start, target, key, place):
    with start("backup-future") as cluster:
        cluster.http("admin/reset-ts", {"tso": str(int(time.time() + 3600) * 1000 << 18)})
        write(cluster, {key: b"v"})
        backup = succeeds(cluster, "backup", "--storage", place, *within(key))
    succeeds(target, "restore", "--storage", place)
    assert target.timestamps(1) > backup["backup_ts"]
    assert read(target, key) == {key: b"v"}


def test_raw_keys_keep_their_ttl_and_need_their_api_version(start, target, key, place):
    lasting, expiring = random_pairs(key, 10), {key + b"ttl": b"v"}
    with start("backup-ttl-source", config=TTL) as cluster:
        raw_write(cluster, lasting)
        raw_write(cluster, expiring, ttl=1000)
        assert succeeds(cluster, "backup", "--storage", place, "--compression", "lz4")["mode"] == "raw"
    assert "the backup has API V1TTL" in fails(target, "restore", "--storage", place)
    with start("backup-ttl-target", config=TTL) as cluster:
        assert succeeds(cluster, "restore", "--storage", place)["verified_ranges"] == 1
        assert raw_read(cluster, {**lasting, **expiring}) == {**lasting, **expiring}
        assert 0 < ask(cluster, key, kv.RawGetKeyTTLRequest(key=key + b"ttl"), plain=True).ttl <= 1000


def test_a_keyspace_is_backed_up_alone(start, tmp_path):
    with start("backup-v2", api_version=kv.V2, config=V2) as cluster:
        create = urllib.request.Request(f"http://{cluster.pd_address}/pd/api/v2/keyspaces", b'{"name": "shop"}')
        urllib.request.urlopen(create).close()
        pairs, raw_pairs = random_pairs(b"x\0\0\1", 10), random_pairs(b"r\0\0\1", 10)
        write(cluster, {**pairs, b"x\0\0\0other": b"v"})
        raw_write(cluster, {**raw_pairs, b"r\0\0\0other": b"v"})
        for mode in "txn", "raw":
            backup = ("backup", "--mode", mode, "--storage")
            assert succeeds(cluster, *backup, tmp_path / mode, "--keyspace", "shop")["keys"] == 10
            assert succeeds(cluster, *backup, tmp_path / f"all-{mode}")["keys"] == 11
        write(cluster, dict.fromkeys(pairs))
        for stored in raw_pairs:
            ask(cluster, stored, kv.RawDeleteRequest(key=stored))
        for restore in (tmp_path / "txn",), (tmp_path / "all-raw", "--keyspace", "shop"):
            assert succeeds(cluster, "restore", "--storage", *restore)["verified_ranges"] == 1
        assert (read(cluster, b"x\0\0\1"), raw_read(cluster, raw_pairs)) == (pairs, raw_pairs)

        rewritten = dict.fromkeys(raw_pairs, b"a later write is not hidden by the restored version")
        raw_write(cluster, rewritten)
        assert raw_read(cluster, raw_pairs) == rewritten

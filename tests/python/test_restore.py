"""A restore that succeeds has every key of the backup, in the keyspace of the same name."""

import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from client.backups import ask, fails, failure_of, random_pairs, raw_read, raw_write, read, running, succeeds, write
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv

V2 = "[storage]\napi-version = 2\n"
TTL = "[storage]\nenable-ttl = true\n"
NAMES = ("DEFAULT", "shop", "payroll")


@contextmanager
def with_keyspaces(start, label, *names):
    with start(label, api_version=kv.V2, config=V2) as cluster:
        create(cluster, *names)
        yield cluster


def create(cluster, *names):
    for name in names:
        Ctl(cluster.pd_address)("keyspace", "create", name)


def prefix(mode, number):
    return (b"r" if mode == "raw" else b"x") + number.to_bytes(3, "big")


def pairs_of(mode, number, name):
    """The data of the keyspace `name` under the id `number`."""
    return {prefix(mode, number) + b"long": name.encode() * 100, prefix(mode, number) + b"short": name.encode()}


def fill(cluster, names):
    for number, name in enumerate(names):
        write(cluster, pairs_of("txn", number, name))
        raw_write(cluster, pairs_of("raw", number, name))


def stored(cluster, mode, number):
    return raw_read(cluster, pairs_of(mode, number, "")) if mode == "raw" else read(cluster, prefix(mode, number))


def assert_holds(cluster, mode, *names):
    for number, name in enumerate(names):
        assert stored(cluster, mode, number) == (pairs_of(mode, number, name) if name else {})


@pytest.fixture(scope="module")
def backups(start, tmp_path_factory):
    """Backups of three keyspaces with data, and of one without."""
    backups = tmp_path_factory.mktemp("backups")
    with with_keyspaces(start, "keyspaces-source", *NAMES[1:], "unused") as cluster:
        fill(cluster, NAMES)
        for mode in "txn", "raw":
            succeeds(cluster, "backup", "--mode", mode, "--storage", backups / mode)
            succeeds(cluster, "backup", "--mode", mode, "--storage", backups / f"shop-{mode}", "--keyspace", "shop")
    return backups


@pytest.mark.parametrize("mode", ["txn", "raw"])
def test_keyspaces_are_matched_by_name(start, backups, mode):
    with with_keyspaces(start, f"keyspaces-all-{mode}", "payroll", "other") as cluster:
        restore = ("restore", "--storage", backups / mode)
        assert 'the cluster has no keyspace "shop"' in fails(cluster, *restore)
        assert 'the backup has no keyspace "other"' in fails(cluster, *restore, "--keyspace", "other")
        assert_holds(cluster, mode, None, None, None)
        create(cluster, "shop", "newer")
        summary = succeeds(cluster, *restore)
        assert summary["verified_ranges"] == summary["ranges"]
        assert_holds(cluster, mode, "DEFAULT", "payroll", None, "shop", None)


@pytest.mark.parametrize("mode", ["txn", "raw"])
def test_one_keyspace_is_restored_beside_others(start, backups, mode):
    with with_keyspaces(start, f"keyspaces-one-{mode}", "payroll", "shop", "copy") as cluster:
        restore = ("restore", "--storage", backups / mode, "--keyspace")
        succeeds(cluster, *restore, "payroll")
        succeeds(cluster, "restore", "--storage", backups / f"shop-{mode}")
        assert_holds(cluster, mode, None, "payroll", "shop", None)
        assert "is not empty" in fails(cluster, *restore, "shop")
        succeeds(cluster, *restore, "copy", "--source-keyspace-id", 1, "--start", "m", "--end", "t")
        assert stored(cluster, mode, 3) == {prefix(mode, 3) + b"short": b"shop"}


def test_keys_of_unnamed_ids_join_no_keyspace_unless_told_to(start, tmp_path):
    with with_keyspaces(start, "keyspaces-unnamed") as cluster:
        # PD splits no region at an id that it has not allocated, so these keys share their files.
        fill(cluster, ["DEFAULT", "one", "two", "three"])
        for mode in "txn", "raw":
            succeeds(cluster, "backup", "--mode", mode, "--storage", tmp_path / mode)
    with with_keyspaces(start, "keyspaces-named", "shop") as cluster:
        for mode in "txn", "raw":
            restore = ("restore", "--storage", tmp_path / mode)
            assert "had no name in the source" in fails(cluster, *restore)
            succeeds(cluster, *restore, "--keyspace", "shop", "--source-keyspace-id", 2)
            assert_holds(cluster, mode, None, "two", None, None)


def test_backups_of_release_0_2_0_need_explicit_ids(start, tmp_path):
    archive = Path(__file__).parent / "released" / "backups" / "0f390f46.tar.xz"
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    with with_keyspaces(start, "keyspaces-released", "payroll") as cluster:
        for mode in "txn", "raw":
            restore = ("restore", "--storage", tmp_path / mode)
            for selection in (), ("--keyspace", "payroll"):
                assert "--source-keyspace-id" in fails(cluster, *restore, *selection)
            succeeds(cluster, *restore, "--keyspace", "DEFAULT")
            succeeds(cluster, *restore, "--keyspace", "payroll", "--source-keyspace-id", 2)
            assert_holds(cluster, mode, "DEFAULT", "payroll", None)
            succeeds(cluster, *restore, "--keep-keyspace-ids", "--allow-non-empty")
            assert_holds(cluster, mode, *NAMES)


def test_the_first_format_with_keyspace_names_is_restored(start, tmp_path):
    archive = Path(__file__).parent / "released" / "backups" / "keyspaces-1.tar.xz"
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    with with_keyspaces(start, "keyspaces-format", "payroll", "shop") as cluster:
        for mode in "txn", "raw":
            succeeds(cluster, "restore", "--storage", tmp_path / mode)
            assert_holds(cluster, mode, "DEFAULT", "payroll", "shop")


def raw_delete(cluster, keys):
    for key in keys:
        assert not ask(cluster, key, kv.RawDeleteRequest(key=key), plain=True).error


@pytest.mark.parametrize("flags", [(), ("--allow-non-empty",)])
def test_a_resumed_restore_brings_back_keys_that_were_deleted_meanwhile(start, tmp_path, flags):
    with start(f"resumed-{len(flags)}", config=TTL) as cluster:
        # At the rate limit, the last of the three pieces takes minutes.
        pairs = {b"a1": b"", b"a2": b"v", b"b1": b"v", **random_pairs(b"c", 40, longest=50_000)}
        raw_write(cluster, pairs)
        split = kv.SplitRegionRequest(split_keys=[b"b", b"c"], is_raw_kv=True)
        cluster.wait_until_known(ask(cluster, b"a", split, plain=True).regions)
        succeeds(cluster, "backup", "--storage", tmp_path)
        raw_delete(cluster, pairs)
        restore = ("restore", "--storage", tmp_path, *flags)
        with running(cluster, *restore, "--concurrency", 1, "--rate-limit", "8KiB") as first:
            wait_for("the second piece", lambda: raw_read(cluster, [b"b1"]))
            first.send_signal(signal.SIGINT)
            assert "interrupted" in failure_of(first)
        raw_delete(cluster, [b"a1"])
        assert "resuming" in succeeds(cluster, *restore)["messages"]
        assert raw_read(cluster, pairs) == pairs


def test_a_range_with_expired_keys_is_still_compared(start, tmp_path):
    with start("expired", config=TTL) as cluster:
        lasting = {b"empty": b"", **random_pairs(b"k", 150, longest=5000)}
        raw_write(cluster, lasting)
        raw_write(cluster, {b"k0100-brief": b"v"}, ttl=3)
        succeeds(cluster, "backup", "--storage", tmp_path)
        raw_delete(cluster, lasting)
        wait_for("the key to expire", lambda: not raw_read(cluster, [b"k0100-brief"]))
        assert succeeds(cluster, "restore", "--storage", tmp_path)["verified_ranges"] == 1
        assert raw_read(cluster, [*lasting, b"k0100-brief"]) == lasting


def test_keys_of_api_v1_are_refused_before_any_is_restored(start, tmp_path):
    with start("other-api-source") as cluster:
        write(cluster, {b"m1": b"fits", b"rose": b"looks raw", b"user": b"has no mode"})
        succeeds(cluster, "backup", "--storage", tmp_path)
    with with_keyspaces(start, "other-api-target") as cluster:
        restore = ("restore", "--storage", tmp_path)
        for selection in (), ("--end", "s"), ("--start", "s"):
            assert "the backup has API V1, but the cluster has V2" in fails(cluster, *restore, *selection)
        # TiDB's keys are the same in both versions. The restore also shows that their range is still empty.
        assert succeeds(cluster, *restore, "--end", "p")["ranges"] == 1
        assert Ctl(cluster.pd_address, "--txn", "--api-version=1")("get", "m1") == "fits\n"

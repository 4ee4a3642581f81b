"""`basalt backup log`, and restores to a moment."""

import json
import shutil
import signal
import subprocess
import urllib.request
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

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
    within,
    write,
)
from client.calls import mvcc, prewrite, put
from client.cluster import Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv, logbackup
from client.servers import start_node, start_pd

V2 = "[storage]\napi-version = 2\n"
KEY = ("--encryption-key", "ab" * 16)
BEFORE = {b"changed": b"old", b"deleted": b"old", b"kept": b"old" * 100}
CHANGES = {b"added": b"long" * 100, b"changed": b"new", b"deleted": None}
AT_MOMENT = {name: value for name, value in {**BEFORE, **CHANGES}.items() if value}


def in_keyspace(mode, number, pairs):
    return {(b"r" if mode == "raw" else b"x") + number.to_bytes(3, "big") + name: pairs[name] for name in pairs}


def change(cluster, number, pairs):
    write(cluster, in_keyspace("txn", number, pairs))
    for key, value in in_keyspace("raw", number, pairs).items():
        if value:
            raw_write(cluster, {key: value}, ttl=10**9)
        else:
            ask(cluster, key, kv.RawDeleteRequest(key=key))


def status(cluster):
    return succeeds(cluster, "backup", "log", "status")


def logged_moment(cluster):
    """Returns the present, once the log can restore it."""
    now = cluster.timestamps(1)
    wait_for("a checkpoint", lambda: status(cluster)["checkpoint_ts"] >= now)
    return now


def start_log(cluster, place, *flags):
    return succeeds(cluster, "backup", "log", "start", "-s", place / "log", "--flush-interval", "1s", *flags)


@contextmanager
def logging(cluster, place, *flags):
    start_log(cluster, place, *flags)
    try:
        yield
    finally:
        succeeds(cluster, "backup", "log", "stop")


def back_up(cluster, place, key, name="txn"):
    return succeeds(cluster, "backup", "--mode", "txn", "-s", place / name, *within(key))["backup_ts"]


def restore(place, to, backup="txn"):
    return "restore", "-s", place / backup, "--log", place / "log", "--to", to


def findings(cluster):
    report = json.loads(Ctl(cluster.pd_address).run("--json", "health").stdout)
    return [finding["kind"] for finding in report["problems"]]


@pytest.fixture(scope="module")
def cluster(start):
    """The target of restores. A split during a read of its large values would hide keys."""
    with start("log-target", config='split.byte-threshold = "1TiB"') as cluster:
        yield cluster


@pytest.fixture(scope="module")
def source(start):
    with start("log-source", cores=2, config='basalt.log-backup-memory = "16MiB"') as cluster:
        yield cluster


@pytest.fixture(scope="module")
def history(start, tmp_path_factory):
    """An encrypted log, backups of both kinds, and a moment. The keyspace `late` is newer than the backups."""
    place = tmp_path_factory.mktemp("history")
    with start("log-history", api_version=kv.V2, config=V2) as cluster, logging(cluster, place, *KEY):
        Ctl(cluster.pd_address)("keyspace", "create", "shop")
        change(cluster, 1, BEFORE)
        for mode in "txn", "raw":
            succeeds(cluster, "backup", "--mode", mode, "-s", place / mode, *KEY)
        Ctl(cluster.pd_address)("keyspace", "create", "late")
        change(cluster, 1, CHANGES)
        change(cluster, 2, BEFORE)
        (place / "moment").write_text(str(logged_moment(cluster)))
        change(cluster, 1, {b"added": None, b"kept": b"accident"})
    return place


@pytest.mark.parametrize("archive", [None, "log-1.tar.xz"])
def test_a_moment_is_restored_into_the_keyspaces_of_the_same_names(start, history, tmp_path, archive):
    place = tmp_path if archive else history
    if archive:
        subprocess.run(["tar", "-xf", Path(__file__).parent / "released/backups" / archive, "-C", place], check=True)
    moment = int((place / "moment").read_text())
    with start(f"log-target-{archive}", api_version=kv.V2, config=V2) as cluster:
        for name in "other", "shop":
            Ctl(cluster.pd_address)("keyspace", "create", name)
        assert 'no keyspace "late"' in fails(cluster, *restore(place, moment), *KEY)
        Ctl(cluster.pd_address)("keyspace", "create", "late")
        for mode in "txn", "raw":
            summary = succeeds(cluster, *restore(place, moment, mode), *KEY)
            assert (summary["restored_ts"], summary["replayed_keys"]) == (moment, 6)
        for number, pairs in (1, {}), (2, AT_MOMENT), (3, BEFORE):
            assert read(cluster, b"x\0\0%c" % number) == in_keyspace("txn", number, pairs)
            assert raw_read(cluster, in_keyspace("raw", number, BEFORE | CHANGES)) == in_keyspace("raw", number, pairs)
        key = b"r\0\0\2added"
        assert 0 < ask(cluster, key, kv.RawGetKeyTTLRequest(key=key)).ttl <= 10**9
        raw_write(cluster, {key: b"later"})
        assert raw_read(cluster, [key]) == {key: b"later"}


def test_a_wrong_time_or_a_damaged_file_is_refused_before_any_write(source, cluster, key, tmp_path):
    write(source, {key: b"0"})
    back_up(source, tmp_path, key, "early")
    with logging(source, tmp_path):
        backup_ts = back_up(source, tmp_path, key)
        for value in b"1", b"2":
            write(source, {key: value})
            logged_moment(source)
        assert "can have only one" in fails(source, "backup", "log", "start", "-s", tmp_path / "second")
        assert "--allow-unlogged" in fails(source, *restore(tmp_path, "latest"), "--allow-non-empty")
    assert "choose an empty place" in fails(source, "backup", "log", "start", "-s", tmp_path / "log")
    assert "choose an empty place" in fails(source, "backup", "--mode", "txn", "-s", tmp_path / "log", *within(key))
    for to in backup_ts - 1, source.timestamps(1), "2000-01-01T00:00:00Z":
        assert "cannot be restored" in fails(cluster, *restore(tmp_path, to))
    assert "the log starts at" in fails(cluster, *restore(tmp_path, "latest", "early"))
    files = [*tmp_path.glob("log/v1/**/*.log"), *tmp_path.glob("log/v1/**/*.meta")]
    assert sorted(file.suffix for file in files) == [".log", ".log", ".meta", ".meta"]
    for file in files:
        contents = file.read_bytes()
        file.write_bytes(bytes([contents[0] ^ 8]) + contents[1:])
        assert "is altered" in fails(cluster, *restore(tmp_path, "latest"))
        file.unlink()
        assert "is missing" in fails(cluster, *restore(tmp_path, "latest"))
        file.write_bytes(contents)
    assert read(cluster, key) == {}
    # The last checkpoint file replaces the index.
    next(tmp_path.rglob("*.index")).write_text("altered")
    succeeds(cluster, *restore(tmp_path, "latest"))
    assert read(cluster, key) == {key: b"2"}
    shutil.rmtree(tmp_path / "log/v1/checkpoints")
    assert "is altered" in fails(cluster, *restore(tmp_path, "latest"))
    next(tmp_path.rglob("*.index")).unlink()
    assert "holds no log" in fails(cluster, *restore(tmp_path, "latest"))


def test_a_destruction_stays_a_gap_after_a_crash(cluster, key, tmp_path):
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path).ready()

        def boot():
            node = start_node(stack, tmp_path, tmp_path / "node", pd["address"], "")
            about = {"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [node.ready()]}
            return node, stack.enter_context(closing(Cluster(about)))

        node, source = boot()
        start_log(source, tmp_path, *within(key))
        back_up(source, tmp_path, key)
        write(source, {key + b"a": b"1"})
        before = source.timestamps(1)
        write(source, {key + b"z": b"2"})
        for prefix in b"unlogged", key:
            request = kv.UnsafeDestroyRangeRequest(start_key=prefix + b"a", end_key=prefix + b"b")
            assert not ask(source, key, request).error
        node.kill()
        node, source = boot()
        logged_moment(source)
        assert len(status(source)["gaps"]) == 1
    assert "deleted as a range" in fails(cluster, *restore(tmp_path, "latest"))
    succeeds(cluster, *restore(tmp_path, before))
    succeeds(cluster, *restore(tmp_path, "latest"), *within(key + b"z"))
    assert read(cluster, key) == {key + b"a": b"1", key + b"z": b"2"}


@pytest.mark.parametrize("request_type", [kv.DeleteRangeRequest, kv.UnsafeDestroyRangeRequest])
def test_incremental_backups_hide_no_range_deletion(source, cluster, key, tmp_path, request_type):
    with logging(source, tmp_path):
        write(source, {key + b"a": b"1"})
        since = back_up(source, tmp_path, key)
        ask(source, key, request_type(start_key=key + b"a", end_key=key + b"b"))
        words = "backup", "-s", tmp_path / "changes", "--since-ts", since, *within(key)
        assert "make a full backup" in fails(source, *words)
    if request_type is kv.UnsafeDestroyRangeRequest:
        assert "full backup" in fails(cluster, *restore(tmp_path, "latest"))
    else:
        succeeds(cluster, *restore(tmp_path, "latest"))
        assert read(cluster, key) == {}


def test_a_log_can_have_another_key_than_its_backup(source, cluster, key, tmp_path):
    with logging(source, tmp_path, *KEY):
        back_up(source, tmp_path, key)
        write(source, {key: b"secret"})
    assert not any(b"secret" in file.read_bytes() for file in tmp_path.rglob("*.log"))
    assert "the key is missing or wrong" in fails(cluster, *restore(tmp_path, "latest"))
    (tmp_path / "key").write_text(KEY[1])
    succeeds(cluster, *restore(tmp_path, "latest"), "--log-encryption-key-file", tmp_path / "key")
    assert read(cluster, key) == {key: b"secret"}


def test_writes_go_on_during_an_outage_and_are_logged_after_it(source, cluster, key, tmp_path):
    pairs = random_pairs(key, 60, 1 << 20)
    with logging(source, tmp_path):
        back_up(source, tmp_path, key)
        (tmp_path / "log/log.lock").rename(tmp_path / "lock")
        ask(source, key, prewrite(source.timestamps(1), put(key + b"abandoned"), lock_ttl=1))
        write(source, pairs)
        wait_for("a report", lambda: "log-backup-fails" in findings(source))
        assert "must share the storage" in status(source)["errors"][0]
        with urllib.request.urlopen(f"http://{source.pd_address}/console/data/state", timeout=30) as state:
            assert "log-backup-fails" in [finding["kind"] for finding in json.load(state)["findings"]]
        assert source.stores[0].metric("basalt_log_backup_buffered_bytes") < 16 << 20
        assert "backup-stream" in str(source.http("gc/safepoint"))
        (tmp_path / "lock").rename(tmp_path / "log/log.lock")
        logged_moment(source)
        wait_for("the report to end", lambda: not findings(source))
    wait_for("the release of GC", lambda: "backup-stream" not in str(source.http("gc/safepoint")))
    succeeds(cluster, *restore(tmp_path, "latest"))
    assert read(cluster, key) == pairs


def test_truncation_keeps_what_later_backups_need(source, cluster, key, tmp_path):
    with logging(source, tmp_path):
        back_up(source, tmp_path, key, "early")
        write(source, {key + b"a": b"1"})
        logged_moment(source)
        until = back_up(source, tmp_path, key)
        write(source, {key + b"b": b"2"})
    truncate = ("backup", "log", "truncate", "-s", tmp_path / "log", "--until")
    assert "after the end of the log" in fails(None, *truncate, source.timestamps(1))
    assert succeeds(None, *truncate, until, "--keep", tmp_path / "early")["files"] == 0
    assert succeeds(None, *truncate[:-1], "--keep", tmp_path / "txn")["files"] == 2
    assert [succeeds(None, *truncate, ts)["files"] for ts in (until, 1)] == [0, 0]
    assert succeeds(None, "backup", "log", "status", "-s", tmp_path / "log")["since_ts"] == until
    assert "the log starts at" in fails(cluster, *restore(tmp_path, "latest", "early"))
    # A copy from during the truncation may lack its record.
    next(tmp_path.rglob("*.truncated")).write_text("")
    assert "is missing" in fails(cluster, *restore(tmp_path, "latest", "early"))
    succeeds(cluster, *restore(tmp_path, "latest"))
    assert read(cluster, key) == {key + b"a": b"1", key + b"b": b"2"}


def test_an_interrupted_replay_continues_but_never_goes_back(source, cluster, key, tmp_path):
    pairs = random_pairs(key, 60, 1 << 20)
    write(source, {key: b"old"})
    with logging(source, tmp_path):
        backup_ts = back_up(source, tmp_path, key)
        write(source, {key: None, **pairs})
    with running(cluster, *restore(tmp_path, "latest"), "--rate-limit", "1MiB") as process:
        wait_for("a replayed key", lambda: read(cluster, key + b"0005"))
        process.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(process)
    assert "finish it" in fails(cluster, *restore(tmp_path, backup_ts), "--allow-non-empty")
    assert succeeds(cluster, *restore(tmp_path, "latest"))["replayed_keys"] == 61
    assert read(cluster, key) == pairs
    assert len(ask(cluster, key, mvcc(key + b"0000")).info.writes) == 1


def test_a_region_has_a_checkpoint_only_at_its_version_and_while_the_task_runs(source, key, tmp_path):
    region, response = source.place(key).region, logbackup.GetLastFlushTSOfRegionResponse
    call = source.stores[0].channel.unary_unary("/logbackup.LogBackup/GetLastFlushTSOfRegion")

    def last_flush(version):
        request = logbackup.GetLastFlushTSOfRegionRequest(regions=[{"id": region.id, "epoch_version": version}])
        return response.FromString(call(request.SerializeToString(), timeout=30)).checkpoints[0]

    with logging(source, tmp_path):
        assert logged_moment(source) <= last_flush(region.region_epoch.version).checkpoint < source.timestamps(1)
        assert last_flush(region.region_epoch.version + 1).err.HasField("epoch_not_match")
    assert last_flush(region.region_epoch.version).err.HasField("not_leader")


def test_a_start_that_a_node_refuses_leaves_nothing(start, tmp_path):
    with start("log-disabled", config="log-backup.enable = false") as cluster:
        assert "log-backup.enable is false" in fails(cluster, "backup", "log", "start", "-s", tmp_path)
        assert (status(cluster)["state"], list(tmp_path.iterdir())) == ("stopped", [])

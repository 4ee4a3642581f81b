"""A range delete is a change of feeds and logs."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from client.backups import ask, fails, raw_read, raw_write, read, succeeds, write
from client.calls import batch_rollback, commit, get, prewrite, put
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv, pdpb
from client.replicas import CONFIG, settle
from test_cdc import LONG, Event, Feed
from test_log_backup import V2, back_up, change, in_keyspace, logged_moment, logging, restore, start_log, status

BEFORE = {b"a": b"1", b"b": LONG, b"c": LONG, b"d": b"1", b"e": b"1"}
AFTER = {b"a": b"1", b"c": b"2", b"e": b"1"}


def delete_range(cluster, start, end):
    kind = kv.RawDeleteRangeRequest if start.startswith(b"r\0") else kv.DeleteRangeRequest
    assert not ask(cluster, start, kind(start_key=start, end_key=end)).error


def watch(cluster, since, *arguments):
    flags = f"--from={since}", f"--until={cluster.timestamps(1)}"
    return [json.loads(line) for line in Ctl(cluster.pd_address)("watch", *flags, *arguments).splitlines()]


def deleted(lines):
    return [(one["start_key"], one["end_key"]) for one in (line.get("delete_range") for line in lines) if one]


@pytest.fixture(scope="module")
def v2(start):
    with start("trim-v2", api_version=kv.V2, config=V2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster(start):
    with start("trim", config='cdc.min-ts-interval = "1s"') as cluster:
        yield cluster


@pytest.fixture(scope="module")
def history(v2, tmp_path_factory):
    """A log that is flushed only when it must be, backups of both kinds, and the moment before range deletes."""
    place = tmp_path_factory.mktemp("trimmed")
    succeeds(v2, "backup", "log", "start", "-s", place / "log", "--flush-interval=1h")
    change(v2, 0, {b"a": b"1", b"b": b"0", b"bb": b"0"})
    for mode in "txn", "raw":
        succeeds(v2, "backup", "--mode", mode, "-s", place / mode)
    change(v2, 0, BEFORE)
    (place / "moment").write_text(str(v2.timestamps(1)))
    for prefix in b"r\0\0\0", b"x\0\0\0":
        delete_range(v2, prefix + b"b", prefix + b"e")
    change(v2, 0, {b"c": b"2"})
    assert status(v2)["gaps"] == []
    succeeds(v2, "backup", "log", "stop")
    return place


@pytest.mark.parametrize("archive", [None, "log-2.tar.xz"])
def test_the_moments_on_both_sides_are_restored(v2, history, tmp_path, archive):
    place, before = tmp_path if archive else history, {**BEFORE, b"bb": b"0"}
    if archive:
        subprocess.run(["tar", "-xf", Path(__file__).parent / "released/backups" / archive, "-C", place], check=True)
    for moment, pairs in ((place / "moment").read_text(), before), ("latest", AFTER):
        for mode in "txn", "raw":
            succeeds(v2, *restore(place, moment, mode), "--replace")
        assert read(v2, b"x\0\0\0") == in_keyspace("txn", 0, pairs)
        assert raw_read(v2, in_keyspace("raw", 0, before)) == in_keyspace("raw", 0, pairs)


def test_a_subscription_keeps_the_commit_before_a_delete_and_goes_on(cluster, key):
    write(cluster, {key: LONG})
    with closing(Feed(cluster, key)) as feed:
        feed.read(cluster.timestamps(1))
        write(cluster, {key: b"1"})
        delete_range(cluster, key, key + b"z")
        write(cluster, {key: b"2"})
        done = Event.COMMIT, b"", b""
        assert feed.read(cluster.timestamps(1)) == [
            (Event.PREWRITE, b"1", LONG),
            done,
            (Event.PREWRITE, b"2", b""),
            done,
        ]


@pytest.mark.parametrize("mode", ["txn", "raw"])
def test_a_delete_is_ordered_with_concurrent_writes(v2, history, mode):
    """Each write is removed if and only if the watch prints it before the delete of its range."""
    prefix, ctl = next(iter(in_keyspace(mode, 0, {b"": b""}))), Ctl(v2.pd_address, *["--txn"] * (mode == "txn"))

    def act(step):
        group, key = prefix + b"q%02d" % (step // 8), prefix + b"q%02d-%d" % divmod(step, 8)
        if step % 8 == 3:
            delete_range(v2, group, group + b"z")
        elif mode == "raw":
            raw_write(v2, {key: b"v"})
        else:
            assert ask(v2, key, prewrite(v2.timestamps(1), put(key), try_one_pc=True)).one_pc_commit_ts
        return key

    command, copy, puts = [*ctl.command, "watch", "q", "r", f"--until={v2.timestamps(1) + (120_000 << 18)}"], set(), 0
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process, ThreadPoolExecutor(8) as pool:
        try:
            process.stdout.readline()
            keys = list(pool.map(act, range(320)))
            ctl("put", "qz", "the end")
            for line in map(json.loads, process.stdout):
                if line.get("key") == "qz":
                    break
                for first, end in deleted([line]):
                    assert line.keys() == {"resolved_ts", "delete_range"}
                    copy = {key for key in copy if not first <= key < end}
                if "op" in line:
                    copy, puts = copy | {line["key"]}, puts + 1
        finally:
            process.kill()
    found = raw_read(v2, keys) if mode == "raw" else read(v2, prefix + b"q").keys() & keys
    assert ({prefix + key.encode() for key in copy}, puts) == (set(found), 280)


def test_a_delete_never_shares_the_timestamp_of_the_commit_before_it(cluster, key):
    since, client, commits = cluster.timestamps(1), cluster.client(key), set()
    for _ in range(50):
        commits.add(client.ask(prewrite(cluster.timestamps(2) + 1, put(key), try_one_pc=True)).one_pc_commit_ts)
        client.ask(kv.DeleteRangeRequest(start_key=key, end_key=key + b"z"))
    deletes = {int(line["delete_range"]["commit_ts"]) for line in watch(cluster, since, "--txn") if deleted([line])}
    assert len(deletes - commits) == 50


def test_a_moment_inside_a_commit_that_lost_a_lock_is_refused(cluster, key, tmp_path):
    write(cluster, {key: b"0"})
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, key)
        logged_moment(cluster)
        start = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(start, put(key), put(key + b"second"), lock_ttl=3000)).errors
        moment = cluster.timestamps(1)
        ask(cluster, key, commit(start, moment, key))
        delete_range(cluster, key + b"s", key + b"t")
    assert "before the log had stored" in fails(cluster, *restore(tmp_path, moment), "--replace")
    first, second = succeeds(None, "backup", "verify", "-s", tmp_path / "txn", "--log", tmp_path / "log")["restorable"]
    assert start <= first["to_ts"] < moment < second["from_ts"]
    for to, value in (first["to_ts"], b"0"), (second["from_ts"], b"v"):
        succeeds(cluster, *restore(tmp_path, to), "--replace")
        assert read(cluster, key) == {key: value}


def test_a_second_scan_does_not_hide_the_history_that_the_first_has_missed(start, tmp_path):
    def restart(keeps_data=True):
        return start("trim-twice", keeps_data=keeps_data)

    with restart() as cluster:
        start_log(cluster, tmp_path)
        back_up(cluster, tmp_path, b"k")
        logged_moment(cluster)
        (tmp_path / "log/log.lock").rename(tmp_path / "lock")
        write(cluster, {b"k1": b"never logged"})
        # The lock keeps the checkpoint between that write and the delete.
        moment = cluster.timestamps(1)
        assert not ask(cluster, b"z", prewrite(moment, put(b"z"), lock_ttl=10**7)).errors
        delete_range(cluster, b"k1", b"k2")
    (tmp_path / "lock").rename(tmp_path / "log/log.lock")
    with restart() as cluster:
        wait_for("the checkpoint", lambda: status(cluster)["checkpoint_ts"] >= moment)
    with restart(keeps_data=False) as cluster:
        ask(cluster, b"z", batch_rollback(moment, b"z"))
        succeeds(cluster, "backup", "log", "stop")
        assert "before the log had stored" in fails(cluster, *restore(tmp_path, moment))


def test_a_later_watch_finds_a_delete_after_a_split_a_snapshot_a_migration_and_a_restart(start):
    with start("trim-moves", nodes=4, cores=2, config=CONFIG, keeps_data=True) as cluster:
        settle(cluster)
        ctl, since = Ctl(cluster.pd_address), cluster.timestamps(1)
        delete_range(cluster, b"a", b"z")
        region = cluster.split(b"a", b"m")[-1]
        stores = {store["store"]["id"] for store in cluster.http("stores")["stores"]}
        (spare,) = stores - {peer.store_id for peer in region.peers}

        def operate(name, *arguments):
            ctl.run("operator", "add", name, *map(str, (region.id, *arguments)))
            wait_for("the operator to end", lambda: not cluster.http("operators"))
            return cluster.place(b"m")

        def moves():
            return cluster.store(spare).metric("basalt_shard_moves_in_total")

        wait_for(
            "a snapshot",
            lambda: (
                spare
                in [peer.store_id for peer in operate("transfer-peer", region.peers[0].store_id, spare).region.peers]
            ),
        )
        wait_for("a migration", lambda: any(operate("transfer-core", spare, core) and moves() for core in (0, 1)))
        wait_for("the leader", lambda: operate("transfer-leader", spare).leader.store_id == spare)
        assert deleted(watch(cluster, since, "--txn", "p")) == [("p", "z")]
    with start("trim-moves", nodes=4, cores=2, config=CONFIG) as cluster:
        assert deleted(watch(cluster, since, "--txn")) == [("a", "m"), ("m", "z")]


def test_gc_removes_only_the_records_below_the_safe_point_and_leaves_a_mark(start):
    with start("trim-gc", config='basalt = {gc-poll-interval = "100ms", gc-life-time = "0s"}') as cluster:
        since = cluster.timestamps(1)
        delete_range(cluster, b"a", b"b")
        safe_point = cluster.timestamps(1)
        delete_range(cluster, b"c", b"d")
        cluster.pd.UpdateGCSafePoint(pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=safe_point))

        def has_mark():
            with closing(Feed(cluster, b"other", since, headers=[("basalt-range-deletes", "1")])) as feed:
                return [row[0] for row in feed.read(since)] == [Event.COMMITTED, Event.INITIALIZED]

        wait_for("a mark for all keys", has_mark)
        assert deleted(watch(cluster, safe_point, "--txn")) == [("c", "d")]


def test_a_read_ahead_of_pd_refuses_only_a_range_delete_that_is_followed(start, tmp_path):
    with start("trim-ahead") as cluster:
        write(cluster, {b"key": b"1"})
        ask(cluster, b"key", get(b"key", cluster.timestamps(1) + (55_000 << 18)))
        request = kv.DeleteRangeRequest(start_key=b"k", end_key=b"l")
        assert cluster.client(b"k").ask(request) == kv.DeleteRangeResponse()
        assert read(cluster, b"k") == {}
        succeeds(cluster, "backup", "log", "start", "-s", tmp_path)
        assert cluster.client(b"k").ask(request).region_error.HasField("server_is_busy")

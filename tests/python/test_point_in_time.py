"""A restore that succeeds equals its moment: in place, repeated, and after unusual writes."""

import json
import signal
import time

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
from client.calls import flashback, pessimistic_lock, prepare_flashback, prewrite, put, scan_lock
from client.ctl import Ctl
from client.patience import wait_for
from client.process import stopped
from client.protos import kv
from test_log_backup import (
    AT_MOMENT,
    BEFORE,
    CHANGES,
    V2,
    back_up,
    change,
    in_keyspace,
    logged_moment,
    logging,
    restore,
)
from test_three_nodes import transfer


@pytest.fixture(scope="module")
def cluster(start):
    with start("moments") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def v2(start):
    with start("moments-v2", api_version=kv.V2, config=V2) as cluster:
        for name in "shop", "neighbour":
            Ctl(cluster.pd_address)("keyspace", "create", name)
        yield cluster


@pytest.mark.parametrize("mode", ["txn", "raw"])
def test_a_keyspace_goes_back_to_ever_earlier_moments(v2, tmp_path, mode):
    names = BEFORE | CHANGES | {b"accident": b"1"}

    def holds(number, pairs):
        found = read(v2, b"x\0\0%c" % number) if mode == "txn" else raw_read(v2, in_keyspace(mode, number, names))
        return found == in_keyspace(mode, number, pairs)

    change(v2, 1, dict.fromkeys(names) | BEFORE)
    change(v2, 2, dict.fromkeys(names))
    with logging(v2, tmp_path):
        succeeds(v2, "backup", "--mode", mode, "-s", tmp_path / mode)
        first = logged_moment(v2)
        change(v2, 1, CHANGES)
        second = logged_moment(v2)
        change(v2, 1, {b"accident": b"1", b"kept": None})
        change(v2, 2, BEFORE)
        for moment, pairs in (second, AT_MOMENT), (first, BEFORE):
            command = *restore(tmp_path, moment, mode), "--keyspace=shop", "--allow-unlogged"
            assert "--replace" in fails(v2, *command, "--allow-non-empty")
            succeeds(v2, *command, "--replace")
            assert holds(1, pairs) and holds(2, BEFORE)


def test_nothing_is_replaced_until_all_files_are_checked(cluster, key, tmp_path):
    write(cluster, {key: b"old"})
    since = back_up(cluster, tmp_path, key)
    write(cluster, {key + b"a": b"new"})
    succeeds(cluster, "backup", "-s", tmp_path / "part", "--since-ts", since, *within(key))
    assert "needs a full backup" in fails(cluster, "restore", "-s", tmp_path / "part", "--replace")
    next((tmp_path / "txn").rglob("*.sst")).unlink()
    assert "is missing" in fails(cluster, "restore", "-s", tmp_path / "txn", "--replace")
    assert read(cluster, key) == {key: b"old", key + b"a": b"new"}


def test_an_interrupted_deletion_continues_only_with_the_flag(cluster, key, tmp_path):
    write(cluster, {key: b"old"})
    back_up(cluster, tmp_path, key)
    later = [put(name, value) for name, value in random_pairs(key + b"-" * 100, 3000, 1).items()]
    assert ask(cluster, key, prewrite(cluster.timestamps(1), *later, try_one_pc=True)).one_pc_commit_ts
    command = "restore", "-s", tmp_path / "txn"
    with running(cluster, *command, "--replace", "--rate-limit=1KiB") as process:
        wait_for("a deleted key", lambda: key not in read(cluster, key))
        process.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(process)
    assert "is not empty" in fails(cluster, *command)
    assert not ask(cluster, key, prewrite(cluster.timestamps(1), put(key + b"locked"), lock_ttl=10**8)).errors
    now = cluster.timestamps(1)
    assert not ask(cluster, key, pessimistic_lock(now, now, key + b"wanted")).errors
    succeeds(cluster, *command, "--replace")
    assert read(cluster, key) == {key: b"old"}
    assert not ask(cluster, key, scan_lock(now, key, key + b"z")).locks


def test_a_wrong_keyspace_id_empties_nothing(v2, tmp_path):
    change(v2, 1, BEFORE)
    succeeds(v2, "backup", "--mode=txn", "-s", tmp_path)
    Ctl(v2.pd_address)("keyspace", "create", "newer")
    for flags in ["--keyspace=shop", "--source-keyspace-id=9"], ["--keep-keyspace-ids"]:
        assert "would only empty" in fails(v2, "restore", "-s", tmp_path, "--replace", *flags)


@pytest.mark.parametrize("kind", [None, kv.DeleteRangeRequest, kv.UnsafeDestroyRangeRequest])
def test_a_restore_does_not_continue_after_the_changes_of_others(cluster, key, tmp_path, kind):
    def meddle(name):
        if not kind:
            return write(cluster, {name + b"stray": b"1"})
        ask(cluster, key, kind(start_key=name, end_key=name + b"\0"))

    pairs = random_pairs(key, 20, 1 << 20)
    kept = {key: b"old", key + b"kept": b"old"}
    write(cluster, kept)
    with logging(cluster, tmp_path):
        since = back_up(cluster, tmp_path, key)
        succeeds(cluster, "backup", "-s", tmp_path / "part", "--since-ts", since, *within(key))
        write(cluster, pairs)
    assert "other keys" in fails(cluster, *restore(tmp_path, "latest", "part"), "--allow-non-empty")
    succeeds(cluster, "restore", "-s", tmp_path / "txn", "--replace")
    meddle(key)
    assert "other keys" in fails(cluster, *restore(tmp_path, "latest", "part"))
    with running(cluster, *restore(tmp_path, "latest"), "--replace", "--rate-limit=512KiB") as process:
        wait_for("a replayed key", lambda: read(cluster, key + b"0"))
        process.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(process)
    meddle(key)
    assert "--replace" in fails(cluster, *restore(tmp_path, "latest"))
    succeeds(cluster, *restore(tmp_path, "latest"), "--replace")
    assert read(cluster, key) == kept | pairs


def test_a_repeated_replacement_does_not_wait_for_a_live_lock(cluster, key, tmp_path):
    pairs = random_pairs(key, 20, 1 << 20)
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, key)
        write(cluster, pairs)
    command = *restore(tmp_path, "latest"), "--replace"
    ask(cluster, key, kv.DeleteRangeRequest(start_key=key, end_key=key + b"\xff"))
    with running(cluster, *command, "--rate-limit=512KiB") as process:
        wait_for("a replayed key", lambda: read(cluster, key + b"0"))
        process.send_signal(signal.SIGINT)
        assert "interrupted" in failure_of(process)
    assert not ask(cluster, key, prewrite(cluster.timestamps(1), put(key + b"locked"), lock_ttl=3_600_000)).errors
    succeeds(cluster, *command, "--retry-timeout=1h")
    assert read(cluster, key) == pairs


def test_a_watch_does_not_pass_a_restore_into_its_range(cluster, key, tmp_path):
    def watch(prefix, since, until):
        bounds = prefix.hex(), (prefix + b"z").hex()
        return Ctl(cluster.pd_address, "--txn").run("watch", "--hex", f"--from={since}", f"--until={until}", *bounds)

    write(cluster, {key + b"a": b"old"})
    since = back_up(cluster, tmp_path, key + b"a")
    write(cluster, {key + b"added": b"1"})
    before = cluster.timestamps(1)
    succeeds(cluster, "restore", "-s", tmp_path / "txn", "--replace")
    after = cluster.timestamps(1)
    between = cluster.timestamps(1)
    succeeds(cluster, "restore", "-s", tmp_path / "txn", "--replace")
    across = watch(key, since, after)
    assert across.returncode == 1 and "copy the range again" in across.stderr
    for unaffected in (key, since, before), (key, after, between), (key + b"b", since, after):
        assert watch(*unaffected).returncode == 0


def test_a_flashback_below_the_checkpoint_is_logged(cluster, key, tmp_path):
    write(cluster, {key: b"right"})
    with logging(cluster, tmp_path):
        version = back_up(cluster, tmp_path, key)
        write(cluster, {key: b"mistake"})
        start, commit_ts = cluster.timestamps(1), logged_moment(cluster)
        succeeds(cluster, "backup", "-s", tmp_path / "between", *within(key))
        assert not ask(cluster, key, prepare_flashback(version, start, key, key + b"z")).error
        assert not ask(cluster, key, flashback(version, start, commit_ts, key, key + b"z")).error
    write(cluster, {key: None})
    assert "a full backup from before" in fails(cluster, *restore(tmp_path, "latest", "between"))
    succeeds(cluster, *restore(tmp_path, "latest"))
    assert read(cluster, key) == {key: b"right"}


def test_a_backup_that_an_early_flashback_outdates_is_refused_while_the_log_lags(cluster, key, tmp_path):
    row, locked = key + b"a", key + b"locked"
    with logging(cluster, tmp_path):
        version = cluster.timestamps(1)
        write(cluster, {row: b"mistake"})
        other = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(other, put(locked), lock_ttl=10**8)).errors
        start, commit_ts = cluster.timestamps(1), cluster.timestamps(1)
        back_up(cluster, tmp_path, row)
        assert not ask(cluster, key, prepare_flashback(version, start, row, row + b"z")).error
        assert not ask(cluster, key, flashback(version, start, commit_ts, row, row + b"z")).error
        ask(cluster, key, kv.BatchRollbackRequest(start_version=other, keys=[locked]))
    assert "--skip-gaps" in fails(cluster, *restore(tmp_path, "latest"), "--replace")


def test_an_early_flashback_leaves_its_gap_at_a_new_leader(start, key, tmp_path):
    row, locked = key + b"a", key + b"locked"
    with start("moments-three", nodes=3) as cluster:
        wait_for("three voters", lambda: [peer.role for peer in cluster.place(key).region.peers] == [0] * 3)
        with logging(cluster, tmp_path):
            version = cluster.timestamps(1)
            write(cluster, {row: b"mistake"})
            other = cluster.timestamps(1)
            assert not ask(cluster, key, prewrite(other, put(locked), lock_ttl=10**8)).errors
            start_ts, commit_ts = cluster.timestamps(1), cluster.timestamps(1)
            back_up(cluster, tmp_path, row)
            assert not ask(cluster, key, prepare_flashback(version, start_ts, row, row + b"z")).error
            place = cluster.place(key)
            to = next(peer for peer in place.region.peers if peer != place.leader)
            transfer(cluster, place.region.id, to)
            wait_for("the new leader", lambda: cluster.place(key).leader == to)
            assert not ask(cluster, key, flashback(version, start_ts, commit_ts, row, row + b"z")).error
            ask(cluster, key, kv.BatchRollbackRequest(start_version=other, keys=[locked]))
        assert "--skip-gaps" in fails(cluster, *restore(tmp_path, "latest"), "--replace")


def test_an_incremental_backup_that_lacks_a_flashback_gets_it_from_the_log(cluster, key, tmp_path):
    write(cluster, {key: b"right"})
    with logging(cluster, tmp_path):
        version = back_up(cluster, tmp_path, key)
        write(cluster, {key: b"mistake"})
        start, commit_ts = cluster.timestamps(1), logged_moment(cluster)
        succeeds(cluster, "backup", "-s", tmp_path / "part", "--since-ts", version, *within(key))
        assert not ask(cluster, key, prepare_flashback(version, start, key, key + b"z")).error
        assert not ask(cluster, key, flashback(version, start, commit_ts, key, key + b"z")).error
    succeeds(cluster, "restore", "-s", tmp_path / "txn", "--replace")
    succeeds(cluster, *restore(tmp_path, "latest", "part"))
    assert read(cluster, key) == {key: b"right"}


@pytest.mark.parametrize("has_pd", [True, False])
def test_a_destruction_is_noticed_on_a_node_whose_clock_is_behind_pd(start, key, tmp_path, has_pd):
    with start(f"moments-behind-{has_pd}") as cluster:
        write(cluster, {key: b"old", key + b"kept": b"old"})
        with logging(cluster, tmp_path):
            since = back_up(cluster, tmp_path, key)
            succeeds(cluster, "backup", "-s", tmp_path / "part", "--since-ts", since, *within(key))
        cluster.http("admin/reset-ts", {"tso": str(int(time.time() + 7200) * 1000 << 18)})
        succeeds(cluster, "restore", "-s", tmp_path / "txn", "--replace")
        with stopped(*[] if has_pd else [cluster.pd_pid]):
            assert not cluster.stores[0].ask(kv.UnsafeDestroyRangeRequest(start_key=key, end_key=key + b"\0")).error
        assert "other keys" in fails(cluster, *restore(tmp_path, "latest", "part"))


def test_a_destruction_of_other_keys_does_not_cost_the_moment_before_a_range_delete(cluster, key, tmp_path):
    row, moments = key + b"a", {}
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, row)
        for value in b"1", b"2", b"3":
            logged_moment(cluster)
            assert not ask(cluster, key, kv.UnsafeDestroyRangeRequest(start_key=key + b"x", end_key=key + b"y")).error
            write(cluster, {row: value})
            moments[cluster.timestamps(1)] = value
            assert not ask(cluster, key, kv.DeleteRangeRequest(start_key=row, end_key=row + b"z")).error
    for moment, value in moments.items():
        succeeds(cluster, *restore(tmp_path, moment), "--replace")
        assert read(cluster, key) == {row: value}


def test_a_destruction_is_dated_after_its_wait_for_the_log(cluster, folder, key, tmp_path):
    with logging(cluster, tmp_path):
        # The lock holds the checkpoint back for as long as the destruction waits.
        before = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(before, put(key), lock_ttl=10**8)).errors
        assert not ask(cluster, key, kv.UnsafeDestroyRangeRequest(start_key=key, end_key=key + b"z")).error
    records = json.loads((folder / "moments/data/node-1/destroyed-ranges.json").read_text())["state"]
    assert max(record["destroyed_ts"] for record in records) - before > 1000 << 18


def test_a_batch_of_several_entries_restores_the_last_value_of_a_key(v2, tmp_path):
    key = b"r\0\0\0twice"
    others = [{"key": b"r\0\0\0other%d" % number, "value": bytes(100_000)} for number in range(90)]
    with logging(v2, tmp_path):
        succeeds(v2, "backup", "--mode=raw", "-s", tmp_path / "raw")
        pairs = [{"key": key, "value": b"first"}, *others, {"key": key, "value": b"last"}]
        assert not ask(v2, key, kv.RawBatchPutRequest(pairs=pairs)).error
    ask(v2, key, kv.RawDeleteRequest(key=key))
    succeeds(v2, *restore(tmp_path, "latest", "raw"), *within(key))
    assert raw_read(v2, [key]) == {key: b"last"}


def test_a_raw_write_is_later_than_the_second_before_it(v2):
    # The subscriptions of earlier tests end meanwhile.
    time.sleep(1)
    raw_write(v2, {b"r\0\0\0stamp": b"first"})
    moment = v2.timestamps(1) + (1 << 18)
    time.sleep(1)
    raw_write(v2, {b"r\0\0\0stamp": b"second"})
    until = v2.timestamps(1)
    assert "second" in Ctl(v2.pd_address)("watch", f"--from={moment}", f"--until={until}", "stamp", "stamq")

"""A log backup over time: its copies, gaps and credentials, and what holds its checkpoint up."""

import json
import re
import shutil

import pytest
from client.backups import ask, fails, random_pairs, read, running, succeeds, within, write
from client.calls import commit, prewrite, put
from client.patience import wait_for
from client.process import stopped
from client.protos import kv
from client.replicas import followers, settle
from client.s3 import Bucket
from test_log_apply import apply
from test_log_backup import back_up, findings, logged_moment, logging, restore, start_log, status


@pytest.fixture(scope="module")
def cluster(start):
    with start("log-operation") as cluster:
        yield cluster


@pytest.fixture
def bucket():
    with Bucket() as bucket:
        yield bucket


def outcome(cluster, *words):
    with running(cluster, *words) as process:
        return json.loads(process.communicate(timeout=120)[0]), process.returncode


@pytest.mark.parametrize("suffix", [".meta", ".log"])
def test_a_log_restores_up_to_its_first_missing_file(cluster, key, tmp_path, suffix):
    verify = "backup", "verify", "-s", tmp_path / "txn", "--log", tmp_path / "log"
    write(cluster, {key: b"0"})
    with logging(cluster, tmp_path):
        first = back_up(cluster, tmp_path, key)
        write(cluster, {key: b"1"})
        moment, listed = logged_moment(cluster), set(tmp_path.rglob(f"*{suffix}"))
        write(cluster, {key: b"2"})
    end = succeeds(None, "backup", "log", "status", "-s", tmp_path / "log")["checkpoint_ts"]
    assert succeeds(None, *verify)["restorable"] == [{"from_ts": first, "to_ts": end}]
    (set(tmp_path.rglob(f"*{suffix}")) - listed).pop().unlink()
    report, code = outcome(None, *verify)
    last = report["restorable"][0]["to_ts"]
    assert (code, len(report["damages"])) == (1, 1) and moment <= last < end
    assert outcome(None, "backup", "verify", "-s", tmp_path / "log")[0]["intact_until_ts"] == last
    for to in "latest", last + 1:
        assert f"({last}) at the latest" in fails(cluster, *restore(tmp_path, to), "--replace")
    succeeds(cluster, *restore(tmp_path, last), "--replace")
    assert read(cluster, key) == {key: b"1"}


def test_a_refusal_names_a_moment_that_restores_despite_flaws_of_both_kinds(cluster, key, tmp_path):
    write(cluster, {key: b"0"})
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, key)
        lost = set()
        for value, suffix in (b"1", None), (b"2", ".log"), (b"3", ".meta"):
            listed = set(tmp_path.rglob("*"))
            write(cluster, {key: value})
            logged_moment(cluster)
            lost |= {path for path in set(tmp_path.rglob("*")) - listed if path.suffix == suffix}
    for path in lost:
        path.unlink()
    advice = re.search(r"\((\d+)\) at the latest", fails(cluster, *restore(tmp_path, "latest"), "--replace"))
    succeeds(cluster, *restore(tmp_path, advice[1]), "--replace")
    assert read(cluster, key) == {key: b"1"}


def test_a_copy_restores_a_checkpoint_that_is_published_again_meanwhile(cluster, key, tmp_path):
    log, copy = tmp_path / "log", tmp_path / "copy"
    write(cluster, {key: b"0"})
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, key)
        start = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(start, put(key + b"lock"), lock_ttl=600_000)).errors
        wait_for("a held checkpoint", lambda: f"transaction {start}" in str(status(cluster)["waits"]))
        write(cluster, {key: b"1"})
        later = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(later, put(key + b"later"), lock_ttl=600_000)).errors
        # The next checkpoint gets its file, but no index, so the node repeats it.
        (index,) = log.rglob("*.index")
        index.unlink()
        (index / "obstacle").mkdir(parents=True)
        assert not ask(cluster, key, commit(start, cluster.timestamps(1), key + b"lock")).HasField("error")
        wait_for("a failure", lambda: status(cluster)["state"] == "failing")
        listed = [path for path in log.rglob("*") if path.suffix in (".lock", ".checkpoint", ".index", ".meta", ".log")]
        write(cluster, {key: b"2"})
        wait_for("a flush", lambda: len(set(log.rglob("*.meta")) - set(listed)) > 0)
        write(cluster, {key: b"3"})
        wait_for("another", lambda: len(set(log.rglob("*.meta")) - set(listed)) > 1)
        shutil.rmtree(index)
        wait_for("an index", index.is_file)
        for path in listed:
            (copy / path.relative_to(log)).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy / path.relative_to(log))
        assert not ask(cluster, key, commit(later, cluster.timestamps(1), key + b"later")).HasField("error")
    succeeds(cluster, "restore", "-s", tmp_path / "txn", "--log", copy, "--to", "latest", "--replace")
    assert read(cluster, key) == {key: b"1"}


def test_an_update_says_what_to_do_if_all_files_are_lost(cluster, tmp_path):
    start_log(cluster, tmp_path)
    try:
        (tmp_path / "log").rename(tmp_path / "lost")
        wait_for("a failure", lambda: status(cluster)["state"] == "failing")
        # A flush may have been under way.
        shutil.rmtree(tmp_path / "log", ignore_errors=True)
        (tmp_path / "log").mkdir()
        assert "stop --force" in fails(cluster, "backup", "log", "update", "-s", tmp_path / "log")
    finally:
        succeeds(cluster, "backup", "log", "stop", "--force")


def test_many_gaps_spare_the_keys_between_them_and_show_until_a_backup(cluster, key, tmp_path):
    write(cluster, {key + b"a00": b"old", key + b"m": b"old"})
    (tmp_path / "parts").mkdir()
    with logging(cluster, tmp_path):
        back_up(cluster, tmp_path, key)
        for name in [b"%c%02d" % (letter, number) for number in range(40) for letter in b"az"]:
            assert not apply(cluster, tmp_path / "parts", [(key + name, 10, b"P\x09v\x01x")])
        write(cluster, {key + b"m": b"new"})
        wait_for("a summary", lambda: any(gap["summary"] for gap in status(cluster)["gaps"]))
        since = back_up(cluster, tmp_path, key + b"a", "first half")
        wait_for("a finding", lambda: findings(cluster) == ["log-backup-gap"])
        wait_for("a metric", lambda: cluster.stores[0].metric("basalt_log_backup_uncovered_gap"))
        assert outcome(cluster, "backup", "log", "status", "--check")[1] == 1
        back_up(cluster, tmp_path, key + b"z", "second half")
        wait_for("its end", lambda: not findings(cluster))
        succeeds(cluster, "backup", "log", "status", "--check")
        succeeds(cluster, "backup", "-s", tmp_path / "part", "--since-ts", since, *within(key))
    command = *restore(tmp_path, since), "--replace"
    succeeds(cluster, *command, *within(key + b"m"))
    assert "--skip-gaps" in fails(cluster, *command)
    write(cluster, {key + b"a00": b"left alone"})
    expected = read(cluster, key)
    write(cluster, {key + b"m": b"accident", key + b"n": b"accident"})
    assert len(succeeds(cluster, *command, "--skip-gaps")["skipped_ranges"]) == 80
    assert read(cluster, key) == expected and expected[key + b"m"] == b"new"
    assert "other keys" in fails(cluster, *restore(tmp_path, "latest", "part"))
    shutil.rmtree(tmp_path / "log/v1/gaps")
    assert "does not hold" in fails(cluster, *command, *within(key + b"m"))


def test_a_slow_commit_is_named_and_spared(cluster, key, tmp_path):
    with logging(cluster, tmp_path):
        start = cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(start, put(key), lock_ttl=3000)).errors
        wait_for("a cause", lambda: f"transaction {start}" in str(status(cluster)["waits"]))
        assert status(cluster)["state"] == "running"
        assert not ask(cluster, key, commit(start, cluster.timestamps(1), key)).HasField("error")


def test_an_unreadable_key_is_named_and_nothing_is_stored_twice(cluster, key, tmp_path):
    junk = key + b"z is no version"
    with logging(cluster, tmp_path):
        ask(cluster, key, kv.RawPutRequest(key=junk, value=b"value", cf="write"))
        pairs = random_pairs(key, 40, 50_000)
        write(cluster, pairs)
        wait_for("the key", lambda: junk.hex().upper() in str(status(cluster)["errors"]))
        ask(cluster, key, kv.RawDeleteRequest(key=junk, cf="write"))
        logged_moment(cluster)
    assert sum(file.stat().st_size for file in tmp_path.rglob("*.log")) < 1.1 * sum(map(len, pairs.values()))


def test_a_log_in_s3_outlasts_its_keys_and_its_lock_file(start, bucket, tmp_path, monkeypatch):
    def rotate(name):
        (tmp_path / "keys").write_text(f"[log]\naws_access_key_id={name}\naws_secret_access_key=s\n")
        bucket.access_key = name

    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))
    bucket.fails_next_put, bucket.files["log/other//tool"] = True, b""
    with start("log-keys") as cluster:
        old, update = bucket.url("log"), ("backup", "log", "update", "-s")
        succeeds(cluster, "backup", "log", "start", "-s", old, "--flush-interval=1s")
        rotate("two")
        del bucket.files["log/log.lock"]
        wait_for("a failure", lambda: status(cluster)["state"] == "failing")
        assert "403" in fails(cluster, *update, old)
        assert "cannot move" in fails(cluster, *update, bucket.url("elsewhere"))
        succeeds(cluster, *update, bucket.url("log", "profile=log"))
        rotate("three")
        logged_moment(cluster)


def test_old_files_cost_no_requests_and_go_in_batches(cluster, key, bucket, tmp_path):
    def count(*command):
        bucket.requests.clear()
        succeeds(*command)
        return dict(bucket.requests)

    log = bucket.url("log")
    write(cluster, {key: b"0"})
    since = succeeds(cluster, "backup", "log", "start", "-s", log)["start_ts"]
    back_up(cluster, tmp_path, key)
    write(cluster, {key: b"1"})
    succeeds(cluster, "backup", "log", "stop")
    commands = [(None, "backup", "log", "status", "-s", log)]
    commands.append((cluster, "restore", "-s", tmp_path / "txn", "--log", log, "--to=latest", "--replace"))
    young = [count(*command) for command in commands]
    bucket.add_history("log", since, days=1)
    # Each of the restore's two listings of metadata first reads a page, which shows that the server sorts.
    young[1]["LIST"] += 2
    assert [count(*command) for command in commands] == young
    assert sum(count(None, "backup", "log", "truncate", "-s", log, "--keep", tmp_path / "txn").values()) < 200
    assert len(bucket.files) < 50
    succeeds(*commands[1])
    assert read(cluster, key) == {key: b"1"}


def test_a_log_starts_without_a_node_that_then_records_its_gaps(start, tmp_path):
    with start("log-absent", nodes=3) as cluster:
        settle(cluster)
        absent = followers(cluster, cluster.client(b"k"))[0]
        with stopped(absent.pid):
            start_log(cluster, tmp_path)
        assert not absent.ask(kv.UnsafeDestroyRangeRequest(start_key=b"a", end_key=b"b")).error
        assert len(status(cluster)["gaps"]) == 1

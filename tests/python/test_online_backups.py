"""The settings of backups and change feeds have their effect on work that has already begun."""

import os
from collections import Counter
from contextlib import ExitStack, closing

import pytest
from client.answers import is_empty
from client.calls import commit, prewrite, put
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.patience import wait_for
from client.protos import EtcdStub, backup, cdc, etcd
from client.settings import change, changed
from test_cdc import Feed

ROWS_PER_MIB = 16


@pytest.fixture(scope="module")
def cluster(start):
    with start("online-backups", cores=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def store(cluster):
    return cluster.stores[0]


def commit_rows(cluster, rows):
    """A timestamp from before the prewrite could be one that a feed has passed."""
    client, start = cluster.client(min(rows)), cluster.timestamps(1)
    assert is_empty(client.ask(prewrite(start, *(put(key, value) for key, value in rows.items()))))
    assert not client.ask(commit(start, cluster.timestamps(1), *rows)).HasField("error")


def commit_mibs(cluster, prefix, mibs):
    for mib in range(mibs):
        rows = {prefix + b"%02d-%02d" % (mib, row): os.urandom(64 << 10) for row in range(ROWS_PER_MIB)}
        commit_rows(cluster, rows)


def start_br_log(cluster, directory, start_ts):
    """Registers a task as `br log start` does."""
    storage = {"local": {"path": str(directory)}}
    info = backup.StreamBackupTaskInfo(name="t", storage=storage, start_ts=start_ts, end_ts=2**63)
    for key, value in (b"ranges/t/a", b"z"), (b"info/t", info.SerializeToString()):
        request = etcd.PutRequest(key=b"/tidb/br-stream/" + key, value=value)
        EtcdStub(cluster.pd_channel).Put(request, timeout=CALL_SECONDS)
    # A call of the service makes the node look for a task at once.
    cluster.stores[0].channel.unary_unary("/logbackup.LogBackup/GetLastFlushTSOfRegion")(b"", timeout=CALL_SECONDS)


def logged_rows(directory):
    """Returns the number of commits in the log, by region."""
    rows = Counter()
    for path in list(directory.rglob("*.meta")):
        for group in backup.Metadata.FromString(path.read_bytes()).file_groups:
            for part in group.data_files_info:
                rows[part.region_id] += part.number_of_entries if part.cf == "write" else 0
    return rows


def test_further_threads_take_the_ranges_that_wait(cluster, store, key, tmp_path):
    commit_mibs(cluster, key, 1)
    call = store.channel.unary_stream("/backup.Backup/backup", backup.BackupRequest.SerializeToString)
    # At this rate, no request ends during the test.
    request = backup.BackupRequest(
        cluster_id=cluster.id,
        start_key=key,
        end_key=key + b"~",
        end_version=cluster.timestamps(1),
        rate_limit=1024,
        storage_backend={"local": {"path": str(tmp_path)}},
    )

    def ranges():
        return [store.metric(f"basalt_backup_{state}_ranges") for state in ("running", "waiting")]

    with ExitStack() as stack:
        for _ in range(4):
            stack.callback(call(request, timeout=120).cancel)
        wait_for("one thread", lambda: ranges() == [1, 3])
        with changed(store, {"backup.num-threads": 3}):
            wait_for("three threads", lambda: ranges() == [3, 1])


@pytest.mark.parametrize(("scans", "order"), [(1, ["long", "empty"]), (2, ["empty", "long"])])
def test_a_scan_of_a_feed_waits_until_it_has_a_place(cluster, store, key, scans, order):
    checkpoint = cluster.timestamps(1)
    commit_mibs(cluster, key, 16)
    limits = {"cdc.incremental-scan-concurrency": 1, "cdc.incremental-scan-speed-limit": "1MiB"}
    with changed(store, limits), closing(Feed(cluster, key, checkpoint)) as feed:
        events = (event for response in feed.responses for event in response.events)
        assert next(events).entries.entries
        feed.requests.put(cdc.ChangeDataRequest(**{**feed.fields, "start_key": encoded(key + b"~")}, request_id=1))
        wait_for("a scan that waits", lambda: store.metric("basalt_cdc_waiting_scans") == 1)
        change(store, {"cdc.incremental-scan-concurrency": scans})
        ended = []
        while len(ended) < 2:
            if order[len(ended)] == "long":
                change(store, {"cdc.incremental-scan-speed-limit": 0})
            end = next(e for e in events if any(row.type == cdc.Event.INITIALIZED for row in e.entries.entries))
            ended.append("empty" if end.request_id else "long")
        assert ended == order


def test_a_log_flushes_at_a_shorter_interval(start, tmp_path):
    with start("online-log-flush", cores=1, config='log-backup.max-flush-interval = "1h"') as cluster:
        store = cluster.stores[0]
        start_br_log(cluster, tmp_path, cluster.timestamps(1))
        commit_rows(cluster, {b"k": b"v"})
        wait_for("a buffered row", lambda: store.metric("basalt_log_backup_buffered_bytes"))
        assert not logged_rows(tmp_path)
        change(store, {"log-backup.max-flush-interval": "1s"})
        wait_for("a flush", lambda: sum(logged_rows(tmp_path).values()) == 1)


def test_the_scans_of_a_log_follow_their_number_and_rate(start, tmp_path):
    with start("online-log-scans", cores=1, config='log-backup.max-flush-interval = "1s"') as cluster:
        store, start_ts, mibs = cluster.stores[0], cluster.timestamps(1), 16
        cluster.http("config", {"merge-schedule-limit": 0})
        cluster.split(b"b", b"c")
        for prefix in b"b", b"c":
            commit_mibs(cluster, prefix, mibs)

        def flushes():
            return store.metric("basalt_log_backup_flushes_total")

        def open_scans():
            return sum(rows < mibs * ROWS_PER_MIB for rows in logged_rows(tmp_path).values())

        change(store, {"log-backup.initial-scan-concurrency": 1, "log-backup.initial-scan-rate-limit": "1MiB"})
        start_br_log(cluster, tmp_path, start_ts)
        wait_for("two flushes", lambda: flushes() >= 2)
        assert open_scans() == 1
        change(store, {"log-backup.initial-scan-concurrency": 2})
        wait_for("a second scan beside the first", lambda: open_scans() == 2, 20)
        before = flushes()
        change(store, {"log-backup.initial-scan-rate-limit": 0})
        wait_for("the end of both scans", lambda: open_scans() == 0)
        # At the old rate, the rest would be spread over more than 30 flushes.
        assert flushes() - before < 20

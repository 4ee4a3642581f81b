"""Rate limits, flow control and intervals have their effect once they are changed on a running node.

A rate limit is shown by the least time that some work takes, which no slow machine can shorten.
"""

import os
import time
import urllib.request
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
from client.answers import commit, committed, is_empty, prewrite, put, records
from client.backups import succeeds, within
from client.cluster import CALL_SECONDS
from client.patience import wait_for
from client.protos import ImportStub, kv, pdpb, sst
from client.replicas import settle
from client.settings import change, changed
from test_cdc import Feed

# Nothing periodic happens by itself.
CONFIG = """
basalt = {gc-life-time = "0s", gc-poll-interval = "1h", compare-interval = "0s"}
raftstore = {pd-heartbeat-tick-interval = "1h", pd-store-heartbeat-tick-interval = "1h"}
"""


@pytest.fixture(scope="module")
def cluster(start):
    with start("online-limits", cores=1, config=CONFIG) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def store(cluster):
    return cluster.stores[0]


def commit_mibs(cluster, prefix, mibs=2):
    """Returns a timestamp before the commit."""
    first, rows = cluster.timestamps(2), {prefix + b"%03d" % n: os.urandom(16 << 10) for n in range(64 * mibs)}
    client = cluster.client(prefix)
    assert is_empty(client.ask(prewrite(first + 1, *(put(key, value) for key, value in rows.items()))))
    # A timestamp from before the prewrite could be below the region's resolved timestamp.
    assert not client.ask(commit(first + 1, cluster.timestamps(1), *rows)).HasField("error")
    return first


def compact(store):
    ImportStub(store.channel).Compact(sst.CompactRequest(output_level=-1), timeout=CALL_SECONDS)


@contextmanager
def at_least(seconds):
    started = time.monotonic()
    yield
    assert time.monotonic() - started >= seconds


def grows(read, by=1):
    before = read()
    wait_for("a counter to grow", lambda: read() >= before + by)


def test_backups_follow_their_rate_and_file_size(cluster, store, key, tmp_path):
    commit_mibs(cluster, key)

    def count_in_backup(name, settings):
        before = store.metric(f"basalt_backup_{name}_total")
        with changed(store, settings):
            succeeds(cluster, "backup", "--mode", "txn", "--rate-limit", "0", "-s", tmp_path / name, *within(key))
        return store.metric(f"basalt_backup_{name}_total") - before

    assert count_in_backup("throttled", {"basalt.backup-io-max-bytes-per-sec": "1MiB"}) > 0
    assert count_in_backup("files", {"backup.sst-max-size": "512KiB"}) > 2


def test_scans_of_feeds_follow_their_rate(cluster, store, key):
    before = commit_mibs(cluster, key)
    limits = {"cdc.incremental-scan-speed-limit": "1MiB"}
    with changed(store, limits), at_least(1), closing(Feed(cluster, key, before)) as feed:
        assert len(feed.read(cluster.timestamps(1))) > 128


def test_the_scrub_follows_its_interval_and_rate(cluster, store, key):
    commit_mibs(cluster, key)
    compact(store)
    with changed(store, {"basalt.scrub-interval": "1s", "basalt.scrub-max-bytes-per-sec": "1MiB"}):
        grows(lambda: store.metric("basalt_shard_scrubbed_bytes_total"))
        with at_least(0.5):
            grows(lambda: store.metric("basalt_shard_scrubbed_bytes_total"), 1 << 20)


def test_log_writes_follow_their_rate(store, client, key):
    with changed(store, {"basalt.log-writes-per-second": 25}), at_least(0.3):
        for _ in range(12):
            assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"v")))


def test_the_threads_of_compactions_start_and_end(store):
    def threads():
        names = []
        for task in Path(f"/proc/{store.pid}/task").iterdir():
            # A thread may end meanwhile.
            with suppress(OSError):
                names.append((task / "comm").read_text().strip())
        return names.count("rocksdb:high"), names.count("rocksdb:low")

    with changed(store, {"rocksdb.max-background-jobs": 8}):
        wait_for("further threads", lambda: threads() == (2, 6))
    wait_for("the default", lambda: threads() == (1, 3))


@pytest.mark.parametrize(
    ("name", "metric"),
    [
        ("raftstore.pd-heartbeat-tick-interval", "pd_region_heartbeats_total"),
        ("raftstore.pd-store-heartbeat-tick-interval", "pd_store_heartbeats_total"),
    ],
)
def test_heartbeats_follow_their_interval(cluster, store, name, metric):
    def count():
        with urllib.request.urlopen(f"http://{cluster.pd_address}/metrics", timeout=CALL_SECONDS) as response:
            return next(int(line.split()[-1]) for line in response if line.startswith(metric.encode()))

    with changed(store, {name: "20ms"}):
        grows(count, 10)


def test_the_resolved_timestamp_starts_to_advance(cluster, store):
    now = cluster.timestamps(1)
    with changed(store, {"resolved-ts.advance-ts-interval": "100ms"}):
        wait_for("a resolved timestamp", lambda: cluster.http("min-resolved-ts")["min_resolved_ts"] > now)


def test_gc_follows_its_interval_and_rate(cluster, store, own_region, key):
    rows = {key + b"%4000d" % number: b"v" for number in range(400)}
    first = cluster.timestamps(10)
    for offset in 0, 2:
        committed(own_region, first + offset, first + offset + 1, rows)
    cluster.pd.UpdateGCSafePoint(pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=first + 9))
    settings = {"basalt.gc-poll-interval": "100ms", "basalt.gc-io-max-bytes-per-sec": "1MiB"}
    with changed(store, {**settings, "gc.enable-compaction-filter": False}), at_least(1):
        wait_for("the safe point", lambda: store.metric("basalt_shard_gc_cleared_point") > first)
        compact(store)
        wait_for("a sweep", lambda: len(records(own_region, max(rows))) == 1)
    assert store.metric("basalt_shard_gc_filtered_total") == 0


def test_flow_control_follows_its_limits(start):
    with start("online-flow", cores=1, config='basalt = {replay-cap = "4MiB", log-segment-size = "1MiB"}') as cluster:
        store, client = cluster.stores[0], cluster.client(b"")
        # Compactions now fall behind, while flushes at the replay cap do not wait.
        change(store, {"basalt.background-io-max-bytes-per-sec": "1MiB"})
        while store.metric("basalt_shard_flushes_total") < 9:
            pairs = [kv.KvPair(key=os.urandom(8), value=os.urandom(64 << 10)) for _ in range(64)]
            client.ask(kv.RawBatchPutRequest(pairs=pairs))

        def expect(is_throttled, **limits):
            change(store, {f"storage.flow-control.{name.replace('_', '-')}": limits[name] for name in limits})
            wait_for(str(limits), lambda: (store.metric("basalt_shard_write_pressure_permille") > 0) == is_throttled)

        expect(True, l0_files_threshold=5)
        expect(False, enable=False)
        expect(False, enable=True, l0_files_threshold=1000)
        expect(True, soft_pending_compaction_bytes_limit=1, hard_pending_compaction_bytes_limit=2)
        assert client.ask(kv.RawPutRequest(key=b"k", value=b"v")).region_error.HasField("server_is_busy")
        change(store, {"basalt.background-io-max-bytes-per-sec": 0})


def test_snapshots_and_comparisons_follow_their_limits(start):
    with start("online-replicas", nodes=3, cores=1, config='basalt.compare-interval = "0s"') as cluster:
        settle(cluster)
        commit_mibs(cluster, b"k", 3)

        def total(metric):
            return sum(store.metric(metric) for store in cluster.stores)

        def replicas(count):
            cluster.http("config", {"max-replicas": count})
            wait_for("the replicas", lambda: len(cluster.place(b"k").region.peers) == count)

        for store in cluster.stores:
            limits = {"basalt.compare-max-bytes-per-sec": "1MiB", "server.snap-io-max-bytes-per-sec": "1MiB"}
            change(store, {**limits, "raftstore.pd-heartbeat-tick-interval": "100ms"})
        with at_least(2), ExitStack() as stack:
            for store in cluster.stores:
                stack.enter_context(changed(store, {"basalt.compare-interval": "1s"}))
            wait_for("a comparison", lambda: total("basalt_compare_regions_total") > 0)
        replicas(2)
        ingests = total("basalt_shard_ingests_total")
        with at_least(2):
            replicas(3)
            wait_for("a snapshot", lambda: total("basalt_shard_ingests_total") > ingests)

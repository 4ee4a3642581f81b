"""The `ChangeData` service, and `basalt ctl watch`."""

import json
import queue
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice

import grpc
import pytest
from client.answers import committed, is_empty, records
from client.calls import commit, delete, flush, heart_beat, prewrite, put
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import ImportStub, cdc, kv, pdpb, sst

Event = cdc.Event
LONG = b"x" * 300
CONFIG = """
cdc = {min-ts-interval = "20ms", sink-memory-quota = "16MiB"}
basalt = {gc-poll-interval = "100ms", gc-life-time = "0s"}
"""


class Feed:
    """One subscription to the keys with a prefix, on its own connection."""

    def __init__(self, cluster, prefix, checkpoint=None, version="8.5.0", headers=(), **fields):
        client, self.requests = cluster.client(prefix), queue.Queue()
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0)]
        self.channel = grpc.insecure_channel(client.store.address, options)
        call = self.channel.stream_stream(
            "/cdcpb.ChangeData/EventFeedV2", cdc.ChangeDataRequest.SerializeToString, cdc.ChangeDataEvent.FromString
        )
        self.responses = call(iter(self.requests.get, None), 120, [("features", "stream-multiplexing"), *headers])
        defaults = {
            "header": {"cluster_id": cluster.header.cluster_id, "ticdc_version": version},
            "region_id": client.context.region_id,
            "region_epoch": client.context.region_epoch,
            "checkpoint_ts": checkpoint or cluster.timestamps(1),
            "start_key": encoded(prefix),
            "end_key": encoded(prefix + b"\xff"),
        }
        self.fields = {**defaults, **fields}
        self.requests.put(cdc.ChangeDataRequest(**self.fields))

    def read(self, ts=2**63):
        """Returns the rows until `ts` is resolved, or the name of the error that comes first."""
        rows = []
        for response in self.responses:
            for event in response.events:
                if event.HasField("error"):
                    return event.error.ListFields()[0][0].name
                rows += [(row.type, row.value, row.old_value) for row in event.entries.entries]
            if max([response.resolved_ts.ts, *(event.resolved_ts for event in response.events)]) >= ts:
                return rows
        raise AssertionError("the stream has ended")

    def close(self):
        self.requests.put(None)
        self.channel.close()


@pytest.fixture(scope="module")
def cluster(start):
    with start("cdc", config=CONFIG) as cluster:
        yield cluster


def write(cluster, *mutations):
    request = prewrite(cluster.timestamps(2) + 1, *mutations, try_one_pc=True)
    return wait_for("a commit", lambda: cluster.client(mutations[0].key).ask(request).one_pc_commit_ts)


def watch(ctl, start, end, *arguments):
    lines = ctl("watch", "--from", str(start), "--until", str(end), *arguments).splitlines()
    assert json.loads(lines[-1]) == {"resolved_ts": str(end)}
    return [line for line in map(json.loads, lines) if "key" in line]


@pytest.mark.parametrize("version", ["8.5.0", "4.0.0"])
def test_a_scan_is_followed_by_the_flushes_of_pipelined_dml(cluster, client, key, version):
    checkpoint = write(cluster, put(key, b"1"))
    write(cluster, put(key, LONG))
    start = cluster.timestamps(2) + 1
    assert is_empty(client.ask(flush(start, 1, put(key, b"2"))))
    with closing(Feed(cluster, key, checkpoint, version)) as feed:
        scanned = [(Event.PREWRITE, b"2", LONG), (Event.COMMITTED, LONG, b"1"), (Event.INITIALIZED, b"", b"")]
        assert feed.read(start) == scanned
        assert is_empty(client.ask(flush(start, 2, put(key, LONG * 2))))
        client.ask(heart_beat(start, key, 1_000_000))
        commit_ts = cluster.timestamps(1)
        for _ in range(2):
            client.ask(commit(start, commit_ts, key))
        assert feed.read(cluster.timestamps(1)) == [(Event.PREWRITE, LONG * 2, LONG), (Event.COMMIT, b"", b"")]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"kv_api": "RawKV"}, "compatibility"),
        ({"end_key": encoded(b"\0")}, "compatibility"),
        ({"region_id": 1 << 40}, "region_not_found"),
        ({"region_epoch": {"version": 1 << 40}}, "epoch_not_match"),
        ({"header": {"cluster_id": 1, "ticdc_version": "8.5.0"}}, "cluster_id_mismatch"),
    ],
)
def test_a_bad_registration_gets_an_error(cluster, key, fields, error):
    with closing(Feed(cluster, key, **fields)) as feed:
        assert feed.read() == error


def test_a_client_that_does_not_read_loses_only_its_own_subscription(cluster, key):
    with closing(Feed(cluster, key)) as stalled, closing(Feed(cluster, key)) as feed:
        assert stalled.read(1) == feed.read(1) == [(Event.INITIALIZED, b"", b"")]
        for number in range(40):
            value = bytes([number]) * (512 << 10)
            assert feed.read(write(cluster, put(key + value[:1], value))) == [(Event.COMMITTED, value, b"")]
        assert stalled.read() == "congested"
    wait_for("the end of both", lambda: cluster.stores[0].metric("basalt_cdc_subscriptions") == 0)


def test_a_checkpoint_that_gc_has_passed_is_refused(start, key):
    # These commits would be late on a node that has served a feed.
    with start("cdc-gc") as cluster:
        client = cluster.client(key)
        committed(client, 9, 10, {key: b"old"})
        committed(client, 19, 20, {key: b"new"})
        cluster.pd.UpdateGCSafePoint(pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=30))
        wait_for("a sweep", lambda: len(records(client, key)) == 1)
        with closing(Feed(cluster, key, 5)) as feed:
            assert feed.read() == "compatibility"
        assert "GC has passed" in Ctl(cluster.pd_address, "--txn").error("watch", "--from", "5")


def test_a_scan_respects_the_tombstones_of_the_ssts_that_it_skips(start):
    with start("cdc-ssts", keeps_data=True) as cluster:
        checkpoint = write(cluster, *(put(b"k%04d" % number) for number in range(5000)))
        ImportStub(cluster.stores[0].channel).Compact(sst.CompactRequest(output_level=-1), timeout=60)
        last = write(cluster, put(b"k0000", b"new"), put(b"k4999", b"deleted"))
    with start("cdc-ssts", keeps_data=True) as cluster:
        assert is_empty(cluster.client(b"k").ask(kv.DeleteRangeRequest(start_key=b"k4999", end_key=b"l")))
    with start("cdc-ssts") as cluster, closing(Feed(cluster, b"k", checkpoint)) as feed:
        assert feed.read(last) == [(Event.COMMITTED, b"new", b"v"), (Event.INITIALIZED, b"", b"")]


def test_watch_sorts_across_regions_and_resolves_abandoned_locks(cluster, key):
    ctl, name, start = Ctl(cluster.pd_address, "--txn"), key.decode(), cluster.timestamps(1)
    cluster.split(key, key + b"m")
    cluster.client(key).ask(prewrite(cluster.timestamps(1), put(key + b"dead"), lock_ttl=1))
    times = [str(write(cluster, each)) for each in (put(key + b"z", b"\xff"), put(key, b"a\n"), delete(key + b"z"))]
    expected = [
        {"commit_ts": times[0], "op": "put", "key": name + "z", "value_hex": "ff"},
        {"commit_ts": times[1], "op": "put", "key": name, "value": "a\n"},
        {"commit_ts": times[2], "op": "delete", "key": name + "z", "old_value_hex": "ff"},
    ]
    assert watch(ctl, start, times[2], name, name + "~") == expected
    assert watch(ctl, times[0], times[1], name, name + "~") == expected[1:2]
    assert "add --txn" in Ctl(cluster.pd_address).error("watch")


def test_watch_reads_a_backlog_beyond_its_memory(cluster, key):
    ctl, start = Ctl(cluster.pd_address, "--txn"), cluster.timestamps(1)
    times = [str(write(cluster, put(key + b"%d" % number, LONG * 1000))) for number in range(12)]
    assert [line["commit_ts"] for line in watch(ctl, start, times[-1], "--sort-memory", "1")] == times


def test_watch_has_the_raw_writes_after_its_first_line(start):
    with start("cdc-v2", api_version=kv.V2, config="[storage]\napi-version = 2\n") as cluster:
        ctl = Ctl(cluster.pd_address)
        # This leaves the node a batch of timestamps from before the watch.
        ctl("put", "k", "before")
        command = [*ctl.command, "watch", "--until", str(cluster.timestamps(1) + (120_000 << 18))]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert "resolved_ts" in json.loads(process.stdout.readline())
                ctl("put", "k", "after")
                ctl("delete", "k")
                changes = ((line["key"], line.get("value")) for line in map(json.loads, process.stdout) if "op" in line)
                assert [next(changes), next(changes)] == [("k", "after"), ("k", None)]
            finally:
                process.kill()


def test_a_backlog_does_not_hold_up_another_feed(start):
    config = 'cdc = {incremental-scan-concurrency = 1, incremental-scan-speed-limit = "1MiB"}'
    with start("cdc-backlog", config=config) as cluster:
        since, store = cluster.timestamps(1), cluster.stores[0]
        for number in range(200):
            write(cluster, put(b"old%03d" % number, bytes(200_000)))
        with ThreadPoolExecutor() as pool, closing(Feed(cluster, b"old", since)) as backlog:
            pool.submit(backlog.read, since)
            wait_for("its scan", lambda: store.metric("basalt_cdc_rows_total"))
            with closing(Feed(cluster, b"new")) as feed:
                assert feed.read(1) == [(Event.INITIALIZED, b"", b"")]
            assert store.metric("basalt_cdc_rows_total") < 200


def test_watch_resolves_more_abandoned_locks_than_the_quota_holds(cluster, key):
    start = cluster.timestamps(1)
    for batch in range(10):
        puts = [put(key + b"%d-%4000d" % (batch, number)) for number in range(250)]
        assert not cluster.client(key).ask(prewrite(start, *puts, primary=key, lock_ttl=1)).errors
    assert watch(Ctl(cluster.pd_address, "--txn"), start, cluster.timestamps(1), key.decode(), key.decode() + "~") == []


def test_the_interval_changes_at_run_time(start):
    with start("cdc-online", config='cdc.min-ts-interval = "10ms"') as cluster:
        changes = {"cdc.min-ts-interval": "1s"}
        urllib.request.urlopen(f"{cluster.stores[0].status}/config", json.dumps(changes).encode(), timeout=30).close()
        with closing(Feed(cluster, b"k")) as feed:
            times = list(islice(filter(None, (response.resolved_ts.ts >> 18 for response in feed.responses)), 5))
        assert times[-1] - times[0] > 2000


def test_a_stream_of_many_tables_skips_rounds(cluster, key):
    with closing(Feed(cluster, key)) as feed:
        for table in range(1, 500):
            feed.requests.put(cdc.ChangeDataRequest(**feed.fields, request_id=table))
        rounds = (each.resolved_ts.ts >> 18 for each in feed.responses if each.resolved_ts.request_id == 499)
        # The stream counts its tables every 2 s.
        counted = next(rounds) + 3000
        times = list(islice((ms for ms in rounds if ms > counted), 6))
        assert times[-1] - times[0] > 3000

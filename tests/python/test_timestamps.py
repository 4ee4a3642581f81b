"""Timestamps that clients cannot have, and a placement driver that does not answer. The clusters are these tests' own:
they raise `max_ts`, or stop processes."""

import grpc
import pytest

from client import calls
from client.answers import abort_of, committed, only, region_error, stored
from client.calls import MAX, get, prewrite, put, scan_lock
from client.cluster import CALL_SECONDS
from client.codec import compose, encoded
from client.ctl import Ctl
from client.every import READS_AT, requests
from client.process import stopped
from client.protos import ImportStub, kv, pdpb, sst

HOUR_MS = 3_600_000
OF_RESOLVERS = ["KvScanLock", "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvCleanup"]


@pytest.fixture(scope="module")
def cluster(start):
    with start("timestamps") as cluster:
        yield cluster


@pytest.mark.parametrize("name", READS_AT)
def test_a_timestamp_of_the_future_is_refused(cluster, client, key, name):
    future = cluster.timestamps(1) + compose(HOUR_MS)
    error = region_error(client.ask(requests(key, future)[name]))
    # Clients look for these words.
    assert "invalid max_ts update" in error.message
    assert stored(client, key) == kv.MvccInfo()


@pytest.mark.parametrize("future", [2**63, MAX])
def test_a_future_lock_of_an_older_release_can_be_discarded(cluster, client, key, future):
    # A lock's type, primary key, start timestamp and TTL. The numbers are varints, as in protobuf.
    lock = b"D\x02p" + kv.GetRequest(version=future).SerializeToString()[1:] + b"\x01"
    assert client.ask(kv.RawPutRequest(cf="lock", key=encoded(key), value=lock)) == kv.RawPutResponse()
    assert stored(client, key).lock.start_ts == future
    ctl, resolve = Ctl(cluster.pd_address), ["gc", "resolve", str(future)]
    assert "add `--force rollback`" in ctl.error(*resolve, "--force", "commit")
    assert ctl.json(*resolve, "--force", "rollback")["forced"] == 1
    assert stored(client, key) == kv.MvccInfo()


def test_a_future_rollback_leaves_its_key_writable(cluster, client, key):
    assert client.ask(calls.resolve(cluster.timestamps(1) + compose(HOUR_MS), 0, key)) == kv.ResolveLockResponse()
    committed(client, cluster.timestamps(1), cluster.timestamps(1), {key: b"v"})


def test_what_was_refused_raises_nothing(cluster, client, key):
    now = cluster.timestamps(1)
    answer = client.ask(prewrite(now, put(key), use_async_commit=True))
    assert only(answer, "min_commit_ts") < now + compose(HOUR_MS)


@pytest.fixture(scope="module")
def drifted(start):
    """A cluster whose `max_ts` may be ahead of PD, which makes its async commits fall back to two phases."""
    with start("drifted", cores=1) as cluster:
        yield cluster


@pytest.mark.parametrize("name", READS_AT)
def test_a_clock_that_is_a_little_ahead_is_no_reason_to_refuse(drifted, key, name):
    client, soon = drifted.client(key), drifted.timestamps(1) + compose(30_000)
    client = client.using(request_origin=kv.RequestOriginTiDB) if name in OF_RESOLVERS else client
    assert not client.ask(requests(key, soon)[name]).HasField("region_error")


def test_only_tidb_resolves_locks_ahead_of_the_placement_driver(start, key):
    with start("resolvers") as cluster:
        client = cluster.client(key)
        for name in OF_RESOLVERS:
            assert not client.ask(requests(key, cluster.timestamps(1))[name]).HasField("region_error")
            error = region_error(client.ask(requests(key, cluster.timestamps(1) + compose(30_000))[name]))
            assert "invalid max_ts update" in error.message
        answer = client.ask(prewrite(cluster.timestamps(1), put(key), try_one_pc=True))
        assert only(answer, "one_pc_commit_ts") <= cluster.timestamps(1)
        now = cluster.timestamps(1)
        with stopped(cluster.pd_pid):
            assert client.ask(scan_lock(now)) == kv.ScanLockResponse()


def test_no_timestamp_of_the_far_future_is_stored(cluster, client, key):
    now = cluster.timestamps(1)
    refused = [calls.batch_rollback(MAX, key), calls.check_status(MAX, key, rollback_if_not_exist=True)]
    for future in (now + compose(HOUR_MS), MAX):
        refused += [
            prewrite(future, put(key)),
            prewrite(now, put(key), try_one_pc=True, min_commit_ts=future),
            calls.pessimistic_prewrite(now, future, put(key)),
            calls.pessimistic_lock(now, future, key),
            calls.pessimistic_lock(now, now, key, min_commit_ts=future),
            calls.flush(now, 1, put(key), min_commit_ts=future),
            kv.TxnHeartBeatRequest(start_version=now, primary_lock=key, min_commit_ts=future),
            calls.commit(now, future, key),
        ]
    for request in refused:
        abort_of(client.ask(request), "ahead of PD")
    assert "ahead of PD" in client.ask(calls.prepare_flashback(now, now + compose(HOUR_MS), key, key + b"z")).error
    assert stored(client, key) == kv.MvccInfo()


def test_nothing_is_imported_into_the_far_future(cluster, client, key):
    meta = sst.SSTMeta(uuid=b"u" * 16, region_id=client.context.region_id, region_epoch=client.context.region_epoch)
    batch = sst.WriteBatch(commit_ts=cluster.timestamps(1) + compose(HOUR_MS), pairs=[sst.Pair(key=key, value=b"v")])
    chunks = [sst.WriteRequest(meta=meta), sst.WriteRequest(batch=batch)]
    with pytest.raises(grpc.RpcError, match="ahead of PD"):
        ImportStub(client.store.channel).Write(iter(chunks), timeout=CALL_SECONDS)


def test_a_resolved_timestamp_of_the_future_is_refused(cluster):
    future = cluster.timestamps(1) + compose(HOUR_MS)
    report = pdpb.ReportMinResolvedTsRequest(header=cluster.header, store_id=cluster.stores[0].id)
    report.min_resolved_ts = future
    assert "ahead of PD" in cluster.pd.ReportMinResolvedTS(report, timeout=CALL_SECONDS).header.error.message


def test_the_newest_of_all_raises_nothing(cluster, client, key):
    assert client.ask(get(key, MAX)) == kv.GetResponse(not_found=True)
    client.ask(scan_lock(MAX))
    client.ask(requests(key, 10)["KvGet"])
    now = cluster.timestamps(1)
    answer = client.ask(prewrite(now, put(key), use_async_commit=True))
    assert only(answer, "min_commit_ts") < now + compose(60_000)


@pytest.mark.parametrize("how", ["use_async_commit", "try_one_pc"])
def test_a_leader_that_stays_picks_commit_timestamps_without_the_placement_driver(start, key, how):
    with start(f"silent-{how}") as cluster:
        client = cluster.client(key)
        # The first one waits until the new leader has synced max_ts.
        assert only(client.ask(prewrite(10, put(key + b"first"), use_async_commit=True)), "min_commit_ts")
        read_at = cluster.timestamps(1)
        assert client.ask(get(key, read_at)) == kv.GetResponse(not_found=True)
        with stopped(cluster.pd_pid):
            answer = client.ask(prewrite(11, put(key), **{how: True}))
            assert only(answer, "one_pc_commit_ts" if how == "try_one_pc" else "min_commit_ts") > read_at


def test_plain_commits_of_a_node_that_has_just_started_need_no_placement_driver(start, key):
    with start("silent-start") as cluster:
        client = cluster.client(key)
        with stopped(cluster.pd_pid):
            committed(client, 10, 15, {key: b"v"})

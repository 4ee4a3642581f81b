"""No client's safe point or lock harms another keyspace, and `basalt ctl gc` repairs what older releases accepted."""

import json
import subprocess
import time
from pathlib import Path

import grpc
import pytest
from client.answers import is_empty, lock_of, records
from client.backups import ask
from client.calls import commit, get, pessimistic_lock, prewrite, put, scan_lock
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import EtcdStub, etcd, kv, pdpb
from test_rest_input import ok

CONFIG = """
storage.api-version = 2
raftstore.pd-store-heartbeat-tick-interval = "1s"
basalt.gc-poll-interval = "100ms"
"""
CLIENT_GC = CONFIG + 'basalt.gc-life-time = "0s"\n'
NODE_GC = CONFIG + 'basalt.gc-life-time = "1s"\nsecurity.redact-info-log = true\n'
SHOP, BANK = b"x\0\0\0", b"x\0\0\1"
SAVED = "/tidb/store/gcworker/saved_safe_point"


def with_bank(cluster):
    Ctl(cluster.pd_address)("keyspace", "create", "bank")
    wait_for("the keyspace's region", lambda: cluster.place(BANK).region.end_key == encoded(b"x\0\0\2"))
    return cluster


@pytest.fixture(scope="module")
def cluster(start):
    with start("safe-points", api_version=kv.V2, config=CLIENT_GC) as cluster:
        yield with_bank(cluster)


def collect(cluster, safe_point=None):
    request = pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=safe_point or cluster.timestamps(1))
    cluster.pd.UpdateGCSafePoint(request, timeout=CALL_SECONDS)


def hold(cluster, service, ts):
    fields = {"service_id": service, "TTL": 2**63 - 1, "safe_point": ts}
    request = pdpb.UpdateServiceGCSafePointRequest(header=cluster.header, **fields)
    return cluster.pd.UpdateServiceGCSafePoint(request, timeout=CALL_SECONDS).min_safe_point


def etcd_put(cluster, key, value):
    EtcdStub(cluster.pd_channel).Put(etcd.PutRequest(key=key.encode(), value=str(value).encode()), timeout=CALL_SECONDS)


def lock(cluster, start, key, primary, lock_ttl=1, **fields):
    assert is_empty(ask(cluster, key, prewrite(start, put(key), primary=primary, lock_ttl=lock_ttl, **fields)))


def finish(cluster, start, key, commit_ts=None):
    assert not ask(cluster, key, commit(start, commit_ts or cluster.timestamps(1), key)).HasField("error")


def write(cluster, key, times=2):
    for _ in range(times):
        lock(cluster, start := cluster.timestamps(1), key, key)
        finish(cluster, start, key)


def read(cluster, key):
    return ask(cluster, key, get(key, cluster.timestamps(1)))


def versions(cluster, key):
    return len(records(cluster.client(key), key))


def wait_for_gc(cluster, key):
    wait_for("a sweep", lambda: versions(cluster, key) == 1)


def problems(cluster):
    report = json.loads(Ctl(cluster.pd_address).run("health", "--json").stdout)
    return " ".join(problem["message"] for problem in report["problems"])


def leave_bad_lock(cluster, primary):
    """Commits a primary below the `min_commit_ts` of one of its secondaries, and overwrites it."""
    start = cluster.timestamps(3)
    for suffix, min_commit_ts in (b"", 0), (b"bad", start + 2), (b"good", 0):
        lock(cluster, start, primary + suffix, primary, min_commit_ts=min_commit_ts)
    finish(cluster, start, primary, start + 1)
    write(cluster, primary)
    return start


def test_a_client_that_resolves_no_locks_tears_no_commit(cluster, key):
    payer, payee, start = BANK + key, BANK + key + b"payee", cluster.timestamps(1)
    lock(cluster, start, payer, payer)
    lock(cluster, start, payee, payer)
    finish(cluster, start, payer)
    write(cluster, payer)
    collect(cluster)
    wait_for_gc(cluster, payer)
    assert read(cluster, payee).value == b"v"


def test_a_running_transaction_holds_only_its_keyspace_and_commits(cluster, key):
    lock(cluster, start := cluster.timestamps(1), BANK + key + b"slow", BANK + key + b"slow", lock_ttl=600_000)
    write(cluster, BANK + key)
    write(cluster, SHOP + key)
    collect(cluster)
    wait_for_gc(cluster, SHOP + key)
    assert f"keyspace 1 is held: transaction {start}" in Ctl(cluster.pd_address)("gc")
    assert versions(cluster, BANK + key) == 2
    finish(cluster, start, BANK + key + b"slow")
    wait_for_gc(cluster, BANK + key)


def test_locks_that_fill_several_pages_are_resolved(cluster, key):
    client, shared, first = cluster.client(SHOP), SHOP + key, cluster.timestamps(301)
    for start in range(first, first + 300):
        request = pessimistic_lock(start, start, shared, primary=shared + b"p", lock_ttl=1)
        request.mutations[0].op = kv.SharedPessimisticLock
        assert not client.ask(request).errors
    assert is_empty(client.ask(prewrite(first + 300, *(put(shared + b"%d" % n) for n in range(600)), lock_ttl=1)))
    write(cluster, shared + b"z")
    collect(cluster)
    wait_for_gc(cluster, shared + b"z")
    assert not client.ask(scan_lock(first + 300, shared, shared + b"z")).locks


@pytest.mark.parametrize(("last", "is_committed"), [(b"c", False), (b"c", True), (b"a", False)])
def test_a_lock_follows_a_primary_that_names_another(cluster, key, last, is_committed):
    prefix, start = SHOP + key, cluster.timestamps(1)
    lock(cluster, start, prefix + b"a", prefix + b"b")
    lock(cluster, start, prefix + b"b", prefix + last)
    if is_committed:
        lock(cluster, start, prefix + last, prefix + last)
        finish(cluster, start, prefix + last)
    collect(cluster)
    wait_for("the lock to go", lambda: not lock_of(cluster.client(prefix), prefix + b"a"), 20)
    expected = kv.GetResponse(value=b"v") if is_committed else kv.GetResponse(not_found=True)
    assert read(cluster, prefix + b"a") == read(cluster, prefix + b"b") == expected


@pytest.mark.parametrize(("outcome", "value"), [("commit", b"v"), ("rollback", b"")])
def test_a_bad_lock_is_named_and_can_be_removed(cluster, key, outcome, value):
    ctl, primary = Ctl(cluster.pd_address), SHOP + key
    start = leave_bad_lock(cluster, primary)
    collect(cluster)
    message = wait_for("a problem", lambda: problems(cluster), 20)
    assert (primary + b"bad").hex().upper() in message
    assert f"basalt ctl gc resolve {start}" in message
    assert "--force commit" in ctl.error("gc", "resolve", str(start))
    assert ctl.json("gc", "resolve", str(start), "--force", outcome)["forced"] == 1
    wait_for_gc(cluster, primary)
    assert [read(cluster, primary + suffix).value for suffix in (b"bad", b"good")] == [value, b"v"]
    wait_for("health", lambda: not problems(cluster))


def test_every_way_to_set_a_harmful_safe_point_is_refused(cluster):
    future, pd, fields = time.time_ns(), cluster.pd, {"header": cluster.header, "keyspace_id": 1}
    worker = {"service_id": b"gc_worker", "ttl": 2**63 - 1}
    hold(cluster, b"feed", cluster.timestamps(1))
    for cause, call, *arguments in [
        ("newest", collect, cluster, future),
        ("newest", hold, cluster, b"gc_worker", future),
        ("newest", pd.UpdateGCSafePointV2, pdpb.UpdateGCSafePointV2Request(safe_point=future, **fields)),
        (
            "newest",
            pd.UpdateServiceSafePointV2,
            pdpb.UpdateServiceSafePointV2Request(safe_point=future, **fields, **worker),
        ),
        ("newest", etcd_put, cluster, SAVED, future),
        ("newest", etcd_put, cluster, "/keyspaces/tidb/1" + SAVED, future),
        ("newest", etcd_put, cluster, f"/pd/{cluster.id}/gc/safe_point", f"{future:x}"),
        ("digits", etcd_put, cluster, SAVED, "yesterday"),
        ("barrier feed", etcd_put, cluster, SAVED, cluster.timestamps(1)),
    ]:
        with pytest.raises(grpc.RpcError, match=cause):
            call(*arguments)
    # Field 3 is the target in this message too.
    request = pdpb.UpdateGCSafePointV2Request(header=cluster.header, safe_point=future).SerializeToString()
    for method in "AdvanceTxnSafePoint", "AdvanceGCSafePoint":
        assert b"newest" in cluster.pd_channel.unary_unary(f"/pdpb.PD/{method}")(request, timeout=CALL_SECONDS)

    Ctl(cluster.pd_address)("gc", "release", "feed")
    collect(cluster, now := cluster.timestamps(1))
    etcd_put(cluster, SAVED, 1)
    assert hold(cluster, b"late", now - 1) == now


def test_a_release_spares_the_same_service_of_another_keyspace(start):
    with start("release", api_version=kv.V2, config=CLIENT_GC) as cluster:
        ctl, now = Ctl(cluster.pd_address), cluster.timestamps(1)
        keyspace = {"name": "bank", "config": {"gc_management_type": "keyspace_level"}}
        ok(cluster.pd_address, "POST /pd/api/v2/keyspaces", keyspace)
        hold(cluster, b"feed", now)
        fields = {"keyspace_id": 1, "service_id": b"feed", "ttl": 600, "safe_point": now}
        request = pdpb.UpdateServiceSafePointV2Request(header=cluster.header, **fields)
        cluster.pd.UpdateServiceSafePointV2(request, timeout=CALL_SECONDS)
        assert "--scope with one of: 1, cluster" in ctl.error("gc", "release", "feed")
        ctl("gc", "release", "feed", "--scope", "cluster")
        assert [point["keyspace"] for point in ctl.json("gc")["points"] if "feed" in point["name"]] == [1]


def test_the_nodes_collect_beside_a_bad_lock_and_a_tidb_in_a_keyspace(start):
    with start("node-gc", api_version=kv.V2, config=NODE_GC) as cluster:
        ctl, oldest = Ctl(with_bank(cluster).pd_address), "/keyspaces/tidb/1/tidb/server/minstartts/a"
        etcd_put(cluster, "/keyspaces/tidb/1/tidb/ddl/global_schema_version", 1)
        etcd_put(cluster, oldest, 1)
        bad = leave_bad_lock(cluster, SHOP + b"secret")
        lock(cluster, cluster.timestamps(1), SHOP + b"z", SHOP + b"z")
        write(cluster, BANK + b"k")
        lock(cluster, running := cluster.timestamps(1), BANK + b"sql", BANK + b"sql")
        etcd_put(cluster, oldest, running)
        wait_for("GC", lambda: cluster.stores[0].metric("basalt_shard_gc_safe_point", min) == running, 30)
        wait_for_gc(cluster, BANK + b"k")
        finish(cluster, running, BANK + b"sql")
        assert (versions(cluster, SHOP + b"secret"), lock_of(cluster.client(SHOP), SHOP + b"z")) == (3, None)
        message = wait_for("a problem", lambda: problems(cluster))
        assert f"transaction {bad} has a lock on key ?" in message
        assert b"secret".hex().upper() not in message + ctl("gc")


@pytest.mark.parametrize("was_cleared", [False, True])
def test_a_future_safe_point_of_an_older_release_is_ignored_and_reset(folder, start, was_cleared):
    data = folder / f"ahead-{was_cleared}" / "data"
    data.mkdir(parents=True)
    subprocess.run(["tar", "-C", data, "-xf", Path(__file__).parent / "released/safe-point-ahead.tar.xz"], check=True)
    with start(data.parent.name, api_version=kv.V2, config=CLIENT_GC) as cluster:
        ctl = Ctl(cluster.pd_address)
        record = {"format": 1, "obstacles": [], "resolver": None, "attempted": 0, "attempts": 0}
        cleared = {"cluster": cluster.timestamps(1) if was_cleared else 0, "keyspaces": {}}
        etcd_put(cluster, "/basalt/gc/clearance", json.dumps({**record, "cleared": cleared}))
        write(cluster, SHOP + b"k")
        written = cluster.timestamps(1)
        time.sleep(0.5)  # Several polls, which give the nodes a later timestamp as their safe point.
        wait_for("a problem", lambda: "ctl gc reset-safe-point" in problems(cluster), 20)
        assert versions(cluster, SHOP + b"k") == 2
        assert [len(ctl.json("gc", "reset-safe-point")["changes"]) for _ in range(2)] == [2, 0]
        now = cluster.timestamps(1)
        assert hold(cluster, b"backup", now) < now
        collect(cluster, written if was_cleared else now)
        wait_for_gc(cluster, SHOP + b"k")
        wait_for("health", lambda: not problems(cluster))

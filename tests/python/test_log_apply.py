"""What `br restore point` needs of the nodes: `Apply`, and a way to stop GC."""

import hashlib
import json
import urllib.request

from client.answers import records
from client.backups import read
from client.calls import mvcc
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.process import stopped
from client.protos import ImportStub, pdpb, sst
from client.replicas import followers, settle
from client.s3 import Bucket

CLEARED_POINT = "basalt_shard_gc_cleared_point"
CONFIG = """
basalt = {gc-poll-interval = "100ms", gc-life-time = "0s"}
raftstore.pd-store-heartbeat-tick-interval = "1s"
"""


def apply(cluster, directory, versions, rule=None, **fields):
    """Applies write records, each given with its key and commit timestamp. Returns the error."""
    pairs = [(encoded(key) + (2**64 - 1 - ts).to_bytes(8, "big"), record) for key, ts, record in versions]
    part = b"".join(len(field).to_bytes(4, "little") + field for pair in pairs for field in pair)
    (directory / "log").write_bytes(b"abc" + part + b"def")
    place = {"name": "log", "range_offset": 3, "range_length": len(part), "sha256": hashlib.sha256(part).digest()}
    meta, client = {**place, "cf": "write", "restore_ts": 100, **fields}, cluster.client(versions[0][0])
    request = sst.ApplyRequest(meta=meta, rewrite_rule=rule, storage_backend={"local": {"path": str(directory)}})
    return ImportStub(client.store.channel).Apply(client.filled(request), timeout=30).error.message


def set_ratio(store, ratio):
    body = json.dumps({"gc.ratio-threshold": ratio}).encode()
    urllib.request.urlopen(f"{store.status}/config", body, timeout=30).close()


def raise_safe_point(cluster, ts):
    cluster.pd.UpdateGCSafePoint(pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=ts))
    wait_for("the safe point", lambda: all(node.metric(CLEARED_POINT, min) == ts for node in cluster.stores))


def test_apply_selects_and_rewrites_versions(cluster, own_region, key, tmp_path):
    fenced = b"P\x09v\x01xRF" + (200).to_bytes(8, "big")
    versions = [(b"a1", 10, fenced), (b"a1", 200, b"D\x70"), (b"a2", 4, b"P\x03v\x01y"), (b"a3", 20, b"R\x14")]
    versions = [(key + name, ts, record) for name, ts, record in [*versions, (b"a4", 10, fenced)]]
    rule = {"old_key_prefix": key + b"a", "new_key_prefix": key + b"b"}
    assert "altered" in apply(cluster, tmp_path, versions, sha256=b"wrong")
    assert "old prefix" in apply(cluster, tmp_path, versions, {"old_key_prefix": b"other"})
    assert "column family" in apply(cluster, tmp_path, versions, cf="lock")
    assert not apply(cluster, tmp_path, versions, rule, start_ts=5, end_key=encoded(key + b"b4"))
    assert (read(cluster, key), records(own_region, key + b"b3")) == ({key + b"b1": b"x"}, [])
    assert not apply(cluster, tmp_path, versions, rule, is_delete=True)
    assert read(cluster, key) == {}


def test_a_stopped_gc_revives_no_row_even_across_a_restart(start, tmp_path):
    with start("gc-stop", config=CONFIG, keeps_data=True) as cluster:
        set_ratio(cluster.stores[0], "-1.0")
        assert not apply(cluster, tmp_path, [(b"row", 30, b"D\x1d"), (b"row", 20, b"P\x13v\x01x")])
        raise_safe_point(cluster, 50)
    with start("gc-stop", config=CONFIG) as cluster:
        raise_safe_point(cluster, 60)
        ImportStub(cluster.stores[0].channel).Compact(sst.CompactRequest(output_level=-1), timeout=60)
        wait_for("a warning", lambda: "runs no GC" in Ctl(cluster.pd_address).run("health").stdout)
        assert not apply(cluster, tmp_path, [(b"row", 10, b"P\x09v\x01x")])
        assert (read(cluster, b"row"), len(records(cluster.client(b"row"), b"row"))) == ({}, 3)
        set_ratio(cluster.stores[0], 1.1)
        wait_for("a sweep", lambda: not records(cluster.client(b"row"), b"row"))


def test_a_replica_that_may_lag_does_not_resume_gc(start, folder, tmp_path):
    with start("gc-resume", nodes=3, config=CONFIG) as cluster:
        settle(cluster)
        for store in cluster.stores:
            set_ratio(store, -1)
        follower = followers(cluster, cluster.client(b"row"))[0]
        assert not apply(cluster, tmp_path, [(b"row", 30, b"D\x1d")])
        # The comparison waits until every replica has applied the Delete.
        Ctl(cluster.pd_address)("consistency", "--all")
        raise_safe_point(cluster, 50)
        with stopped(*(store.pid for store in cluster.stores if store is not follower)):
            set_ratio(follower, 1.1)
            wait_for("a refused sweep", lambda: "failed to collect garbage" in (folder / "gc-resume/log").read_text())
            assert follower.metric("basalt_shard_gc_deleted_total") == 0


def test_a_node_that_joins_during_a_stop_runs_no_gc(start):
    with start("gc-join", config=CONFIG, keeps_data=True) as cluster:
        set_ratio(cluster.stores[0], -1)
    with start("gc-join", nodes=2, config=CONFIG) as cluster:
        raise_safe_point(cluster, 50)
        assert [store.metric("basalt_gc_stopped") for store in cluster.stores] == [1, 1]
        set_ratio(cluster.stores[0], 1.1)
        wait_for("GC to resume", lambda: not any(store.metric("basalt_gc_stopped") for store in cluster.stores))


def test_a_large_part_is_read_once_for_callers_with_the_same_credentials(cluster, own_region, key):
    pairs = [(encoded(key + b"%d" % number) + (2**64 - 11).to_bytes(8, "big"), bytes(400_000)) for number in range(4)]
    part = b"".join(len(field).to_bytes(4, "little") + field for pair in pairs for field in pair)
    meta = {"name": "part", "length": len(part), "range_length": len(part), "cf": "default", "restore_ts": 100}
    with Bucket() as bucket:
        bucket.files["part"], stub = part, ImportStub(own_region.store.channel)

        def send(first, access_key="one"):
            s3 = {"endpoint": f"http://127.0.0.1:{bucket.server_port}", "bucket": "b", "force_path_style": True}
            s3 |= {"access_key": access_key, "secret_access_key": "s"}
            selection = {**meta, "start_key": first, "end_key": first + b"\0"}
            return stub.Apply.future(
                own_region.filled(sst.ApplyRequest(meta=selection, storage_backend={"s3": s3})), 60
            )

        assert not any(call.result().error.message for call in [send(first) for first, _ in pairs])
        assert bucket.requests == {"GET": 1}
        assert "PermissionDenied" in send(pairs[0][0], "other").result().error.message
    assert [len(own_region.ask(mvcc(key + b"%d" % number)).info.values) for number in range(4)] == [1] * 4

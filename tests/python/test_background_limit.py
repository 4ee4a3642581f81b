"""The CPU limit of TiDB's background tasks."""

import os
import time

import grpc
import pytest
from client.answers import committed
from client.calls import scan
from client.patience import wait_for
from client.protos import ImportStub, groups, kv, sst

CONFIG = '[raftstore]\npd-store-heartbeat-tick-interval = "200ms"\n'


def set_background(cluster, keyspace_id=None, **settings):
    group = groups.ResourceGroup(
        name="default", mode=groups.RUMode, background_settings=settings, keyspace_id=keyspace_id
    )
    group.r_u_settings.r_u.settings.fill_rate = 1 << 30
    with grpc.insecure_channel(cluster.pd_address) as channel:
        modify = channel.unary_unary("/resource_manager.ResourceManager/ModifyResourceGroup")
        modify(groups.PutResourceGroupRequest(group=group).SerializeToString(), timeout=30)


def is_background(client, prefix=b""):
    before = client.store.metric("basalt_service_background_total")
    client.ask(scan(prefix + b"k", prefix + b"l", 20, limit=1))
    return client.store.metric("basalt_service_background_total") > before


def test_background_scans_keep_to_their_limit(start):
    with start("background", cores=1, config=CONFIG) as cluster:
        client = cluster.client(b"k")
        committed(client, 10, 15, {b"k%06d" % number: b"v" for number in range(20_000)})
        ddl, stats = (client.using(request_source=f"internal_{task}") for task in ["ddl", "stats"])
        set_background(cluster, job_types=["ddl"], utilization_limit=1)
        wait_for("the setting", lambda: is_background(ddl))
        assert not is_background(stats)
        started = time.monotonic()
        for _ in range(4):
            assert len(ddl.ask(scan(b"k", b"l", 20, limit=20_000)).pairs) == 20_000
        # Even at 75 ns a row, three scans take this long at 1% of a CPU.
        assert time.monotonic() - started >= 0.45
        set_background(cluster)
        wait_for("the end of the setting", lambda: not is_background(ddl))


def test_the_limit_of_a_keyspace_spares_the_others(start):
    config = CONFIG + "[storage]\napi-version = 2\n"
    with start("background-keyspaces", cores=1, api_version=kv.V2, config=config) as cluster:

        def is_limited(keyspace):
            prefix = b"x\0\0" + bytes([keyspace])
            client = cluster.client(prefix + b"k").using(request_source="internal_ddl", keyspace_id=keyspace)
            return is_background(client, prefix)

        set_background(cluster, {"value": 0}, job_types=["ddl"], utilization_limit=50)
        wait_for("the keyspace's setting", lambda: is_limited(0))
        assert not is_limited(1)
        set_background(cluster, {"value": 0})
        wait_for("the end of the setting", lambda: not is_limited(0))
        set_background(cluster, job_types=["ddl"], utilization_limit=50)
        wait_for("the cluster's setting", lambda: is_limited(0) and is_limited(1))


def test_a_background_task_pays_for_its_writes_with_its_next_read(start):
    with start("background-writes", cores=1, config=CONFIG) as cluster:
        ddl = cluster.client(b"k").using(request_source="internal_ddl")
        set_background(cluster, job_types=["ddl"], utilization_limit=1)
        wait_for("the setting", lambda: is_background(ddl))
        committed(ddl, 30, 35, {b"k%06d" % number: b"v" for number in range(40_000)})
        started = time.monotonic()
        assert not ddl.ask(scan(b"x", b"y", 40)).pairs
        # Even at 125 ns a key, the commit takes this long at 1% of a CPU.
        assert time.monotonic() - started >= 0.5


def test_a_background_import_waits_until_the_limit_is_lifted(start):
    with start("background-import", cores=1, config=CONFIG) as cluster:
        client = cluster.client(b"k").using(request_source="internal_lightning")
        set_background(cluster, job_types=["lightning"], utilization_limit=1)

        def is_limited():
            client.ask(scan(b"k", b"l", 20))
            return client.store.metric("basalt_service_background_total") > 0

        wait_for("the setting", is_limited)
        context, pairs = client.context, [sst.Pair(key=b"k%06d" % number, value=b"v") for number in range(400_000)]
        meta = sst.SSTMeta(uuid=os.urandom(16), region_id=context.region_id, region_epoch=context.region_epoch)
        batches = [sst.WriteRequest(batch=sst.WriteBatch(commit_ts=10, pairs=part)) for part in (pairs, [])]
        stream = iter([sst.WriteRequest(meta=meta, context=context), *batches])
        call = ImportStub(client.store.channel).Write.future(stream, timeout=120)
        # Even at 50 ns a pair, the first batch takes this long at 1% of a CPU.
        with pytest.raises(grpc.FutureTimeoutError):
            call.result(timeout=2)
        set_background(cluster)
        assert [meta.cf_name for meta in call.result().metas] == ["write"]

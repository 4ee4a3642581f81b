"""Regions move between the cores of a real node by their SSTs, and surplus shards are removed."""

import os

from client.answers import is_empty
from client.patience import wait_for
from client.protos import kv

MIB = 1 << 20


def write(cluster, key, request):
    wait_for("a write", lambda: is_empty(cluster.client(key).ask(request)))


def put(cluster, pairs):
    request = kv.RawBatchPutRequest(pairs=[kv.KvPair(key=key, value=value) for key, value in pairs.items()])
    write(cluster, min(pairs), request)


def read(cluster, key):
    def attempt():
        answer = cluster.client(key).ask(kv.RawGetRequest(key=key))
        return [] if answer.HasField("region_error") else [answer.value]

    return wait_for("a read", attempt)[0]


def test_a_drained_shard_hands_over_its_ssts_without_their_deleted_keys(start, folder):
    options = {"keeps_data": True, "config": '[basalt]\nflush-min-size = "1GiB"\n'}
    with start("drain", cores=2, **options) as cluster:
        cluster.split(b"m", b"m")
        wait_for("a region on each core", lambda: cluster.stores[0].metric("basalt_region_moves_total") == 1)
    model = {b"%c%03d" % (prefix, number): os.urandom(MIB // 32) for prefix in b"az" for number in range(100)}
    with start("drain", cores=2, **options) as cluster:
        for key, value in model.items():
            put(cluster, {key: value})
    with start("drain", cores=2, **options) as cluster:
        for prefix in (b"a", b"z"):
            # The range tombstone keeps the newer SST from being linked.
            write(cluster, prefix, kv.RawDeleteRangeRequest(start_key=prefix + b"010", end_key=prefix + b"011"))
            put(cluster, {prefix + b"020": b"new"})
            model.update({prefix + b"010": b"", prefix + b"020": b"new"})
    with start("drain", cores=1, **options) as cluster:
        [first] = (folder / "drain").glob("*/*/shard-000")
        wait_for("the removal", lambda: not first.with_name("shard-001").exists())
        linked, written = (
            cluster.stores[0].metric(f"basalt_shard_move_{kind}_bytes_total") for kind in ("linked", "written")
        )
        assert linked > 3 * MIB
        assert written < 100
    with start("drain", cores=2, **options) as cluster:
        assert [key for key, value in model.items() if read(cluster, key) != value] == []

"""A node whose disk budget is far below its writes."""

import os
import urllib.request

from client.patience import wait_for
from client.protos import kv, pdpb

CONFIG = """
basalt.background-io-max-bytes-per-sec = "1MiB"
basalt.replay-cap = "64MiB"
raftstore.raft-entry-max-size = "100MiB"
storage.reserve-space = "0MiB"
"""


def test_a_raft_loop_at_the_replay_cap_does_not_wait_for_the_budget(start):
    with start("disk-budget", config=CONFIG) as cluster:
        client = cluster.client(b"key")
        # The budget would allow their flush in 80 s.
        pairs = [kv.KvPair(key=b"key%d" % number, value=os.urandom(1 << 20)) for number in range(80)]
        assert client.ask(kv.RawBatchPutRequest(pairs=pairs)) == kv.RawBatchPutResponse()
        wait_for("another write", lambda: client.ask(kv.RawPutRequest(key=b"key", value=b"v")) == kv.RawPutResponse())


def test_flushes_that_wait_for_the_budget_leave_the_pool_to_others(start, monkeypatch):
    monkeypatch.delenv("BASALT_BASALT__BACKGROUND_IO_MAX_BYTES_PER_SEC", raising=False)
    config = """
    basalt.background-io-max-bytes-per-sec = "1MiB"
    basalt.flush-min-size = "16MiB"
    basalt.replay-cap = "256MiB"
    memory-usage-limit = "8GiB"
    raftstore.pd-store-heartbeat-tick-interval = "1s"
    """
    with start("waiting-flushes", cores=4, config=config) as cluster:
        [store] = cluster.stores
        cluster.split(b"a", b"b", b"c", b"d")
        wait_for("a region on each core", lambda: store.metric("basalt_region_moves_total") == 3)
        flushes = store.metric("basalt_shard_flushes_total")
        for key in (b"%c%d" % (prefix, number) for number in range(17) for prefix in b"abcd"):
            put = kv.RawPutRequest(key=key, value=os.urandom(1 << 20))
            wait_for("a write", lambda put=put: cluster.client(put.key).ask(put) == kv.RawPutResponse())
        wait_for("four flushes", lambda: store.metric("basalt_shard_flushes_total") >= flushes + 4)
        # The disk monitor needs a pool thread to apply this, and a heartbeat brings the result to PD.
        change = urllib.request.Request(f"{store.status}/config", b'{"raftstore.capacity": "3GiB"}')
        urllib.request.urlopen(change, timeout=30).close()
        request = pdpb.GetStoreRequest(header=cluster.header, store_id=store.id)
        wait_for("the new capacity", lambda: cluster.pd.GetStore(request, timeout=30).stats.capacity == 3 << 30)
        assert store.metric("basalt_background_io_bytes_total") < 16 << 20, "a flush has ended first"

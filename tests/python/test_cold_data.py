"""SSTs change their compression with their reads."""

import os

from client.patience import wait_for
from client.protos import kv

CONFIG = """
basalt.cold-compression-after = "1s"
basalt.replay-cap = "4MiB"
basalt.log-segment-size = "1MiB"
"""


def test_unread_data_is_compressed_and_stays_readable(start):
    with start("cold-data", config=CONFIG) as cluster:
        client = cluster.client(b"")
        pairs = [kv.KvPair(key=b"%05d" % number, value=os.urandom(500).hex().encode()) for number in range(6000)]
        for first in range(0, len(pairs), 100):
            put = kv.RawBatchPutRequest(pairs=pairs[first : first + 100])
            wait_for("a put", lambda put=put: client.ask(put) == kv.RawBatchPutResponse())
        wait_for("a rewrite", lambda: client.store.metric("basalt_shard_cold_rewritten_bytes_total") > 1 << 20)
        assert list(client.ask(kv.RawScanRequest(limit=10_000)).kvs) == pairs

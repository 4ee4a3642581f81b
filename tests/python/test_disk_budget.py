"""A node whose disk budget is far below its writes."""

import os

from client.patience import wait_for
from client.protos import kv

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

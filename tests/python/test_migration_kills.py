"""A real node that is killed amid a group of migrations keeps the data of every region."""

import time
from contextlib import ExitStack, closing, contextmanager

from client.cluster import Cluster
from client.protos import kv
from client.servers import start_node, start_pd
from test_migration import put, read

KEYS = [b"%04d" % number for number in range(1000)]


def wait_for_arrival(store, seconds):
    """Polls without a pause, so that the rest of the group is still on its way."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if store.metric("basalt_shard_moves_in_total"):
            return True
    return False


def test_kills_amid_migrations_empty_no_region(tmp_path):
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path).ready()

        @contextmanager
        def node(cores):
            with ExitStack() as life:
                about = start_node(life, tmp_path, tmp_path / "node", pd["address"], "", cores).ready()
                yield life.enter_context(closing(Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [about]})))

        with node(cores=1) as cluster:
            put(cluster, {key: key * 500 for key in KEYS})
            answer = cluster.client(KEYS[0]).ask(kv.SplitRegionRequest(split_keys=KEYS[1:], is_raw_kv=True))
            assert len(answer.regions) == len(KEYS)
        for _ in range(2):
            with node(cores=2) as cluster:
                assert wait_for_arrival(cluster.stores[0], 60)
        for _ in range(8):
            with node(cores=2) as cluster:
                if not wait_for_arrival(cluster.stores[0], 3):
                    break
        with node(cores=2) as cluster:
            assert [key for key in KEYS if read(cluster, key) != key * 500] == []

"""Values that a 1PC stores in their write records, and what the reads and writes of transactions cost."""

import json
import subprocess
from pathlib import Path

from client.batch import ask_in_batch
from client.calls import get, prewrite, put
from client.patience import wait_for
from client.protos import metapb, pdpb

from client import replicas

VALUES = {b"%s-%d" % (at, size): at[:1] * size for at in (b"flushed", b"logged") for size in (255, 256, 4096, 4097)}


def commit_in_one_phase(cluster, values):
    mutations = [put(key, value) for key, value in values.items()]
    request = prewrite(cluster.timestamps(1), *mutations, try_one_pc=True)
    wait_for("a commit", lambda: cluster.client(b"").ask(request).one_pc_commit_ts)


def test_a_directory_of_format_2_opens(folder, start):
    data = folder / "directory-2/data"
    data.mkdir(parents=True)
    subprocess.run(["tar", "-C", data, "-xf", Path(__file__).parent / "released/directory-2.tar.xz"], check=True)
    with start("directory-2") as cluster:
        commit_in_one_phase(cluster, {b"new": b"value"})
        client, now = cluster.client(b""), cluster.timestamps(1)
        assert {key: client.ask(get(key, now)).value for key in VALUES} == VALUES


def test_a_node_that_joins_after_an_old_store_takes_the_format_of_the_cluster(folder, start):
    with start("late-node", keeps_data=True) as cluster:
        wait_for("the mark", lambda: cluster.http("stores")["stores"][0]["store"]["git_hash"].endswith("+format.2"))
        old = metapb.Store(id=1_000_000, address="127.0.0.1:0", version="8.5.0")
        assert not cluster.pd.PutStore(pdpb.PutStoreRequest(header=cluster.header, store=old)).header.error.type
    with start("late-node", nodes=2):
        assert json.loads((folder / "late-node/data/node-2/node.json").read_text())["level"] == 3


def test_batched_gets_of_inline_values_share_a_snapshot_and_need_no_point_read(start):
    with start("inline") as cluster:
        client, values = cluster.client(b""), {b"%03d" % number: b"%03d" % number * 300 for number in range(100)}

        def is_cheap():
            commit_in_one_phase(cluster, values)
            now, gets = cluster.timestamps(1), client.store.metric("basalt_core_engine_gets_total")
            answers = ask_in_batch(client.store, [client.filled(get(key, now)) for key in values])
            assert [answer.value for answer in answers] == list(values.values())
            is_shared = client.store.metric("basalt_service_shared_reads_total") > 0
            return is_shared and client.store.metric("basalt_core_engine_gets_total") == gets

        # The lock index and inline values are enabled in the background.
        wait_for("gets without point reads", is_cheap)


def test_a_follower_that_applies_late_serves_the_last_write(start):
    with start("delayed-apply", nodes=3, config=replicas.CONFIG) as cluster:
        replicas.settle(cluster)
        place = cluster.place(b"")
        peer = next(peer for peer in place.region.peers if peer.id != place.leader.id)
        follower = cluster.client_of(place.region, peer).using(replica_read=True)
        for number in range(20):
            commit_in_one_phase(cluster, {b"key": b"%02d" % number * 200})
        assert follower.ask(get(b"key", cluster.timestamps(1))).value == b"19" * 200
        assert follower.store.metric("basalt_shard_applies_delayed_total") > 0

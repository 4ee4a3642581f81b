"""A node that has lost acknowledged data neither serves nor votes, is named by `ctl health`, and is rebuilt."""

import json
import os
import shutil
import time
from contextlib import ExitStack, closing

import pytest
from client.cluster import Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.process import stopped
from client.protos import kv, sst
from client.replicas import settle
from client.servers import Server, start_pd
from test_import import LARGE, VALUE, ingest, new_file, pairs, stage
from test_lost_files import Refused, ready, replace
from test_migration import put
from test_start_scripts import free_addresses

CONFIG = """
basalt.log-segment-size = "512KiB"
raftstore.pd-heartbeat-tick-interval = "200ms"
raftstore.pd-store-heartbeat-tick-interval = "1s"
storage.reserve-space = 0
"""


class Node:
    """A node that keeps its address across its starts."""

    def __init__(self, stack, data, pd, cores):
        [address] = free_addresses(1)
        self.stack, self.data = stack, data
        self.flags = [f"--pd={pd}", f"--addr={address}", "--status-addr=127.0.0.1:0", f"--cores={cores}", "--no-pin"]
        self.flags += ["--idle-spin-us=0", f"--data-dir={data}", f"--config={data.parent / 'node.toml'}"]
        self.start()

    def start(self):
        self.server = Server(self.stack, self.data.with_suffix(".log"), "serve", *self.flags)
        self.about = ready(self.server)
        self.id = self.about["store_id"]

    def stop(self):
        self.server.process.terminate()
        assert self.server.process.wait(60) == 0

    def copy(self, part="."):
        """Copies a part of the directory at one moment. Returns a function that puts the copy back."""
        path, copy = (self.data / part).resolve(), self.data.with_suffix(".copy")
        with stopped(self.server.process.pid):
            shutil.copytree(path, copy)
        return lambda: replace(path, copy)

    def ident(self):
        return json.loads((self.data / "node.json").read_text())

    def corrupt_log_at(self, value):
        [path] = (path for path in self.data.glob("shard-*/log/*") if value in path.read_bytes())
        path.write_bytes(path.read_bytes().replace(value, bytes(len(value))))


@pytest.fixture
def launch(tmp_path):
    """Starts a cluster. Returns it, and its nodes with the leader of the only region first."""
    with ExitStack() as stack:

        def launched(count, config="", cores=1):
            (tmp_path / "node.toml").write_text(CONFIG + config)
            pd = start_pd(stack, tmp_path).ready()
            nodes = [Node(stack, tmp_path / f"node-{number}", pd["address"], cores) for number in range(count)]
            about = {"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [node.about for node in nodes]}
            cluster = stack.enter_context(closing(Cluster(about)))
            if count == 3:
                settle(cluster)
            leader = cluster.client(b"").store.id
            return cluster, sorted(nodes, key=lambda node: node.id != leader)

        yield launched


def problems(cluster):
    report = json.loads(Ctl(cluster.pd_address).run("health", "--json").stdout)
    return {found["kind"]: found for found in report["problems"]}


def wait_until_replica_has(cluster, node, key, value):
    def has_it():
        region = cluster.place(key).region
        [peer] = (peer for peer in region.peers if peer.store_id == node.id)
        client = cluster.client_of(region, peer).using(replica_read=True)
        return client.ask(kv.RawGetRequest(key=key), wait_for_ready=True).value == value

    wait_for(f"{key} on store {node.id}", has_it)


def wait_until_settled(cluster, node):
    wait_for("the end of the loss", lambda: "lost_entries" not in node.ident() and not problems(cluster))


def test_an_older_copy_gets_its_entries_and_its_peers_back(launch):
    # The leaders outlast the restart, and so know what the node has acknowledged.
    cluster, (_, damaged, _) = launch(3, 'basalt.election-delay = "5s"')
    put_back = damaged.copy()
    cluster.split(b"m", b"m")
    for key in (b"a", b"z"):
        put(cluster, {key: b"acknowledged"})
        wait_until_replica_has(cluster, damaged, key, b"acknowledged")
    damaged.server.kill()
    put_back()
    damaged.start()
    wait_for("the record of the loss", lambda: damaged.ident().get("lost_entries"))
    for key in (b"a", b"z"):
        wait_until_replica_has(cluster, damaged, key, b"acknowledged")
    wait_until_settled(cluster, damaged)


def test_an_older_copy_elects_no_leader_that_lacks_a_write(launch):
    cluster, (leader, damaged, late) = launch(3)
    put_back = damaged.copy()
    late.server.kill()
    put(cluster, {b"key": b"acknowledged"})
    leader.server.kill()
    damaged.stop()
    put_back()
    # Only PD can show the loss, and only to the first start.
    damaged.start()
    damaged.server.kill()
    late.start()
    damaged.start()
    wait_for("the finding", lambda: "store-lost-data" in problems(cluster))
    # Several election timeouts.
    time.sleep(5)
    found = problems(cluster)
    assert found["store-lost-data"]["ids"] == [damaged.id] and "regions-unavailable" in found
    leader.start()
    wait_until_replica_has(cluster, damaged, b"key", b"acknowledged")
    wait_until_settled(cluster, damaged)


def test_an_older_copy_votes_for_the_only_other_voter(launch):
    cluster, (leader, damaged, removed) = launch(3)
    put_back = damaged.copy()
    cluster.http("config", {"max-replicas": 2, "replica-schedule-limit": 0})
    Ctl(cluster.pd_address)("operator", "add", "remove-peer", str(cluster.place(b"").region.id), str(removed.id))
    wait_for("two voters", lambda: len(cluster.place(b"").region.peers) == 2)
    put(cluster, {b"key": b"acknowledged"})
    for node in (leader, removed):
        node.server.kill()
    damaged.stop()
    put_back()
    damaged.start()
    assert damaged.ident()["lost_entries"]
    leader.start()
    wait_until_replica_has(cluster, damaged, b"key", b"acknowledged")


def test_an_older_copy_of_a_former_sole_voter_does_not_elect_itself(launch):
    cluster, (first,) = launch(1)
    put(cluster, {b"key": b"old"})
    before, put_back = cluster.client(b"key"), first.copy()
    others = [Node(first.stack, first.data.with_name(name), cluster.pd_address, 1) for name in ("second", "third")]
    about = {"pd": cluster.pd_address, "pd_pid": cluster.pd_pid, "nodes": [node.about for node in (first, *others)]}
    with closing(Cluster(about)) as grown:
        settle(grown)
        put(grown, {b"key": b"new"})
        first.stop()
        put_back()
        first.start()
        assert before.ask(kv.RawGetRequest(key=b"key"), wait_for_ready=True).HasField("region_error")
        wait_until_settled(grown, first)
        wait_until_replica_has(grown, first, b"key", b"new")


def test_an_older_copy_of_the_only_replica_waits_for_an_administrator(launch):
    cluster, (node,) = launch(1)
    client, put_back = cluster.client(b"key"), node.copy()
    put(cluster, {b"key": b"acknowledged"})
    node.stop()
    put_back()
    node.start()
    assert client.ask(kv.RawGetRequest(key=b"key"), wait_for_ready=True).region_error.HasField("not_leader")
    wait_for("the findings", lambda: problems(cluster).keys() >= {"store-lost-data", "regions-unavailable"})
    node.stop()
    ident = node.ident()
    assert ident.pop("lost_entries")
    (node.data / "node.json").write_text(json.dumps(ident))
    node.start()
    wait_for("a read", lambda: client.ask(kv.RawGetRequest(key=b"key"), wait_for_ready=True).not_found)


def fill_and_corrupt(cluster, node):
    """Kills `node`, and corrupts a block of its log that later ones follow. Returns the data."""
    model = {b"key%02d" % number: os.urandom(100) for number in range(20)}
    for key, value in model.items():
        put(cluster, {key: value})
        wait_until_replica_has(cluster, node, key, value)
    node.server.kill()
    node.corrupt_log_at(model[b"key10"])
    return model


@pytest.mark.parametrize("is_flushed", [False, True])
def test_other_replicas_rebuild_a_corrupt_log(launch, is_flushed):
    cluster, (_, damaged, _) = launch(3)
    if is_flushed:
        damaged.stop()
        damaged.start()
    model = fill_and_corrupt(cluster, damaged)
    for _ in range(2):
        damaged.start()
        for key, value in model.items():
            wait_until_replica_has(cluster, damaged, key, value)
        wait_until_settled(cluster, damaged)
        damaged.server.kill()
    assert damaged.server.log.read_text().count("the Raft log is corrupt") == 1


def test_the_corrupt_log_of_a_sole_node_is_kept_and_named(launch):
    cluster, [node] = launch(1)
    fill_and_corrupt(cluster, node)
    node.start()
    wait_for("the findings", lambda: problems(cluster).keys() == {"store-log-corrupt", "regions-unavailable"})
    assert "shard 0" in problems(cluster)["store-log-corrupt"]["message"]
    answer = cluster.client(b"").ask(kv.RawGetRequest(key=b"key00"), wait_for_ready=True)
    assert "corrupt" in answer.region_error.message


@pytest.mark.parametrize("has_marks", [True, False])
def test_an_engine_from_before_a_migration_is_refused(launch, has_marks):
    cluster, [node] = launch(1, cores=2)
    put(cluster, {b"a": b"kept", b"z": b"kept"})
    put_back, before = node.copy("shard-001/engine"), node.ident()
    cluster.split(b"m", b"m")
    wait_for("a region on each core", lambda: cluster.stores[0].metric("basalt_region_moves_total") == 1)
    node.stop()
    shutil.copytree(node.data / "shard-001/engine", node.data.with_suffix(".current"))
    current = node.ident()
    put_back()
    if not has_marks:
        # As after a crash that came before the marks were saved.
        (node.data / "node.json").write_text(json.dumps(before))
    with pytest.raises(Refused, match="engine is an older copy" + (", from" if has_marks else ": it lacks the data")):
        node.start()
    replace(node.data / "shard-001/engine", node.data.with_suffix(".current"))
    (node.data / "node.json").write_text(json.dumps(current))
    node.start()
    for key in (b"a", b"z"):
        wait_until_replica_has(cluster, node, key, b"kept")


def test_an_engine_from_before_an_import_and_a_split_is_refused(launch):
    cluster, (_, node, _) = launch(3)
    put_back, before = node.copy("shard-000/engine"), node.ident()
    client = cluster.client(b"")
    meta = new_file(client)
    stage(cluster.stores, meta, sst.RawWriteBatch(pairs=pairs(b"a", LARGE)))
    assert ingest(client, meta).result() == sst.IngestResponse()
    cluster.split(b"m", b"m")
    for key in (b"a", b"z"):
        put(cluster, {key: b"later"})
    for key, value in {b"a0000": VALUE, b"a": b"later", b"z": b"later"}.items():
        wait_until_replica_has(cluster, node, key, value)
    node.server.kill()
    put_back()
    # As after a crash that came before the marks were saved.
    (node.data / "node.json").write_text(json.dumps(before))
    with pytest.raises(Refused, match="engine is an older copy"):
        node.start()


def test_the_files_of_an_import_stay_until_an_older_engine_is_refused(launch):
    cluster, [node] = launch(1)
    put_back, client = node.copy("shard-000/engine"), cluster.client(b"")
    meta = new_file(client)
    stage(cluster.stores, meta, sst.RawWriteBatch(pairs=pairs(b"a", LARGE)))
    assert ingest(client, meta).result() == sst.IngestResponse()
    wait_for("the files to go", lambda: not any((node.data / "import").iterdir()))
    node.server.kill()
    put_back()
    with pytest.raises(Refused, match="engine is an older copy"):
        node.start()

"""The levels of the version gate, `basalt ctl upgrade`, and the clusters that a node does not join."""

import json
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import grpc
import pytest
from client.cluster import Cluster
from client.ctl import Ctl
from client.protos import metapb, pdpb
from client.servers import start_node, start_pd
from test_released_data import RELEASED

CONFIG = 'raftstore.pd-store-heartbeat-tick-interval = "1s"\nstorage.reserve-space = 0\n'


def unpack(root, archive):
    (root / "data").mkdir(parents=True)
    subprocess.run(["tar", "-C", root / "data", "-xf", RELEASED / archive], check=True)


def formats(root):
    return {json.loads(path.read_text())["format"] for path in root.glob("data/*/node.json")}


def status(ctl, command="status"):
    found = ctl.json("upgrade", command)
    return found["state"], found["level"], found["can_go_back_to"]


def console_stores(cluster):
    with urllib.request.urlopen(f"http://{cluster.pd_address}/console/data/state", timeout=30) as response:
        return json.load(response)["stores"]


def test_older_directories_are_raised_and_keep_old_stores_away(folder, start):
    root = folder / "upgrade"
    unpack(root, "76bcde4-v1.tar.xz")
    with start("upgrade", nodes=3, cores=2, config=CONFIG) as cluster:
        ctl = Ctl(cluster.pd_address)
        assert status(ctl) == status(ctl, "finalize") == status(ctl, "hold") == ("finalized", 3, None)
        assert formats(root) == {4}
        assert {store["can_go_back_to"] for store in ctl.json("stores") + console_stores(cluster)} == {"0.4.0"}
        old = metapb.Store(id=10**6, address="127.0.0.1:0", version="8.5.0", git_hash="basalt-0.3.0", deploy_path="/d")
        answer = cluster.pd.PutStore(pdpb.PutStoreRequest(header=cluster.header, store=old))
        assert "upgrade this node" in answer.header.error.message


def test_stopped_old_stores_are_upgraded_one_by_one(folder, start):
    root = folder / "hold"
    unpack(root, "0f390f4-v1.tar.xz")
    with start("hold", nodes=2, cores=2, config=CONFIG) as cluster, ExitStack() as stack:
        ctl = Ctl(cluster.pd_address)
        assert "(<=0.2.0)" in ctl.error("upgrade", "finalize")
        assert (status(ctl), formats(root)) == (("finalizing", 3, None), {1, 4})
        start_node(stack, root, root / "data/node-3", cluster.pd_address, CONFIG, cores=2).ready()
        assert (status(ctl), formats(root)) == (("finalized", 3, None), {4})


def test_a_node_does_not_start_beside_a_running_store_of_an_old_release(tmp_path):
    unpack(tmp_path, "76bcde4-v1.tar.xz")
    directory = tmp_path / "data/node-1"

    def files():
        return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.stat().st_size}

    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path / "data").ready()
        cluster = stack.enter_context(closing(Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": []})))
        # Like an old store, this server responds to any call.
        server = grpc.server(stack.enter_context(ThreadPoolExecutor(1)))
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        stack.callback(server.stop, None)
        old = metapb.Store(id=10**6, address=address, version="8.5.0", git_hash="basalt-0.3.0", deploy_path="/d")
        assert not cluster.pd.PutStore(pdpb.PutStoreRequest(header=cluster.header, store=old)).header.error.type

        before = files()
        with pytest.raises(RuntimeError, match=f"store 1000000 at {address} runs release 0.3.0"):
            start_node(stack, tmp_path, directory, cluster.pd_address, CONFIG, cores=2).ready()
        assert files() == before
        server.stop(None).wait()
        start_node(stack, tmp_path, directory, cluster.pd_address, CONFIG, cores=2).ready()
        assert json.loads((directory / "node.json").read_text())["level"] == 3


@pytest.mark.parametrize(
    ("git_hash", "refusal"), [("5e" * 20, "has TiKV stores"), ("basalt-9.0.0+level.99.99+format.2", "release 9.0.0")]
)
def test_a_node_does_not_join_stores_whose_data_it_cannot_read(tmp_path, git_hash, refusal):
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path).ready()
        cluster = stack.enter_context(closing(Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": []})))
        store = metapb.Store(id=101, address="127.0.0.1:0", version="8.5.0", git_hash=git_hash)
        region = metapb.Region(id=102, peers=[metapb.Peer(id=103, store_id=101)])
        cluster.pd.Bootstrap(pdpb.BootstrapRequest(header=cluster.header, store=store, region=region))
        with pytest.raises(RuntimeError, match=refusal):
            start_node(stack, tmp_path, tmp_path / "node", cluster.pd_address, CONFIG).ready()
        assert cluster.http("stores")["count"] == 1
        assert not (tmp_path / "node/node.json").exists()

"""A node and a PD, of which one has a wrong wall clock."""

import shutil
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager

import grpc
import pytest
from client.clock import Clock
from client.cluster import Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv, metapb, pdpb
from client.servers import Server, start_pd

DAY = 86_400
CONFIG = """
storage.enable-ttl = true
storage.reserve-space = "0MiB"
storage.ttl-check-poll-interval = "1s"
"""


@contextmanager
def running(root, pd_clock, node_clock, *pd_flags):
    (root / "node.toml").write_text(CONFIG)
    with ExitStack() as stack:
        flags = ["--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}", *pd_flags]
        pd = Server(stack, root / "pd.log", "pd", *flags, program=pd_clock.program).ready()
        flags = ["--addr=127.0.0.1:0", "--status-addr=127.0.0.1:0", "--cores=1", "--no-pin", "--idle-spin-us=0"]
        flags += [f"--pd={pd['address']}", f"--data-dir={root / 'node'}", f"--config={root / 'node.toml'}"]
        node = Server(stack, root / "node.log", "serve", *flags, program=node_clock.program).ready()
        cluster = Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [node]})
        stack.callback(cluster.close)
        yield cluster


@contextmanager
def pd_after_downtime(root, clocks):
    for clock in clocks.values():
        clock.set(2 * DAY)
    with ExitStack() as stack:
        flags = ["--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}"]
        pd = Server(stack, root / "pd.log", "pd", *flags, program=clocks["pd"].program).ready()
        yield stack.enter_context(closing(Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": []})))


@pytest.fixture
def clocks(tmp_path):
    return {name: Clock(tmp_path, name) for name in ("pd", "node")}


def ask(cluster, request):
    def served():
        answer = cluster.client(request.key).ask(request)
        return None if answer.HasField("region_error") else [answer]

    return wait_for("the region to serve", served)[0]


def put(cluster, key, ttl):
    assert ask(cluster, kv.RawPutRequest(key=key, value=b"v", ttl=ttl)) == kv.RawPutResponse()


def has(cluster, key):
    return ask(cluster, kv.RawGetRequest(key=key)).value == b"v"


def days_ahead(cluster):
    return round(((cluster.timestamps(1) >> 18) / 1000 - time.time()) / DAY)


@pytest.mark.parametrize("days", [2, -2])
@pytest.mark.parametrize("wrong", ["pd", "node"])
def test_one_wrong_clock_ends_no_ttl_and_moves_no_timestamp(tmp_path, clocks, wrong, days):
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"before", DAY)
        put(cluster, b"brief", 2)
        clocks[wrong].set(days * DAY)
        put(cluster, b"during", DAY)
        wait_for("a short TTL to end", lambda: not has(cluster, b"brief"))
        assert has(cluster, b"before") and days_ahead(cluster) == 0
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"after a start", DAY)
        assert has(cluster, b"before") and days_ahead(cluster) == 0
    clocks[wrong].set(0)
    with running(tmp_path, *clocks.values()) as cluster:
        assert all(has(cluster, key) for key in (b"before", b"during", b"after a start"))


def test_a_start_after_a_downtime_catches_up(tmp_path, clocks):
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"key", DAY)
    for clock in clocks.values():
        clock.set(2 * DAY)
    with running(tmp_path, *clocks.values()) as cluster:
        assert days_ahead(cluster) == 2
        wait_for("the TTL to end", lambda: not has(cluster, b"key"))


def test_pd_alone_after_a_downtime_issues_no_timestamp_and_shortens_no_safe_point(tmp_path, clocks):
    with running(tmp_path, *clocks.values()) as cluster:
        start = cluster.timestamps(1)
    with pd_after_downtime(tmp_path, clocks) as alone:
        with pytest.raises(grpc.RpcError, match="until a node reports"):
            alone.timestamps(1)
        fields = {"service_id": b"report", "TTL": 3600, "safe_point": start}
        alone.pd.UpdateServiceGCSafePoint(pdpb.UpdateServiceGCSafePointRequest(header=alone.header, **fields), 60)
    with running(tmp_path, *clocks.values()) as cluster:
        assert days_ahead(cluster) == 2
        points = cluster.http("gc/safepoint")["service_gc_safe_points"]
        [report] = (point for point in points if point["service_id"] == "report")
        assert report["expired_at"] > (cluster.timestamps(1) >> 18) // 1000


def test_a_new_node_releases_no_timestamp_after_a_downtime(tmp_path, clocks):
    with running(tmp_path, *clocks.values()):
        pass
    with pd_after_downtime(tmp_path, clocks) as alone:
        store = metapb.Store(id=1000, address="127.0.0.1:1", version="8.5.0")
        for _ in range(2):
            assert not alone.pd.PutStore(pdpb.PutStoreRequest(header=alone.header, store=store), 60).header.error.type
        with pytest.raises(grpc.RpcError, match="until a node reports"):
            alone.timestamps(1)


def test_a_node_that_resumes_with_its_old_time_ends_no_ttl_early(tmp_path, clocks):
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"before", 9 * DAY)
    clocks["pd"].set(2 * DAY)
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"during", DAY)
    clocks["node"].set(2 * DAY)
    with running(tmp_path, *clocks.values()) as cluster:
        assert days_ahead(cluster) == 2 and has(cluster, b"before") and has(cluster, b"during")


@pytest.mark.parametrize("wrong", ["pd", "node"])
def test_a_forced_pd_follows_no_single_clock(tmp_path, clocks, wrong):
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"key", DAY)
    clocks[wrong].set(2 * DAY)
    with running(tmp_path, *clocks.values(), "--force-new-cluster") as cluster:
        with pytest.raises(grpc.RpcError, match="whose clock agrees"):
            cluster.timestamps(1)
        clocks[wrong].set(0)
        assert has(cluster, b"key") and days_ahead(cluster) == 0
        points = cluster.http("gc/safepoint")["service_gc_safe_points"]
        [pause] = (point for point in points if point["service_id"] == "pd_recovery")
        assert round((pause["expired_at"] - time.time()) / 3600) == 1


def test_recover_pd_compares_its_clock_with_the_running_nodes(tmp_path, clocks):
    with running(tmp_path, *clocks.values()) as cluster:
        status = cluster.stores[0].status.removeprefix("http://")
        command = [*Clock(tmp_path, "ctl", 2 * DAY).program, "ctl", "recover-pd", "--status-addr", status]
        refused = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert refused.returncode == 1 and f"the nodes at {status}" in refused.stderr


def test_a_rebuilt_pd_follows_no_single_clock(tmp_path, clocks):
    clocks["node"].set(-2 * DAY)
    with running(tmp_path, *clocks.values()) as cluster:
        put(cluster, b"key", DAY)
        wait_for("the watermarks", (tmp_path / "node" / "pd-watermarks.json").exists)
    shutil.rmtree(tmp_path / "pd")
    with ExitStack() as stack:
        address = start_pd(stack, tmp_path).ready()["address"]
        recover = ["recover-pd", "--data-dir", str(tmp_path / "node"), "--apply"]
        for days in 2, -2:
            command = [*Clock(tmp_path, "ctl", days * DAY).program, "ctl", f"--pd={address}", *recover]
            refused = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert refused.returncode == 1 and "differs from PD's" in refused.stderr
        Ctl(address)(*recover)
    clocks["node"].set(0)
    with running(tmp_path, *clocks.values()) as cluster:
        assert has(cluster, b"key") and days_ahead(cluster) == 0


def test_a_ttl_lasts_at_least_as_long_as_it_says(tmp_path, clocks):
    with running(tmp_path, *clocks.values()) as cluster:
        for key in (b"early in a second", b"late in a second"):
            time.sleep(0.7)
            sent = time.time()
            put(cluster, key, 2)
            wait_for("the TTL to end", lambda key=key: not has(cluster, key))
            assert time.time() - sent >= 2

"""What an operator sees after PD has restarted, with or without its data."""

import json
import shutil
import socket
import subprocess
import urllib.request
from contextlib import ExitStack

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.process import binary, stopped
from client.servers import Server, start_node, start_pd


class Site:
    """One node, and a PD that keeps its address."""

    def __init__(self, stack, root):
        # A socket that is bound but does not listen reserves the port between two starts.
        reservation = stack.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        self.stack, self.root, self.address = stack, root, f"127.0.0.1:{reservation.getsockname()[1]}"
        self.ctl = Ctl(self.address)
        self.start_pd("shop")
        config = 'storage = { reserve-space = 0, api-version = 2 }\nraftstore.pd-store-heartbeat-tick-interval = "1s"\n'
        self.node = start_node(stack, root, root / "node", self.address, config).ready()

    def start_pd(self, *keyspaces):
        (self.root / "pd.toml").write_text(f"[keyspace]\npre-alloc = {json.dumps(keyspaces)}\n")
        flags = [f"--addr={self.address}", f"--data-dir={self.root / 'pd'}", f"--config={self.root / 'pd.toml'}"]
        self.pd = Server(self.stack, self.root / "pd.log", "pd", *flags)
        self.pd.ready()

    def keyspaces(self):
        return [keyspace["name"] for keyspace in self.ctl.json("keyspace")]

    def store(self):
        return dict(zip(*(line.split() for line in self.ctl("store").splitlines()), strict=False))

    def http(self, method, path):
        request = urllib.request.Request(f"http://{self.address}{path}", method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.read().decode()


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_unknown_figures_are_not_shown_as_zero(site):
    with stopped(site.node["pid"]):
        site.pd.kill()
        site.start_pd()
        assert [site.store()[column] for column in ("leaders", "capacity", "available")] == ["0+?", "?", "?"]
        assert site.ctl.json("store")["stores"][0]["status"]["unknown_leader_count"] > 0
    wait_for("heartbeats", lambda: "?" not in site.ctl("store"))


def test_configured_keyspaces_are_created(site):
    assert site.keyspaces() == ["DEFAULT", "shop"]
    site.pd.kill()
    site.start_pd("bank", "shop", "no name")
    assert site.keyspaces() == ["DEFAULT", "shop", "bank"]
    assert site.ctl.json("config")["keyspace"]["pre-alloc"] == ["bank", "shop"]
    check = [binary(), "pd", "--config-check", "--config", site.root / "pd.toml"]
    done = subprocess.run(check, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "invalid keyspace.pre-alloc" in done.stderr


def test_health_guides_through_a_rebuild(site):
    site.pd.kill()
    shutil.rmtree(site.root / "pd")
    site.start_pd("shop")
    assert "start no empty node" in site.ctl.run("health").stdout

    recover = ["recover-pd", "--status-addr", site.node["status"].removeprefix("http://"), "--apply"]
    subprocess.run([binary(), "ctl", *recover, "--pd", site.address], check=True)
    wait_for("the warning", lambda: "warning: GC is stopped" in site.ctl.run("health").stdout)
    assert "GC is stopped" in site.http("GET", "/console/data/state")
    # A new keyspace of the configured name would keep the lost one from being restored.
    assert site.keyspaces() == ["DEFAULT"]
    site.ctl(*recover, "--restore-keyspace", "shop=1")
    site.http("DELETE", "/pd/api/v1/gc/safepoint/pd_recovery")
    assert "GC" not in site.ctl.run("health").stdout


def test_a_member_stops_in_order_from_its_ready_line_on(tmp_path):
    for _ in range(20):
        with ExitStack() as stack:
            member = start_pd(stack, tmp_path)
            member.process.stdout.readline()
            member.process.terminate()
            assert member.process.wait(60) == 0

"""Start scripts of tikv-server and pd-server, run through links with those names."""

import json
import socket
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from client.patience import wait_for
from client.process import binary

FOR_TESTS = ["--die-with-parent", "--allow-buffered"]
SMALL_NODE = ["--cores=1", "--no-pin", "--idle-spin-us=0"]
EXIT_SECONDS = 60


class Deployment:
    """A directory with the two links, and the processes that were started in it."""

    def __init__(self, root: Path):
        self.root = root
        self.processes = []
        for name in ("tikv-server", "pd-server"):
            (root / name).symlink_to(binary().resolve())

    def start(self, program, *flags):
        with (self.root / "stderr").open("ab") as errors:
            command = [self.root / program, *flags, *FOR_TESTS]
            self.processes.append(subprocess.Popen(command, cwd=self.root, stdout=subprocess.PIPE, stderr=errors))
        return self.processes[-1]

    def ready(self, process):
        line = process.stdout.readline()
        assert line, self.read("stderr")
        return json.loads(line)["ready"]

    def run(self, program, *flags):
        command = [self.root / program, *flags, *FOR_TESTS]
        return subprocess.run(command, cwd=self.root, capture_output=True, text=True, timeout=EXIT_SECONDS, check=False)

    def read(self, name):
        path = self.root / name
        return path.read_text() if path.exists() else ""

    def stop(self):
        while self.processes:
            process = self.processes.pop()
            process.terminate()
            process.communicate(timeout=EXIT_SECONDS)


@pytest.fixture
def deployment(tmp_path):
    deployment = Deployment(tmp_path)
    yield deployment
    deployment.stop()


def free_addresses(count):
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    for listener in listeners:
        listener.close()
    return addresses


def http(address, path, body=None):
    """Returns the JSON of a response, or None if the request failed."""
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{address}{path}", data, timeout=EXIT_SECONDS) as response:
            return json.loads(response.read() or "{}")
    except urllib.error.URLError:
        return None


def test_pd_members_meet_at_peer_urls_and_advertise_client_urls(deployment):
    addresses = free_addresses(6)
    clients, peers = addresses[:3], addresses[3:]
    cluster = ",".join(f"pd-{index}=http://{peer}" for index, peer in enumerate(peers))

    def start(config):
        (deployment.root / "pd.toml").write_text(config)
        for index, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            flags = [f"--client-urls=http://{client}", f"--advertise-client-urls=http://{client}"]
            flags += [f"--peer-urls=http://{peer}", f"--advertise-peer-urls=http://{peer}"]
            flags += [f"--name=pd-{index}", f"--initial-cluster={cluster}", f"--log-file=log/pd-{index}.log"]
            deployment.ready(deployment.start("pd-server", *flags, "--config=pd.toml"))
        wait_for("a leader", lambda: all(http(client, "/pd/api/v1/config") for client in clients))
        wait_for("client URLs", lambda: all(urls(client) == clients for client in clients))
        replication = http(clients[0], "/pd/api/v1/config")["replication"]
        assert (replication["max-replicas"], replication["location-labels"]) == (5, "zone,host")

    def urls(address):
        members = http(address, "/pd/api/v1/members")["members"]
        return [url.removeprefix("http://") for member in members for url in member["client_urls"]]

    def level():
        return http(clients[0], "/pd/api/v1/config")["log"]["level"]

    start("[replication]\nmax-replicas = 5\nlocation-labels = ['zone', 'host']")
    wait_for("TiDB Operator's mark", (deployment.root / "default.pd-2/member/wal").is_dir)
    assert all(http(client, "/pd/api/v1/admin/log", "error") for client in clients)
    assert level() == "error"
    assert http(clients[1], "/pd/api/v1/config", {"log.level": "warn"})
    assert http(clients[1], "/pd/api/v1/config", {"log.level": "loud"}) is None
    assert level() == "warn"
    deployment.stop()

    start("[replication]\nmax-replicas = 1")
    logs = [f"log/pd-{index}.log" for index in range(3)]
    wait_for("a warning", lambda: any("override the configuration file" in deployment.read(log) for log in logs))


def test_node_reports_an_unreachable_pd_and_registers_no_wildcard(deployment):
    (pd,) = free_addresses(1)
    config = f"memory-usage-limit = '256MiB'\nlog.format = 'json'\npd.endpoints = ['{pd}']\nstorage.reserve-space = 0\n"
    (deployment.root / "tikv.toml").write_text(config)
    flags = ["--addr", "0.0.0.0:0", "--status-addr", "0.0.0.0:0", "--data-dir", "data", "--capacity=1GB", *SMALL_NODE]
    flags += ["--labels", "zone=a", "--config", "tikv.toml", "--log-file", "log/tikv.log", "-L", "warn"]
    node = deployment.start("tikv-server", *flags)
    wait_for("a report", lambda: "check the address" in deployment.read("log/tikv.log"))
    deployment.ready(deployment.start("pd-server", f"--client-urls=http://{pd}", "--name=pd"))
    deployment.ready(node)

    store = http(pd, "/pd/api/v1/stores")["stores"][0]["store"]
    assert [store[name].split(":")[0] for name in ("address", "status_address")] == ["127.0.0.1"] * 2
    assert store["labels"] == [{"key": "zone", "value": "a"}]
    assert http(store["status_address"], "/config")["raftstore"]["capacity"] == "1024MiB"
    assert {json.loads(line)["level"] for line in deployment.read("log/tikv.log").splitlines()} == {"WARN"}

    node.terminate()
    node.wait(EXIT_SECONDS)
    (deployment.root / "tikv.toml").write_text(config + "storage.enable_ttl = true")
    assert "line 5" in deployment.run("tikv-server", *flags, "--config-check").stderr
    deployment.ready(deployment.start("tikv-server", *flags))
    wait_for("a warning", lambda: "did you mean `storage.enable-ttl`?" in deployment.read("log/tikv.log"))


@pytest.mark.parametrize(
    ("program", "flags", "file", "config", "message"),
    [
        ("tikv-server", ["--pd=127.0.0.1:0"], "db/CURRENT", "", "Migrating from TiKV"),
        ("pd-server", ["--client-urls=127.0.0.1:0"], "member/snap/db", "", "Migrating from TiKV"),
        ("tikv-server", ["--pd=127.0.0.1:0"], "other", "storage.api-versoin = 2", "`storage.api-version`?"),
        ("pd-server", ["--client-urls=127.0.0.1:0"], "other", "replication.max-replica = 5", "max-replicas`?"),
    ],
)
def test_a_refused_start_changes_nothing(deployment, program, flags, file, config, message):
    path = deployment.root / "data" / file
    path.parent.mkdir(parents=True)
    path.touch()
    (deployment.root / "config.toml").write_text(config)
    before = sorted(deployment.root.rglob("*"))
    flags = [*flags, "--data-dir=data", "--log-file=data/server.log", "--config=config.toml"]
    result = deployment.run(program, *flags)
    assert result.returncode == 1 and message in result.stderr, result.stderr
    assert deployment.run(program, *flags, "--config-check").returncode == (1 if config else 0)
    assert sorted(deployment.root.rglob("*")) == before

"""PD members, nodes and a TiDB server, as processes on loopback."""

import json
import os
import shutil
import ssl
import tempfile
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from .process import HOST, Failure, Process, free_port, is_listening, wait_until
from .sql import Session

BOOTSTRAP_SECONDS = 600
READY_LINE = '{"ready"'


@dataclass(frozen=True)
class Layout:
    """What to start. With `unistore`, TiDB runs alone on its built-in store."""

    basalt: Path
    nodes: int = 3
    pds: int = 3
    cores: int = 1
    node_memory: str = "2GiB"
    node_config: Path | None = None
    node_environment: Mapping[str, str] = field(default_factory=dict)
    unistore: bool = False
    pd_port: int = 0
    """The port of the first PD member; 0 picks a free one."""
    listen_host: str = HOST
    """PD and the nodes listen here, and still advertise `HOST`. A relay must forward to another host."""
    starts_tidb: bool = True
    tidb_server: Path | None = None
    """A program to run instead of the stock one."""
    tidb_port: int = 0
    tidb_config: Path | None = None
    tidb_environment: Mapping[str, str] = field(default_factory=dict)


def tidb_program(name: str) -> Path:
    return Path(os.environ["BASALT_TIDB"]) / name


def http(port: int, path: str, body: object = None, tls_files: Sequence[Path] = ()) -> bytes:
    """A GET, or with `body` a POST of it as JSON. It uses no proxy. `tls_files` are a CA, a certificate and its key."""
    data, context = None if body is None else json.dumps(body).encode(), None
    if tls_files:
        context = ssl.create_default_context(cafile=tls_files[0])
        context.load_cert_chain(tls_files[1], tls_files[2])
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with opener.open(f"{'https' if context else 'http'}://{HOST}:{port}{path}", data, timeout=30) as response:
        return bytes(response.read())


def _has_more_ready_lines(server: Process, count: int) -> bool:
    return server.output().count(READY_LINE) > count


class Cluster:
    """The servers' data, logs and temporary files are all in `directory`."""

    def __init__(self, layout: Layout, directory: Path) -> None:
        self.layout = layout
        self.directory = directory
        self.pd_ports = [] if layout.unistore else [free_port() for _ in range(layout.pds)]
        if layout.pd_port:
            self.pd_ports[0] = layout.pd_port
        self.status_ports = [] if layout.unistore else [free_port() for _ in range(layout.nodes)]
        self.node_ports = [free_port() for _ in self.status_ports]
        self.pd_addresses = ",".join(f"{HOST}:{port}" for port in self.pd_ports)
        self.port = layout.tidb_port or free_port()
        self.tidb_status_port = free_port()
        self.pds = [self._pd(index) for index in range(len(self.pd_ports))]
        self.nodes = [self._node(index) for index in range(len(self.status_ports))]
        self.tidb = self._tidb()

    def _pd(self, index: int) -> Process:
        name = f"pd-{index}"
        members = ",".join(f"pd-{member}=http://{HOST}:{port}" for member, port in enumerate(self.pd_ports))
        command = [self.layout.basalt, "pd", "--name", name, "--data-dir", name, "--allow-buffered"]
        command += ["--addr", f"{self.layout.listen_host}:{self.pd_ports[index]}", "--initial-cluster", members]
        return Process(name, self.directory, command)

    def _node(self, index: int) -> Process:
        name, layout = f"node-{index}", self.layout
        command = [layout.basalt, "serve", "--pd", self.pd_addresses, "--data-dir", name, "--allow-buffered"]
        port = self.node_ports[index]
        command += ["--addr", f"{layout.listen_host}:{port}", "--advertise-addr", f"{HOST}:{port}"]
        command += ["--status-addr", f"{HOST}:{self.status_ports[index]}"]
        # The processes share the CPUs, so a pinned or spinning core would take time from the others.
        command += ["--cores", str(layout.cores), "--no-pin", "--idle-spin-us", "0"]
        command += ["--config", layout.node_config] if layout.node_config else []
        # PD places no replica on a store with under a fifth of its capacity free, as is common on a shared disk.
        capacity = shutil.disk_usage(self.directory).free
        limits = {"BASALT_MEMORY_USAGE_LIMIT": layout.node_memory, "BASALT_RAFTSTORE__CAPACITY": f"{capacity}B"}
        return Process(name, self.directory, command, {**limits, **layout.node_environment})

    def _tidb(self) -> Process:
        layout = self.layout
        store, path = ("unistore", self.directory / "unistore") if layout.unistore else ("tikv", self.pd_addresses)
        command = [layout.tidb_server or tidb_program("tidb-server"), "--store", store, "--path", path]
        # By default TiDB listens on all interfaces, and has its socket and temporary files in /tmp.
        command += ["--host", HOST, "--status-host", HOST, "--advertise-address", HOST, "--socket", ""]
        command += ["-P", str(self.port), "--status", str(self.tidb_status_port)]
        command += ["--temp-dir", self.directory / "tidb-temp"]
        command += ["--config", layout.tidb_config] if layout.tidb_config else []
        return Process("tidb", self.directory, command, layout.tidb_environment)

    def start(self) -> None:
        if is_listening(self.port):
            raise Failure(f"port {self.port} is in use: choose another for TiDB")
        self.restart(*self.pds)
        self.restart(*self.nodes)
        if self.nodes:
            self._wait_for_replicas()
        if self.layout.starts_tidb:
            self.start_tidb()

    def start_tidb(self) -> None:
        self.tidb.start()
        self.tidb.wait_until("to open its port", self._is_tidb_listening, BOOTSTRAP_SECONDS)

    def _is_tidb_listening(self) -> bool:
        for server in self.pds + self.nodes:
            server.check_alive()
        return is_listening(self.port)

    def restart(self, *servers: Process) -> None:
        """Starts PD members or nodes that are not running, and waits for their ready lines."""
        counts = [server.output().count(READY_LINE) for server in servers]
        for server in servers:
            server.start()
        for server, count in zip(servers, counts, strict=True):
            server.wait_until("to be ready", partial(_has_more_ready_lines, server, count))

    def _wait_for_replicas(self) -> None:
        """Waits until every region has all its voters, so that it survives the loss of a node."""
        wanted = min(3, len(self.nodes))

        def is_replicated() -> bool:
            regions = self.pd("regions")["regions"]
            voters = [sum(peer["role_name"] == "Voter" for peer in region["peers"]) for region in regions]
            return min(voters, default=0) >= wanted

        wait_until(f"{wanted} replicas of each region", is_replicated)

    def stop(self, is_graceful: bool) -> None:
        for server in [self.tidb, *self.nodes, *self.pds]:
            if is_graceful:
                server.stop()
            else:
                server.kill()

    def check(self) -> None:
        """Fails if a server has ended by itself, or if Basalt has logged a panic."""
        for server in self.pds + self.nodes:
            lines = server.output().splitlines()
            for number, line in enumerate(lines):
                if "panicked" in line:
                    raise Failure(f"{server.name} panicked:\n" + "\n".join(lines[number : number + 4]))
        for server in [*self.pds, *self.nodes, self.tidb]:
            server.check_alive()

    def session(self, database: str = "") -> Session:
        return Session(self.port, database)

    def pd(self, path: str, body: object = None) -> Any:
        """Calls PD's HTTP API at a running member."""
        port = next(port for port, member in zip(self.pd_ports, self.pds, strict=True) if member.is_running())
        return json.loads(http(port, f"/pd/api/v1/{path}", body))

    def metrics(self) -> str:
        """The metrics pages of all nodes."""
        return "".join(http(port, "/metrics").decode() for port in self.status_ports)


@contextmanager
def running(
    layout: Layout, directory: Path | None = None, kind: Callable[[Layout, Path], Cluster] = Cluster
) -> Iterator[Cluster]:
    """A started cluster, checked at the end of the block.

    Data in `directory` is reused and kept. Without one, a temporary directory stays only after a failure.
    """
    home = directory.resolve() if directory else Path(tempfile.mkdtemp(prefix="basalt-tidb-"))
    home.mkdir(parents=True, exist_ok=True)
    for log in home.glob("*.log"):
        log.unlink()
    cluster = kind(layout, home)
    is_kept = directory is not None
    try:
        try:
            cluster.start()
            yield cluster
        except Exception:
            # A panic explains a failure better than its consequences do.
            cluster.check()
            raise
        cluster.check()
    except Exception:
        is_kept = True
        print(f"the cluster's logs are in {home}")
        raise
    finally:
        cluster.stop(is_graceful=directory is not None)
        if not is_kept:
            shutil.rmtree(home)

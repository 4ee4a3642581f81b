"""The kinds of clusters that a mirror joins, besides the plain one."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from harness.cluster import Cluster, Layout, http
from harness.process import HOST, Failure, Process, free_port

BEHIND_RELAY = "127.0.0.2"
KEYSPACE = "shop"
START_SECONDS = 600
# The settings of the section `storage` for each API version.
STORAGE = {"V1": {}, "V1TTL": {"enable-ttl": "true"}, "V2": {"api-version": "2", "enable-ttl": "true"}}


def go_program(name: str) -> Path:
    return Path(os.environ["BASALT_CLIENT_GO"]) / name


class FarCluster(Cluster):
    """A Basalt cluster that `basalt mirror` reaches over a long link. Its other clients are next to it."""

    def __init__(self, layout: Layout, directory: Path, round_trip_ms: int) -> None:
        super().__init__(replace(layout, listen_host=BEHIND_RELAY), directory)
        command = [go_program("relay"), f"{round_trip_ms / 2}ms", HOST, BEHIND_RELAY, *self.pd_ports, *self.node_ports]
        self.relay = Process("relay", directory, command)

    def start(self) -> None:
        self.relay.start()
        self.relay.wait_until("to listen", lambda: "ready" in self.relay.output())
        super().start()

    def stop(self, is_graceful: bool) -> None:
        super().stop(is_graceful)
        self.relay.kill()

    def check_link(self) -> None:
        """Fails unless the relay has recognized the mirror, at a PD member and at a node."""
        for ports in self.pd_ports, self.node_ports:
            if not any(f"to {BEHIND_RELAY}:{port}\n" in self.relay.output() for port in ports):
                raise Failure(f"the relay has delayed no connection to the ports {ports}")


class TikvCluster(Cluster):
    """One TiKV node under the stock PD. `check` fails if either has ended."""

    def __init__(self, layout: Layout, directory: Path, server: Path, api: str) -> None:
        self._server, self._api = server, api
        super().__init__(replace(layout, nodes=1, pds=1), directory)

    def _config(self, name: str, lines: list[str]) -> Path:
        path = self.directory / f"{name}.toml"
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def _pd(self, index: int) -> Process:
        # With the default lease, a busy machine costs the only member its leadership.
        lines = ["lease = 30", "[dashboard]", "enable-telemetry = false", "[pd-server]", 'dashboard-address = "none"']
        lines += ["[replication]", "max-replicas = 1", "[schedule]", "low-space-ratio = 0.999"]
        lines += ["[keyspace]", f'pre-alloc = ["{KEYSPACE}"]'] if self._api == "V2" else []
        command = [os.environ["BASALT_STOCK_PD"], "--name", "pd", "--data-dir", "pd"]
        command += ["--client-urls", f"http://{self.pd_addresses}", "--peer-urls", f"http://{HOST}:{free_port()}"]
        return Process("stock-pd", self.directory, [*command, "--config", self._config("pd", lines)])

    def _node(self, index: int) -> Process:
        lines = ['storage.block-cache.capacity = "512MiB"', "storage.reserve-space = 0"]
        lines += ["storage.reserve-raft-space = 0", "rocksdb.max-open-files = 4096", "raftdb.max-open-files = 4096"]
        lines += [f"storage.{key} = {value}" for key, value in STORAGE[self._api].items()]
        command = [self._server, "--pd", self.pd_addresses, "--data-dir", "tikv"]
        command += ["--addr", f"{HOST}:{self.node_ports[index]}", "--status-addr", f"{HOST}:{self.status_ports[index]}"]
        return Process("tikv", self.directory, [*command, "--config", self._config("tikv", lines)])

    def _has_leader(self) -> bool:
        with suppress(OSError):
            return bool(self.pd("leader").get("name"))
        return False

    def _is_serving(self) -> bool:
        with suppress(OSError):
            http(self.status_ports[0], "/config")
            return any(region.get("leader", {}).get("id") for region in self.pd("regions")["regions"])
        return False

    def start(self) -> None:
        self.restart(*self.pds, *self.nodes)

    def restart(self, *servers: Process) -> None:
        for server in servers:
            server.start()
            is_ready = self._has_leader if server in self.pds else self._is_serving
            server.wait_until("to be ready", is_ready, START_SECONDS)

"""The kinds of clusters that a mirror joins, besides the plain one."""

import json
import os
import subprocess
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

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
    """TiKV nodes under the stock PD. `check` fails if one has ended. With several nodes, the cluster uses TLS."""

    def __init__(self, layout: Layout, directory: Path, server: Path, api: str) -> None:
        self._server, self._api, self.directory = server, api, directory
        self.tls_files: list[Path] = []
        """The CA, the certificate that all programs use, and its key."""
        if layout.nodes > 1:
            subprocess.run([layout.basalt, "cert", "--dir", directory, "init"], check=True, capture_output=True)
            self.tls_files = [directory / name for name in ("ca.pem", "node.pem", "node-key.pem")]
            lines = self._security("cluster-ssl-ca", "cluster-ssl-cert", "cluster-ssl-key")
            layout = replace(layout, tidb_config=self._config("tidb", lines))
        super().__init__(replace(layout, pds=1), directory)

    def _security(self, *keys: str) -> list[str]:
        return ["[security]", *(f'{key} = "{path}"' for key, path in zip(keys, self.tls_files, strict=False))]

    def _config(self, name: str, lines: list[str]) -> Path:
        path = self.directory / f"{name}.toml"
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def _pd(self, index: int) -> Process:
        # With the default lease, a busy machine costs the only member its leadership.
        lines = ["lease = 30", *self._security("cacert-path", "cert-path", "key-path")]
        lines += ["[dashboard]", "enable-telemetry = false", "[pd-server]", 'dashboard-address = "none"']
        lines += ["[replication]", f"max-replicas = {self.layout.nodes}", "[schedule]", "low-space-ratio = 0.999"]
        lines += ["[keyspace]", f'pre-alloc = ["{KEYSPACE}"]'] if self._api == "V2" else []
        scheme = "https" if self.tls_files else "http"
        command = [os.environ["BASALT_STOCK_PD"], "--name", "pd", "--data-dir", "pd"]
        command += ["--client-urls", f"{scheme}://{self.pd_addresses}"]
        command += ["--peer-urls", f"{scheme}://{HOST}:{free_port()}"]
        return Process("stock-pd", self.directory, [*command, "--config", self._config("pd", lines)])

    def _node(self, index: int) -> Process:
        lines = ['storage.block-cache.capacity = "512MiB"', "storage.reserve-space = 0"]
        lines += ["storage.reserve-raft-space = 0", "rocksdb.max-open-files = 4096", "raftdb.max-open-files = 4096"]
        lines += [f"storage.{key} = {value}" for key, value in STORAGE[self._api].items()]
        lines += self._security("ca-path", "cert-path", "key-path")
        name = f"tikv-{index}"
        command = [self._server, "--pd", self.pd_addresses, "--data-dir", name]
        command += ["--addr", f"{HOST}:{self.node_ports[index]}", "--status-addr", f"{HOST}:{self.status_ports[index]}"]
        return Process(name, self.directory, [*command, "--config", self._config(name, lines)])

    def pd(self, path: str, body: object = None) -> Any:
        return json.loads(http(self.pd_ports[0], f"/pd/api/v1/{path}", body, self.tls_files))

    def _has_leader(self) -> bool:
        with suppress(OSError):
            return bool(self.pd("leader").get("name"))
        return False

    def _is_serving(self, server: Process) -> bool:
        with suppress(OSError):
            http(self.status_ports[self.nodes.index(server)], "/config", tls_files=self.tls_files)
            return any(region.get("leader", {}).get("id") for region in self.pd("regions")["regions"])
        return False

    def start(self) -> None:
        self.restart(*self.pds, *self.nodes)
        self._wait_for_replicas()

    def restart(self, *servers: Process) -> None:
        for server in servers:
            server.start()
            is_ready = self._has_leader if server in self.pds else partial(self._is_serving, server)
            server.wait_until("to be ready", is_ready, START_SECONDS)


def tls_files(cluster: Cluster) -> list[Path]:
    return cluster.tls_files if isinstance(cluster, TikvCluster) else []

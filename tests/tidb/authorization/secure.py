"""A cluster with mutual TLS and authorization, in which each program has a certificate of its own."""

import json
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness.cluster import Cluster, Layout, http
from harness.process import HOST, Failure, Process

ROLES = {"tidb": ["tidb"], "br": ["tidb", "backup"], "ticdc": ["cdc"], "backup": ["backup"], "monitor": ["monitor"]}


class SecureCluster(Cluster):
    """The users are those of `ROLES`, and `admin`."""

    def __init__(self, layout: Layout, directory: Path) -> None:
        self.certificates = directory / "certs"
        for words in (["init"], *(["issue", user, "--hosts", HOST] for user in ROLES)):
            subprocess.run([layout.basalt, "cert", "--dir", self.certificates, *words], check=True, capture_output=True)
        self.config = directory / "security.toml"
        self.config.write_text(
            '[security]\nca-path = "{}"\ncert-path = "{}"\nkey-path = "{}"\n'.format(*self.files("node"))
            + 'authorization = { mode = "enforce", nodes = ["node"], admins = ["admin"] }\n'
        )
        node_config, tidb_config = directory / "node.toml", directory / "tidb.toml"
        node_config.write_text('log-backup.max-flush-interval = "2s"\n' + self.config.read_text())
        settings = '[security]\ncluster-ssl-ca = "{}"\ncluster-ssl-cert = "{}"\ncluster-ssl-key = "{}"\n'
        tidb_config.write_text(settings.format(*self.files("tidb")))
        super().__init__(replace(layout, node_config=node_config, tidb_config=tidb_config), directory)

    def files(self, user: str) -> tuple[Path, Path, Path]:
        """The CA, the user's certificate and its key."""
        return self.certificates / "ca.pem", self.certificates / f"{user}.pem", self.certificates / f"{user}-key.pem"

    def flags(self, user: str, ca_flag: str = "--cacert") -> list[object]:
        return [word for pair in zip((ca_flag, "--cert", "--key"), self.files(user), strict=True) for word in pair]

    def _pd(self, index: int) -> Process:
        name = f"pd-{index}"
        members = ",".join(f"pd-{member}=https://{HOST}:{port}" for member, port in enumerate(self.pd_ports))
        command = [self.layout.basalt, "pd", "--name", name, "--data-dir", name, "--allow-buffered"]
        command += ["--addr", f"{HOST}:{self.pd_ports[index]}", "--initial-cluster", members, "--config", self.config]
        return Process(name, self.directory, command)

    def start_tidb(self) -> None:
        for user, roles in ROLES.items():
            self.basalt("admin", "ctl", "auth", "user", "add", user, *roles)
        super().start_tidb()

    def basalt(self, user: str, command: str, *words: object) -> str:
        """Runs one of Basalt's commands as `user`."""
        line = [self.layout.basalt, *command.split(), "--pd", self.pd_addresses, *self.flags(user), *words]
        done = subprocess.run([str(word) for word in line], capture_output=True, text=True, timeout=600, check=False)
        if done.returncode:
            raise Failure(f"basalt {command} failed as {user}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def https(self, port: int, path: str, body: object = None) -> bytes:
        """A GET as `admin`, or with `body` a POST of it as JSON."""
        return http(port, path, body, self.files("admin"))

    def pd(self, path: str, body: object = None) -> Any:
        return json.loads(self.https(self.pd_ports[0], f"/pd/api/v1/{path}", body))

    def metrics(self) -> str:
        return "".join(self.https(port, "/metrics").decode() for port in self.status_ports)

    def refusals(self) -> list[str]:
        """The audit lines of refused calls, other than those that a server made its client retry."""
        lines = (line for server in self.pds + self.nodes for line in server.output().splitlines())
        return [line for line in lines if "refused a call" in line and "has not loaded the policy" not in line]

"""The clusters and the storage that the scenarios share. Each starts at its first use."""

import itertools
import os
import shutil
import tempfile
from argparse import Namespace
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from client.emulators import Azurite, Emulator, FakeGcs
from harness.cluster import Cluster, Layout, running
from workloads.oltp import LOAD_SECONDS, go_tpc

from .bank import Bank
from .s3 import S3Server

type Service = S3Server | Emulator


class Skipped(Exception):
    """The machine lacks something that a scenario needs."""


class Site(ExitStack):
    """Backups and the logs of tools are in `directory`, which stays after a failure."""

    def __init__(self, layout: Layout, options: Namespace) -> None:
        super().__init__()
        self.layout, self.options = layout, options
        self.directory = Path(tempfile.mkdtemp(prefix="basalt-backup-"))
        if not layout.node_config:
            (self.directory / "node.toml").write_text('log-backup.max-flush-interval = "5s"\n')
            self.layout = replace(layout, node_config=self.directory / "node.toml")
        self.tpcc_size = Namespace(warehouses=options.warehouses, threads=2)
        self.environment: dict[str, str] = {}
        """What the running emulators add to the environment of br and of Basalt's commands."""
        self._numbers = itertools.count(1)
        self.push(self._remove_directory)

    def _remove_directory(self, error: type[BaseException] | None, *_: object) -> None:
        if error is not None and issubclass(error, Exception):
            print(f"the backups and the tools' logs are in {self.directory}")
        else:
            shutil.rmtree(self.directory)

    def unique(self, name: str) -> str:
        return f"{next(self._numbers):02}-{name}"

    @cached_property
    def source(self) -> Cluster:
        return self.enter_context(running(self.layout))

    @cached_property
    def bank(self) -> Bank:
        """The bank in `source`."""
        return Bank(self.source, self.options.accounts, self.options.seed)

    @cached_property
    def tpcc(self) -> Cluster:
        """Another source, with TPC-C's data. Its regions can migrate between cores."""
        cluster = self.enter_context(running(replace(self.layout, cores=max(2, self.layout.cores))))
        go_tpc(cluster, self.tpcc_size, "prepare", "--no-check").run(LOAD_SECONDS)
        return cluster

    @cached_property
    def target(self) -> Cluster:
        """A cluster with TiDB, and other numbers of nodes and cores than `source`, unless that has one node."""
        return self.enter_context(running(self._target_layout()))

    def empty_cluster(self) -> AbstractContextManager[Cluster]:
        """A new cluster like `target`, on which TiDB has not started."""
        return running(replace(self._target_layout(), starts_tidb=False))

    def _target_layout(self) -> Layout:
        nodes, cores = self.layout.nodes, self.layout.cores
        if nodes == 1:
            return replace(self.layout, pds=1)
        return replace(self.layout, pds=1, nodes=3 if nodes == 4 else 4, cores=1 if cores == 2 else 2)

    @cached_property
    def s3(self) -> S3Server:
        if not os.environ.get("BASALT_WEED"):
            raise Skipped("SeaweedFS is not installed; it needs micromamba, mamba or conda")
        server = S3Server(Path(os.environ["BASALT_WEED"]), self.directory / "s3")
        self.callback(server.kill)
        server.start()
        return server

    @cached_property
    def azure(self) -> Emulator:
        return self.enter_context(Azurite(self.directory / "azure"))

    @cached_property
    def gcs(self) -> Emulator:
        emulator = self.enter_context(FakeGcs(self.directory / "gcs"))
        self.environment |= emulator.environment
        return emulator

    def new_directory(self) -> str:
        """The URL of an unused directory."""
        return f"local://{self.directory / self.unique('backup')}"

    def remove(self, url: str, name: str) -> None:
        """Removes a file of the backup at `url`, if it exists."""
        if url.startswith("s3:"):
            self.s3.remove(url, name)
        else:
            Path(url.removeprefix("local://"), name).unlink(missing_ok=True)

    def new_prefix(self) -> str:
        """The URL of an unused place in S3."""
        return self.s3.url(self.unique("backup"))

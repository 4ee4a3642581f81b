"""Splits regions, merges them, migrates them between cores, and kills servers while a load runs."""

import random
import re
import time
import urllib.error
from contextlib import suppress
from itertools import pairwise
from typing import Any

from harness.cluster import Cluster
from harness.process import Failure, Process
from harness.sql import Session

from .checks import tables

PAUSE_SECONDS = 1
DOWN_SECONDS = 3


class Faults:
    """Acts on the regions of the session's database. At most one server is down at a time."""

    def __init__(self, cluster: Cluster, session: Session, seed: int) -> None:
        self._cluster = cluster
        self._random = random.Random(seed)
        ids = [region[0] for table in tables(session) for region in session.rows(f"show table `{table}` regions")]
        regions = [region for region in self._all_regions() if str(region["id"]) in ids]
        self._first_key = min((region["start_key"] for region in regions), default="")
        self._splits = self._merges = self._kills = self._migrations = 0
        self._seen_migrations = self._finished_migrations()

    def inject_during(self, load: Process, seconds: float) -> None:
        """Returns when the load ends, or after `seconds`. Fails unless each kind of fault has happened."""
        if not self._cluster.nodes:
            return
        deadline = time.monotonic() + seconds
        steps = [self._split, self._split, self._merge, self._kill_node, self._split, self._merge, self._kill_pd]
        known, turn = {region["id"] for region in self._regions()}, 0
        while load.is_running() and time.monotonic() < deadline:
            # PD refuses an operator for a busy or empty region, and any request during its own election.
            with suppress(urllib.error.HTTPError):
                steps[turn % len(steps)]()
                time.sleep(PAUSE_SECONDS)
                current = {region["id"] for region in self._regions()}
                self._splits += len(current - known)
                self._merges += len(known - current)
                known = current
                self._migrate()
            turn += 1
            self._cluster.check()
        summary = f"{self._splits} splits, {self._merges} merges, {self._migrations} migrations, {self._kills} kills"
        print(f"faults: {summary}")
        load.check_not_failed()
        if not (self._splits and self._merges and self._kills and (self._migrations or self._cluster.layout.cores < 2)):
            raise Failure(f"the load met only {summary}: raise --seconds")

    def _all_regions(self) -> list[dict[str, Any]]:
        regions = self._cluster.pd("regions")["regions"] if self._cluster.pds else []
        return sorted(regions, key=lambda region: region["start_key"])

    def _regions(self) -> list[dict[str, Any]]:
        """From the database's first region to TiDB's system tables, which have the highest ids."""
        system_tables = "748000FF"
        return [region for region in self._all_regions() if self._first_key <= region["start_key"] < system_tables]

    def _split(self) -> None:
        regions = self._regions()
        weights = [1 + region.get("approximate_keys", 0) for region in regions]
        for region in self._random.choices(regions, weights, k=2):
            self._cluster.pd("operators", {"name": "split-region", "region_id": region["id"], "policy": "scan"})

    def _merge(self) -> None:
        regions = self._regions()
        if len(regions) > 1:
            source, target = self._random.choice(list(pairwise(regions)))
            operator = {"name": "merge-region", "source_region_id": source["id"], "target_region_id": target["id"]}
            self._cluster.pd("operators", operator)

    def _migrate(self) -> None:
        """Moves a leader to a random core, which may be its own."""
        if (cores := self._cluster.layout.cores) > 1:
            region = self._random.choice(self._regions())
            peer = {"region_id": region["id"], "store_id": region.get("leader", {}).get("store_id")}
            self._cluster.pd("operators", {"name": "transfer-core", **peer, "to_core": self._random.randrange(cores)})
            before, self._seen_migrations = self._seen_migrations, self._finished_migrations()
            self._migrations += max(0, self._seen_migrations - before)

    def _finished_migrations(self) -> int:
        """A node that restarts forgets its own."""
        return sum(map(int, re.findall(r"^basalt_region_moves_total\S* (\d+)", self._cluster.metrics(), re.MULTILINE)))

    def _kill_node(self) -> None:
        self._kill(self._random.choice(self._cluster.nodes))

    def _kill_pd(self) -> None:
        leader = self._cluster.pd("leader")["name"]
        self._kill(next(member for member in self._cluster.pds if member.name == leader))

    def _kill(self, server: Process) -> None:
        server.kill()
        self._kills += 1
        time.sleep(DOWN_SECONDS)
        self._cluster.restart(server)

"""Times queries on one cluster."""

import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness.cluster import Cluster
from harness.sql import Row

DATABASE = "test"


@dataclass
class Timing:
    """Runs of one query. CPU and memory are those of all nodes, or with unistore those of TiDB."""

    seconds: list[float] = field(default_factory=list)
    cpu_seconds: float = 0
    resident_bytes_max: int = 0

    def median(self) -> float:
        return statistics.median(self.seconds)

    def cpu_ns_per_row(self, rows: int) -> float:
        return self.cpu_seconds * 1e9 / rows / len(self.seconds)


class Subject:
    def __init__(self, cluster: Cluster) -> None:
        self.name = "Basalt" if cluster.nodes else "unistore"
        self.session = cluster.session(DATABASE)
        self._cluster = cluster
        self._stores = cluster.nodes or [cluster.tidb]

    def run(self, sql: str, timing: Timing) -> list[Row]:
        cpu_before, started = self._cpu_seconds(), time.perf_counter()
        rows = self.session.execute(sql).rows
        timing.seconds.append(time.perf_counter() - started)
        timing.cpu_seconds += self._cpu_seconds() - cpu_before
        resident_bytes = sum(store.resident_bytes() for store in self._stores)
        timing.resident_bytes_max = max(timing.resident_bytes_max, resident_bytes)
        return rows

    def wait_until_idle(self) -> None:
        """Waits, for at most a minute, until the compactions after a load have ended."""
        for _ in range(60):
            before = self._cpu_seconds()
            time.sleep(1)
            if self._cpu_seconds() - before < 0.15:
                return

    def point_read_p99(self, table: str, rows: int, seconds: float) -> tuple[float, float]:
        """The latency in seconds: alone, and while another connection analyzes the table over and over."""
        deadline = time.monotonic() + seconds
        alone = self._read_p99(table, rows, lambda: time.monotonic() > deadline)
        with ThreadPoolExecutor(1) as pool:
            analysis = pool.submit(self._analyze, table, seconds)
            during = self._read_p99(table, rows, analysis.done)
            analysis.result()
        return alone, during

    def _analyze(self, table: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        with self._cluster.session(DATABASE) as session:
            while time.monotonic() < deadline:
                session.execute(f"analyze table {table} all columns")

    def _read_p99(self, table: str, rows: int, is_done: Callable[[], bool]) -> float:
        latencies: list[float] = []
        while len(latencies) < 2 or not is_done():
            started = time.perf_counter()
            self.session.execute(f"select * from {table} where id = {random.randrange(rows)}")
            latencies.append(time.perf_counter() - started)
        return statistics.quantiles(latencies, n=100)[-1]

    def _cpu_seconds(self) -> float:
        return sum(store.cpu_seconds() for store in self._stores)

"""Runs tests from a shared queue, one at a time, on a cluster of its own."""

import difflib
import shutil
import threading
import time
from collections import deque
from dataclasses import replace

from harness.cluster import Cluster, Layout, running
from harness.process import Failure
from harness.sql import Session

from .catalog import DIFFERS, Test
from .output import decode
from .player import Player, transcript
from .records import Record, Records


def avoid_ingest_on_full_disk(cluster: Cluster, session: Session) -> None:
    """TiDB refuses to sort a new index on a disk with under a tenth free. The margin is for other programs."""
    usage = shutil.disk_usage(cluster.directory)
    if usage.free < 0.15 * usage.total:
        print("SKIPPED: TiDB's ingest of new indexes, since the disk is nearly full; it builds them in transactions")
        session.execute("set global tidb_enable_dist_task = off, global tidb_ddl_enable_fast_reorg = off")


class Baseline:
    """The databases, accounts and global variables of a new cluster, which a test must not change for the next."""

    DATABASES = "show databases"
    ACCOUNTS = "select concat(quote(user), '@', quote(host)) from mysql.user"
    VARIABLES = "select variable_name, quote(variable_value) from mysql.global_variables"

    def __init__(self, session: Session) -> None:
        self._rows = {query: set(session.rows(query)) for query in (self.DATABASES, self.ACCOUNTS, self.VARIABLES)}

    def restore(self, session: Session) -> None:
        for name, value in self._rows[self.VARIABLES] - set(session.rows(self.VARIABLES)):
            session.execute(f"set global {name} = {value}")
        session.execute("set foreign_key_checks = 0")
        for (name,) in set(session.rows(self.DATABASES)) - self._rows[self.DATABASES]:
            session.execute(f"drop database `{name.replace('`', '``')}`")
        for (account,) in set(session.rows(self.ACCOUNTS)) - self._rows[self.ACCOUNTS]:
            session.execute(f"drop user {account}")


class Worker(threading.Thread):
    """Replaces its cluster after a test that did not finish, and with `is_fresh` after every test."""

    def __init__(self, layout: Layout, queue: deque[Test], records: Records, seconds: float, is_fresh: bool) -> None:
        super().__init__(daemon=True)
        self.failures: list[str] = []
        self._layout = replace(layout, tidb_environment={"TZ": "Asia/Shanghai"})
        self._queue = queue
        self._records = records
        self._seconds = seconds
        self._is_fresh = is_fresh
        self._cluster: Cluster | None = None

    def run(self) -> None:
        test = self._next()
        while test:
            self._cluster = None
            try:
                with running(replace(self._layout, tidb_config=test.config())) as self._cluster:
                    test = self._run_on(self._cluster, test)
            except Failure as failure:
                self.failures.append(str(failure))
                if self._cluster is None:
                    return
                test = self._next()

    def abort(self) -> None:
        """Kills the cluster and removes its files. For another thread to call, before the process exits."""
        if cluster := self._cluster:
            cluster.stop(is_graceful=False)
            shutil.rmtree(cluster.directory, ignore_errors=True)

    def _next(self) -> Test | None:
        try:
            return self._queue.popleft()
        except IndexError:
            return None

    def _run_on(self, cluster: Cluster, first: Test) -> Test | None:
        """Runs tests while the cluster suits them. Returns the first that needs a new one."""
        with cluster.session() as session:
            avoid_ingest_on_full_disk(cluster, session)
            baseline = Baseline(session)
        test = first
        while True:
            is_reusable = self._run_test(cluster, test) and not self._is_fresh
            following = self._next()
            if not following or not is_reusable or following.config() != first.config():
                return following
            test = following
            try:
                with Session(cluster.port, seconds=self._seconds) as session:
                    baseline.restore(session)
            except Failure as failure:
                print(f"replacing a cluster that could not be cleaned: {failure}")
                return test

    def _run_test(self, cluster: Cluster, test: Test) -> bool:
        """Returns whether the test ran to its end. Fails if a server did."""
        started, problem = time.monotonic(), ""
        player = Player(cluster.port, test.file, self._seconds)
        try:
            player.play(test.source())
        except Failure as failure:
            problem = str(failure)
        is_complete = not problem
        try:
            cluster.check()
        except Failure as failure:
            problem = str(failure)
            raise
        finally:
            expected = decode(test.expected())
            actual = transcript(player.entries, expected)
            diff = "\n".join(difflib.unified_diff(expected.split("\n"), actual.split("\n"), lineterm=""))
            problem = problem or (DIFFERS if diff else "")
            left_out = sum(entry.output is None for entry in player.entries)
            self._records.add(Record(test.name, problem, time.monotonic() - started, player.statements, left_out), diff)
        if problem:
            for server in [cluster.tidb, *cluster.nodes, *cluster.pds]:
                shutil.copy(server.log, self._records.diff_path(test.name).with_suffix(f".{server.name}.log"))
        return is_complete

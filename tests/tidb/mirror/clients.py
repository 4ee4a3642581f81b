"""Runs the actions of tests/interop/client-go/mirror, and reads their journals."""

import json
import time
from typing import Any

from harness.cluster import Cluster
from harness.process import Failure, Process, wait_until
from workloads.checks import expect

from .clusters import go_program, tls_files
from .pair import COMMAND_SECONDS, Pair

PROGRESS_SECONDS = 300
SPARE_KEYS = 100
READ_ONLY = "read-only standby"
KINDS_OF_COMMIT = {(protocol, locks) for protocol in ("2pc", "async_commit", "1pc") for locks in (False, True)}


def _client(pair: Pair, cluster: Cluster, action: str, *arguments: object) -> Process:
    flags = f"-keyspace={pair.keyspace}", f"-tls={','.join(map(str, tls_files(cluster)))}"
    return pair.process(action, [go_program("mirror"), *flags, cluster.pd_addresses, action, *arguments])


def act(pair: Pair, cluster: Cluster, action: str, *arguments: object) -> None:
    _client(pair, cluster, action, *arguments).run(COMMAND_SECONDS)


class Load:
    """A started action that runs until it is stopped."""

    def __init__(self, pair: Pair, cluster: Cluster, action: str) -> None:
        self._pair = pair
        self.journal = pair.directory / f"{action}-{time.monotonic_ns()}.jsonl"
        self.journal.touch()
        self.process = _client(pair, cluster, action, self.journal)
        self.process.start()
        pair.loads.append(self.process)

    def entries(self) -> list[Any]:
        """Those of the requests that have succeeded."""
        lines = self.journal.read_text().split("\n")[:-1]
        return [entry for entry in map(json.loads, lines) if entry.get("acknowledged", True)]

    def advance(self, count: int = 50) -> None:
        """Waits for so many more successes."""
        wanted = len(self.entries()) + count

        def has_advanced() -> bool:
            self._pair.check_alive()
            return len(self.entries()) >= wanted

        wait_until(f"{count} successes of {self.process.name}", has_advanced, PROGRESS_SECONDS)

    def has_seen(self, error: str) -> bool:
        return error in self.process.output()

    def wait_for_error(self, error: str) -> None:
        self.process.wait_until(f"to be told {error!r}", lambda: self.has_seen(error), PROGRESS_SECONDS)

    def kill(self) -> None:
        self._pair.loads.remove(self.process)
        self.process.kill()

    def stop(self) -> None:
        self.process.check_alive()
        self._pair.loads.remove(self.process)
        self.process.stop()
        if "ok" not in self.process.output().splitlines():
            raise Failure(f"{self.process.name} did not end well:\n{self.process.tail()}")


class Bank:
    """Transfers on the primary. Each primary gets a new client, because the clusters have different ids."""

    def __init__(self, pair: Pair) -> None:
        self._pair = pair
        self._periods: list[Load] = []
        self._switched_at = 0
        act(pair, pair.primary, "open")
        self.connect()

    @property
    def load(self) -> Load:
        return self._periods[-1]

    def connect(self) -> None:
        self._periods.append(Load(self._pair, self._pair.primary, "transfer"))
        self.load.advance()

    def follow(self, switched_at: int) -> None:
        """Checks that only the former primary has committed up to a switch, and only the new one after it."""
        self._check_commits(switched_at)
        self._switched_at = switched_at
        self.connect()

    def follow_promotion(self, frontier: int) -> int:
        """Gives the transfers after the frontier up, and returns their number."""
        receipts = self.load.entries()
        kept = [receipt for receipt in receipts if receipt["commit_ts"] <= frontier]
        self.load.journal.write_text("".join(f"{json.dumps(receipt)}\n" for receipt in kept))
        self.follow(frontier)
        return len(receipts) - len(kept)

    def _check_commits(self, last: int) -> None:
        for receipt in self.load.entries():
            if not self._switched_at < receipt["commit_ts"] <= last:
                raise Failure(f"a cluster was the primary from {self._switched_at} to {last}, and committed {receipt}")

    def audit(self, auditor: Load) -> None:
        """Waits until an auditor has seen all transfers that are acknowledged by now."""
        wanted = sum(len(period.entries()) for period in self._periods)
        auditor.advance(5)

        def has_seen_all() -> bool:
            self._pair.check_alive()
            return auditor.entries()[-1]["transfers"] >= wanted

        wait_until(f"{auditor.process.name} to see {wanted} transfers", has_seen_all, PROGRESS_SECONDS)

    def check(self, *clusters: Cluster) -> None:
        """Checks the books in each cluster. The transfers must be stopped."""
        self._check_commits(2**64)
        receipts = [receipt for period in self._periods for receipt in period.entries()]
        expect("the kinds of commit", {(one["protocol"], one["pessimistic"]) for one in receipts}, KINDS_OF_COMMIT)
        journals = [period.journal for period in self._periods]
        for cluster in clusters:
            act(self._pair, cluster, "check", *journals)
        self._pair.note(f"all {len(receipts)} acknowledged transfers are in the books")

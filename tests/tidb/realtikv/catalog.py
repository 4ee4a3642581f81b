"""The tests of TiDB's tests/realtikvtest, and what is known about them."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

# Tests that name an outside address. scripts/tidb.sh does not build the packages that need Google Cloud Storage.
LEFT_OUT = ("brietest/TestShowBackupQueryRedact",)

# Settings that a test would otherwise change with SET CONFIG, and that a node reads only at its start.
NODE_ENVIRONMENTS = {"pessimistictest/TestIssueBatchResolveLocks": {"BASALT_PESSIMISTIC_TXN__IN_MEMORY": "false"}}

# Tests that may fail, each with a text that its log then has, and the reason.
EXCEPTIONS = {
    "brietest/TestOperator": (
        "method PrepareSnapshotBackup of service backup.Backup is not implemented",
        "it prepares a backup by volume snapshots, which Basalt refuses",
    ),
    "sessiontest/TestPagingActRowsAndProcessKeys": (
        "sessiontest/paging_test.go:78\n",
        "TiDB omits the statistics of the small tasks that it adds to another request (tidb_store_batch_size), which"
        " the test's random splits sometimes cause; all rows are returned",
    ),
}


def explain(name: str, log: str) -> str | None:
    """The known reason for the failure in a test's log."""
    if name not in EXCEPTIONS:
        return None
    symptom, reason = EXCEPTIONS[name]
    return reason if symptom in log else None


def programs() -> Path:
    return Path(os.environ["BASALT_REALTIKV"])


@dataclass(frozen=True)
class Test:
    package: str
    function: str

    @property
    def name(self) -> str:
        return f"{self.package}/{self.function}"

    @property
    def node_environment(self) -> dict[str, str]:
        return NODE_ENVIRONMENTS.get(self.name, {})

    def shares_cluster_with(self, other: Test) -> bool:
        return (self.package, self.node_environment) == (other.package, other.node_environment)

    def command(self, seconds: float) -> list[object]:
        # Without -with-real-tikv, some packages use a built-in store, or pass without doing anything.
        command: list[object] = [programs() / f"{self.package}.test", "-with-real-tikv", "-test.v"]
        return [*command, f"-test.run=^{self.function}$", f"-test.timeout={seconds}s"]


def all_tests() -> list[Test]:
    root = Path(os.environ["BASALT_TIDB_SOURCE"]) / "tests" / "realtikvtest"
    tests = [
        Test(program.stem, function)
        for program in sorted(programs().glob("*.test"))
        for file in sorted((root / program.stem).glob("*_test.go"))
        for function in re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", file.read_text("utf-8"), re.MULTILINE)
    ]
    return [test for test in tests if test.name not in LEFT_OUT]

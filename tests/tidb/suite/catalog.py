"""The tests in the TiDB module, and what is known about them."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

# Files with little DDL, for CI.
QUICK = ("collation_agg_func_enabled", "expression/enum_set", "globalindex/aggregate", "globalindex/mem_index_lookup")

DIFFERS = "the output differs"
PLAN_ROW = r".*\t(root|cop\[tikv\])\t.*"

# Tests whose output may differ from the recorded one, each with a pattern of those lines and the reason.
EXCEPTIONS = {
    "executor/analyze": (
        r"Note\t1105\tAnalyze use auto adjusted sample rate .*",
        "one note assumes that TiDB's statistics loader, which runs every 3 s, has not yet seen a new table; it also"
        " differs on unistore once the loader has",
    ),
    "executor/issues": (
        r"[acs]\t[4-8]",
        "one query takes 20 of 24 rows that have the same sort key, and expects unistore's choice",
    ),
    "planner/core/cbo": (PLAN_ROW, "its plans depend on the execution times that the stores report"),
    "planner/core/integration": (
        PLAN_ROW,
        "one plan lacks statistics if ANALYZE of two new tables deadlocks with TiDB's own transaction that creates"
        " their statistics: the lock expires after 3 s, and by then the loader has passed the first table's version",
    ),
}


def explain(name: str, report: str) -> str | None:
    """The known reason for all differences in `report`, which is a test's problem followed by its unified diff."""
    problem, *diff = report.split("\n")
    if name not in EXCEPTIONS or problem != DIFFERS:
        return None
    pattern, reason = EXCEPTIONS[name]
    removed, added = ([line[1:] for line in diff[2:] if line.startswith(sign)] for sign in "-+")
    # Another plan may have another number of operators.
    if pattern != PLAN_ROW and len(removed) != len(added):
        return None
    return reason if all(re.fullmatch(pattern, line) for line in removed + added) else None


def root() -> Path:
    return Path(os.environ["BASALT_TIDB_SOURCE"]) / "tests" / "integrationtest"


@dataclass(frozen=True)
class Test:
    """One result file. A few test files have two: with and without the collation framework."""

    name: str
    file: str

    def source(self) -> str:
        return (root() / "t" / f"{self.file}.test").read_bytes().decode(errors="surrogateescape")

    def expected(self) -> bytes:
        return (root() / "r" / f"{self.name}.result").read_bytes()

    def config(self) -> Path:
        return root() / ("disable_new_collation.toml" if self.name == f"{self.file}_disabled" else "config.toml")


def all_tests() -> list[Test]:
    tests = []
    for path in sorted((root() / "t").rglob("*.test")):
        file = str(path.relative_to(root() / "t").with_suffix(""))
        names = (file, f"{file}_enabled", f"{file}_disabled")
        tests += [Test(name, file) for name in names if (root() / "r" / f"{name}.result").exists()]
    return tests

"""An exception in TiDB's suites excuses only the failure that it describes."""

from importlib import import_module
from pathlib import Path

import pytest

TIES = "\n--- \n+++ \n@@ -1,2 +1,2 @@\n b\tcount(*)\n-a\t6\n+a\t7"
PLAN = "\n--- \n+++ \n@@ -1 +1,2 @@\n-Point_Get\t1\troot\t\n+TableReader\t9\troot\t\n+TableFullScan\t9\tcop[tikv]\t"


@pytest.fixture(autouse=True)
def runners(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "tidb")


@pytest.mark.parametrize(
    ("name", "report", "is_explained"),
    [
        ("executor/issues", f"the output differs{TIES}", True),
        ("executor/issues", f"the output differs{TIES}\n-1\t2\n+1\t3", False),
        ("executor/issues", f"the output differs{TIES}\n-s\t7", False),
        ("executor/issues", f"the output differs{TIES}\n+Error 9005 (HY000): Region is unavailable", False),
        ("executor/issues", f"the file took more than 1200 s{TIES}", False),
        ("planner/core/integration", f"the output differs{PLAN}", True),
        ("planner/core/integration", f"the output differs{PLAN}\n-1\t2", False),
        ("executor/insert", f"the output differs{TIES}", False),
    ],
)
def test_an_integration_file_may_differ_only_in_the_known_lines(name, report, is_explained):
    assert bool(import_module("suite.catalog").explain(name, report)) == is_explained


def test_a_go_test_may_fail_only_with_the_known_symptom():
    explain, name = import_module("realtikv.catalog").explain, "sessiontest/TestPagingActRowsAndProcessKeys"
    assert explain(name, "Error Trace: sessiontest/paging_test.go:78\n")
    assert not explain(name, "panic: test timed out\n")
    assert not explain("sessiontest/TestOther", "Error Trace: sessiontest/paging_test.go:78\n")

"""Runs TiDB's tests/realtikvtest, each test in its own process, in a network namespace that has only loopback."""

import argparse
import os
import re
import shutil
import time
from collections import Counter, deque
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

from harness import cli
from harness.cluster import Cluster, running
from harness.process import STOP_SECONDS, Failure, Process

from .catalog import Test, all_tests, explain
from .isolation import PD_PORT, isolate


def parse_options() -> argparse.Namespace:
    parser = cli.parser("realtikv", __doc__)
    add = parser.add_argument
    add("names", nargs="*", help="tests or patterns, such as 'txntest/*'; all by default")
    add("--timeout", type=float, default=1200, help="time limit of a test, in seconds")
    add("--resume", action="store_true", help="skip the tests that passed or skipped themselves in an earlier run")
    results = Path(os.environ["BASALT_TARGET_DIR"]) / "tidb-realtikv"
    add("--results", type=cli.absolute, default=results, help="directory for the logs")
    options = parser.parse_args()
    if options.unistore:
        parser.error("these tests need a cluster: remove --unistore")
    return options


def select(patterns: list[str]) -> list[Test]:
    """The matching tests, in the order of the patterns."""
    tests, selected = all_tests(), []
    for pattern in patterns or ["*"]:
        matching = [test for test in tests if fnmatch(test.name, pattern)]
        if not matching:
            raise Failure(f"no test matches {pattern!r}")
        selected += matching
    return list(dict.fromkeys(selected))


def judge(test: Test, code: int, output: str) -> str:
    """PASS, SKIP or FAIL. Goroutines that TiDB leaves behind after a passed test are no failure."""
    # A test that starts itself again prints several results, and its own comes last.
    outcomes = re.findall(rf"--- (PASS|SKIP|FAIL): {test.function} \(", output)
    has_ended_well = code == 0 or "goleak: Errors on successful test run" in output
    return outcomes[-1] if outcomes and has_ended_well else "FAIL"


def verdict(test: Test, results: Path) -> str:
    """The outcome of the test's last run; FAIL if there is none."""
    path = results / test.name / "outcome"
    return path.read_text() if path.exists() else "FAIL"


def run_test(cluster: Cluster, test: Test, options: argparse.Namespace) -> bool:
    """Keeps the test's log, and after a failure those of the servers. Returns whether the cluster can be reused."""
    started, kept = time.monotonic(), options.results / test.name
    shutil.rmtree(kept, ignore_errors=True)
    process = Process("test", cluster.directory, test.command(options.timeout))
    process.start()
    outcome = judge(test, process.wait(options.timeout + STOP_SECONDS), process.output())
    cluster.check()
    kept.mkdir(parents=True)
    shutil.move(process.log, kept)
    (kept / "outcome").write_text(outcome)
    print(f"{test.name}: {outcome} ({time.monotonic() - started:.0f} s)")
    if outcome == "FAIL":
        for server in cluster.nodes + cluster.pds:
            shutil.copy(server.log, kept)
    return outcome != "FAIL"


def main() -> None:
    options = parse_options()
    tests = select(options.names)
    layout = replace(cli.layout(options), starts_tidb=False, pd_port=PD_PORT)
    isolate()
    queue = deque(test for test in tests if not options.resume or verdict(test, options.results) == "FAIL")
    while queue:
        first, is_reusable = queue[0], True
        with running(replace(layout, node_environment=first.node_environment)) as cluster:
            while is_reusable and queue and queue[0].shares_cluster_with(first):
                is_reusable = run_test(cluster, queue.popleft(), options)

    verdicts = {test.name: verdict(test, options.results) for test in tests}
    failed = [name for name, outcome in verdicts.items() if outcome == "FAIL"]
    logs = {name: (options.results / name / "test.log").read_text(errors="replace") for name in failed}
    reasons = {name: explain(name, log) for name, log in logs.items()}
    for name, reason in reasons.items():
        print(f"{name}: {reason or 'UNEXPLAINED'}; see {options.results / name}")
    counts = Counter(verdicts.values())
    print(f"realtikv: {counts['PASS']} tests pass, {counts['FAIL']} fail, and {counts['SKIP']} skip themselves")
    if unexplained := [name for name in failed if not reasons[name]]:
        raise Failure(f"{len(unexplained)} tests fail without an explanation")


cli.run(main)

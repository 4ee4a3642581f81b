"""Runs TiDB's tests/integrationtest, and compares each file's output with the recorded one."""

import argparse
import os
import re
import zipfile
from collections import deque
from fnmatch import fnmatch
from pathlib import Path

from harness import cli
from harness.process import Failure

from .catalog import QUICK, Test, all_tests, explain, root
from .records import Records
from .worker import Worker

DIFF_LINES_SHOWN = 30


def part(text: str) -> slice:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise ValueError(text)
    return slice(int(match[1]) - 1, None, int(match[2]))


def parse_options() -> argparse.Namespace:
    parser = cli.parser("suite", __doc__)
    add = parser.add_argument
    add("names", nargs="*", help="tests or patterns, such as select or 'expression/*'; all by default")
    add("--quick", action="store_true", help="run the few tests that CI runs")
    add("--part", type=part, default="1/1", metavar="I/N", help="run every Nth test, starting with the Ith")
    add("--clusters", type=int, default=1, help="number of clusters that run tests at the same time")
    add("--timeout", type=float, default=1200, help="time limit of a test, in seconds")
    add("--fresh", action="store_true", help="start a new cluster for each test")
    add("--resume", action="store_true", help="skip the tests that have a result")
    add("--failed", action="store_true", help="run the tests that failed; with --resume, also those without a result")
    results = Path(os.environ["BASALT_TARGET_DIR"]) / "tidb-suite"
    add("--results", type=cli.absolute, default=results, help="directory for results, diffs and logs")
    return parser.parse_args()


def select(options: argparse.Namespace) -> list[Test]:
    tests = all_tests()
    patterns = [*options.names, *(QUICK if options.quick else ())] or ["*"]
    for pattern in patterns:
        if not any(fnmatch(test.name, pattern) for test in tests):
            raise Failure(f"no test matches {pattern!r}")
    share: slice = options.part
    return [test for test in tests if any(fnmatch(test.name, pattern) for pattern in patterns)][share]


def is_due(test: Test, records: Records, options: argparse.Namespace) -> bool:
    if not options.resume and not options.failed:
        return True
    record = records.latest.get(test.name)
    return bool(options.failed and record.problem) if record else bool(options.resume)


def summarize(tests: list[Test], records: Records) -> list[str]:
    """Prints the totals, and returns the tests that failed without an explanation."""
    done = [records.latest[test.name] for test in tests if test.name in records.latest]
    failed = [record.name for record in done if record.problem]
    reasons = {name: explain(name, records.diff_path(name).read_text()) for name in failed}
    for name, reason in reasons.items():
        print(f"{name}: {reason or 'UNEXPLAINED'}; see {records.diff_path(name)}")
        if not reason:
            # CI keeps only what is printed.
            print(*records.diff_path(name).read_text().splitlines()[:DIFF_LINES_SHOWN], sep="\n")
    print(
        f"suite: {len(done) - len(failed)} of {len(done)} tests match, and {len(tests) - len(done)} have not run;"
        f" {sum(record.statements for record in done)} statements sent,"
        f" {sum(record.left_out for record in done)} left out for naming outside addresses"
    )
    return [name for name in failed if not reasons[name]]


def main() -> None:
    options = parse_options()
    tests, records = select(options), Records(options.results)
    # LOAD STATS makes the client send files, which the tests name relative to its directory.
    with zipfile.ZipFile(root() / "s.zip") as statistics:
        statistics.extractall(options.results)
    os.chdir(options.results)
    due = [test for test in tests if is_due(test, records, options)]
    # Tests with the same configuration share a cluster. Long ones go first, so that all clusters end together.
    queue = deque(sorted(due, key=lambda test: (test.config(), -len(test.source()))))
    layout = cli.layout(options)
    workers = [Worker(layout, queue, records, options.timeout, options.fresh) for _ in range(options.clusters)]
    earlier = dict(records.latest)
    try:
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    except KeyboardInterrupt:
        queue.clear()
        records.close()
        for worker in workers:
            worker.abort()
        raise

    problems = [failure for worker in workers for failure in worker.failures]
    if missed := sum(records.latest.get(test.name) is earlier.get(test.name) for test in due):
        problems.append(f"{missed} tests did not run")
    if unexplained := summarize(tests, records):
        problems.append(f"{len(unexplained)} tests differ without an explanation")
    if problems:
        raise Failure("\n".join(problems))


cli.run(main)

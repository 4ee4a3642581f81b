"""Compares pushed expressions and executors with TiDB's own evaluation: values, error codes and warning codes."""

import argparse
import os
import re
import time
from dataclasses import replace
from pathlib import Path

from harness import cli
from harness.cluster import running
from harness.process import Failure
from harness.sql import Session

from . import coverage, executors, expressions
from .aliases import aliased, has_aliases
from .families import FAMILIES
from .report import Report
from .tables import open_database

NAMES = [*FAMILIES, "executors"]


def parse_options() -> argparse.Namespace:
    parser = cli.parser("differential", __doc__)
    add = parser.add_argument
    add("families", nargs="*", help=f"any of {', '.join(NAMES)}; all by default")
    add("--match", type=re.compile, default="", help="only the expressions that contain this regular expression")
    add("--errors", type=int, default=8, help="number of failing rows to compare for each expression")
    add("--verbose", action="store_true", help="list what TiDB rejects or does not push")
    add("--port", type=int, help="use the running TiDB on this loopback port, and its database `differential`")
    options = parser.parse_args()
    if unknown := set(options.families) - set(NAMES):
        parser.error(f"unknown families: {', '.join(sorted(unknown))}")
    if options.errors < 1:
        parser.error("--errors must be at least 1")
    return options


def compare(session: Session, options: argparse.Namespace) -> list[str]:
    """Returns the problems."""
    names, mismatches = options.families or NAMES, 0
    open_database(session)
    if set(names) & set(FAMILIES):
        expressions.create_tables(session)
    is_aliased = has_aliases(session)
    if not is_aliased:
        print("SKIPPED: the functions of later versions, since this TiDB was built without aliases.go")
    for name in names:
        started, report = time.monotonic(), Report(options.verbose)
        if name in FAMILIES:
            cases = [case for case in FAMILIES[name]() if options.match.search(case.sql())]
            cases = [case for case in cases if is_aliased or aliased(case.sql()) == case.sql()]
            expressions.Checker(session, report, options.errors).check(cases)
        else:
            executors.create_tables(session)
            executors.check(session, report)
        mismatches += report.mismatches
        print(
            f"{name}: {report.compared} compared, {report.mismatches} mismatches, {report.unpushed} not pushed"
            f" ({time.monotonic() - started:.0f} s)"
        )
    return [f"{mismatches} mismatches"] if mismatches else []


def check_coverage(metrics: str, is_whole_run: bool) -> list[str]:
    evaluated = coverage.evaluated(metrics)
    print(
        f"coverage: {len(evaluated)} of {len(coverage.SIGNATURES)} signatures;"
        f" unreachable from SQL: {', '.join(sorted(coverage.UNREACHABLE - evaluated))}"
    )
    missed = sorted(coverage.SIGNATURES - coverage.UNREACHABLE - evaluated)
    return [f"signatures not reached: {' '.join(missed)}"] if missed and is_whole_run else []


def main() -> None:
    options = parse_options()
    if options.port:
        with Session(options.port) as session:
            problems = compare(session, options)
    else:
        layout = replace(
            cli.layout(options),
            tidb_server=Path(os.environ["BASALT_TIDB_ALIASED"]),
            tidb_config=Path(__file__).resolve().with_name("tidb.toml"),
        )
        with running(layout) as cluster, cluster.session() as session:
            problems = compare(session, options)
            if cluster.nodes:
                problems += check_coverage(cluster.metrics(), not options.families and not options.match.pattern)
    if problems:
        raise Failure("; ".join(problems))


cli.run(main)

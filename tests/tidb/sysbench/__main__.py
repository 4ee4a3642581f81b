"""Runs sysbench through TiDB, optionally in turn with another build, and prints the nodes' CPU time per transaction."""

import argparse
import re
import statistics
from contextlib import ExitStack
from dataclasses import dataclass, replace

from harness import cli
from harness.cluster import Cluster, running
from harness.process import Failure, Process
from harness.sysbench import TABLES, sysbench_command

LOAD_SECONDS = 3600
# An id, an indexed integer and strings of 120 and 60 characters.
ROW_BYTES = 188


@dataclass(frozen=True)
class Round:
    cpu_micros: float
    per_second: float
    p99_millis: float


def parse_options() -> argparse.Namespace:
    parser = cli.parser("sysbench", __doc__)
    add = parser.add_argument
    add("--baseline", type=cli.absolute, help="another server binary to compare with")
    add("--tests", nargs="+", default=["oltp_point_select", "oltp_read_write"], help="sysbench's tests")
    add("--rows", type=int, default=100_000, help=f"rows in each of the {TABLES} tables")
    add("--threads", type=int, default=16, help="concurrent connections")
    add("--seconds", type=int, default=5, help="duration of a round")
    add("--rounds", type=int, default=5, help="rounds per build and test")
    options = parser.parse_args()
    if options.unistore or min(options.rows, options.threads, options.seconds, options.rounds) < 1:
        parser.error("--unistore is not supported, and all numbers must be at least 1")
    return options


def sysbench(cluster: Cluster, options: argparse.Namespace, test: str, *arguments: str) -> str:
    command = [*sysbench_command(cluster, test, options.rows, options.threads), *arguments]
    process = Process("sysbench", cluster.directory, command)
    process.log.unlink(missing_ok=True)
    return process.run(LOAD_SECONDS + options.seconds)


def run_round(cluster: Cluster, options: argparse.Namespace, test: str) -> Round:
    before = sum(node.cpu_seconds() for node in cluster.nodes)
    output = sysbench(cluster, options, test, f"--time={options.seconds}", "--percentile=99", "run")
    cpu_seconds = sum(node.cpu_seconds() for node in cluster.nodes) - before
    found = re.search(r"transactions: +([1-9]\d*) +\(([\d.]+) per sec.*99th percentile: +([\d.]+)", output, re.DOTALL)
    if not found:
        raise Failure(f"sysbench committed nothing:\n{output}")
    return Round(cpu_seconds * 1e6 / int(found[1]), float(found[2]), float(found[3]))


def compare(clusters: list[Cluster], options: argparse.Namespace, test: str) -> None:
    builds: list[list[Round]] = [[] for _ in clusters]
    for number in range(options.rounds):
        # Odd rounds run in reverse order to cancel drift.
        for cluster, rounds in list(zip(clusters, builds, strict=True))[:: -1 if number % 2 else 1]:
            rounds.append(run_round(cluster, options, test))
    for name, rounds in zip(("measured", "baseline"), builds, strict=False):
        print(
            f"{test:<20}{name:<10}{statistics.median(each.cpu_micros for each in rounds):>10.0f}"
            f"{statistics.median(each.per_second for each in rounds):>16.0f}"
            f"{statistics.median(each.p99_millis for each in rounds):>9.1f}"
        )
    if options.baseline:
        gains = sorted(baseline.cpu_micros / measured.cpu_micros for measured, baseline in zip(*builds, strict=True))
        print(f"{test:<20}baseline's CPU / ours: {statistics.median(gains):.2f} ({gains[0]:.2f} to {gains[-1]:.2f})")


def main() -> None:
    options = parse_options()
    layout = cli.layout(options)
    layouts = [layout, replace(layout, basalt=options.baseline)] if options.baseline else [layout]
    with ExitStack() as stack:
        clusters = [stack.enter_context(running(each)) for each in layouts]
        for cluster in clusters:
            with cluster.session() as session:
                session.execute("create database sysbench")
            sysbench(cluster, options, "oltp_read_write", "prepare")
        megabytes = TABLES * options.rows * ROW_BYTES / 1e6
        print(f"{TABLES} tables of {options.rows} rows ({megabytes:.0f} MB); medians of {options.rounds} rounds")
        print(f"{'test':<20}{'build':<10}{'CPU µs':>10}{'transactions/s':>16}{'p99 ms':>9}")
        for test in options.tests:
            compare(clusters, options, test)


cli.run(main)

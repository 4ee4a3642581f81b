"""Times a count and the shapes of TPC-H Q6 and Q1 on Basalt and on unistore in turn, and point reads during ANALYZE."""

import argparse
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from harness import cli
from harness.cluster import running
from harness.process import Failure

from .lineitem import QUERIES, Query, load, table_name
from .measure import Subject, Timing


def parse_options() -> argparse.Namespace:
    parser = cli.parser("bench", __doc__)
    add = parser.add_argument
    add("--rows", type=int, nargs="+", default=[300_000, 3_000_000], help="table sizes")
    add("--regions", type=int, default=1, help="regions into which a new table is split before it is loaded")
    add("--rounds", type=int, default=5, help="timed runs of each query")
    add("--read-seconds", type=float, default=5, help="duration of each point-read measurement; 0 skips them")
    add("--no-baseline", action="store_true", help="leave out unistore")
    add("--data-dir", type=cli.absolute, help="keep the loaded clusters here, and reuse them")
    return parser.parse_args()


def start_subjects(stack: ExitStack, options: argparse.Namespace) -> list[Subject]:
    layout = replace(cli.layout(options), tidb_config=Path(__file__).resolve().with_name("tidb.toml"))
    layouts = [layout] if options.no_baseline or layout.unistore else [layout, replace(layout, unistore=True)]
    subjects = []
    for each in layouts:
        name = "unistore" if each.unistore else f"basalt-{each.nodes}-nodes-{each.pds}-pds"
        subject = Subject(stack.enter_context(running(each, options.data_dir and options.data_dir / name)))
        stack.callback(subject.session.close)
        subject.session.execute("set global tidb_enable_auto_analyze = off")
        for rows in options.rows:
            started = time.monotonic()
            load(subject.session, rows, options.regions)
            regions = len(subject.session.rows(f"show table {table_name(rows)} regions"))
            print(f"{subject.name}: {rows} rows in {regions} regions, ready after {time.monotonic() - started:.0f} s")
        subject.wait_until_idle()
        subjects.append(subject)
    return subjects


def compare(subjects: list[Subject], query: Query, rows: int, rounds: int) -> None:
    sql = query.sql.format(table=table_name(rows))
    answers = [subject.run(sql, Timing()) for subject in subjects]
    timings = [Timing() for _ in subjects]
    for _ in range(rounds):
        answers += [subject.run(sql, timing) for subject, timing in zip(subjects, timings, strict=True)]
    if different := [answer for answer in answers if answer != answers[0]]:
        raise Failure(f"{query.name} returned both {answers[0]} and {different[0]}")
    for subject, timing in zip(subjects, timings, strict=True):
        is_compared = timing is not timings[-1]
        speed = f"{timings[-1].median() / timing.median():.2f} x (target {query.target})" if is_compared else ""
        print(
            f"{query.name:<15}{rows:>9}  {subject.name:<9}{timing.median() * 1e3:>10.1f}"
            f"{timing.median() * 1e9 / rows:>8.0f}{timing.cpu_ns_per_row(rows):>12.0f}"
            f"{timing.resident_bytes_max >> 20:>9}  {speed}"
        )


def main() -> None:
    options = parse_options()
    with ExitStack() as stack:
        subjects = start_subjects(stack, options)
        print(f"{'query':<15}{'rows':>9}  {'store':<9} median ms  ns/row  CPU ns/row  RSS MiB  speed over unistore")
        for rows in sorted(options.rows):
            for query in QUERIES:
                compare(subjects, query, rows, options.rounds)
        rows = max(options.rows)
        for subject in subjects if options.read_seconds else []:
            alone, during = subject.point_read_p99(table_name(rows), rows, options.read_seconds)
            print(
                f"point-read p99 on {subject.name}: {alone * 1e3:.2f} ms alone, {during * 1e3:.2f} ms during ANALYZE,"
                f" {during / alone:.1f} x"
            )


cli.run(main)

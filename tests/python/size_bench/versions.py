"""What old versions add to the cost of scans and of writes."""

import itertools
import random
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from client.answers import committed
from client.calls import scan

from .testbed import Testbed

SCANNED_ROWS, STORED_ROWS, WRITTEN_ROWS = 1000, 200_000, 100
VALUE = bytes(100)


def cpu_us(bed: Testbed, work: Callable[[], None], times: int) -> float:
    """Returns the node's CPU time for one `work()`."""
    # What clock_getcpuclockid returns on Linux.
    clock = ~bed.store.pid << 3 | 2
    before = time.clock_gettime(clock)
    for _ in range(times):
        work()
    return (time.clock_gettime(clock) - before) / times * 1e6


def compare(bed: Testbed, cases: dict[str, Callable[[], None]], rounds: int, times: int) -> None:
    """Runs the cases in turn, and prints their medians. The first round warms the caches and does not count."""
    turns = [[cpu_us(bed, work, times) for work in cases.values()] for _ in range(rounds + 1)][1:]
    for name, costs in zip(cases, zip(*turns, strict=True), strict=True):
        print(f"{name}: {statistics.median(costs):.0f} µs ({min(costs):.0f} to {max(costs):.0f})")


def run(stack: ExitStack, root: Path, rounds: int = 5) -> None:
    bed = Testbed(stack, root, root / "node")
    client, timestamps, prng = bed.cluster.client(b"k"), itertools.count(10, 10), random.Random(1)

    def write(keys: list[bytes]) -> None:
        start_ts = next(timestamps)
        committed(client, start_ts, start_ts + 1, dict.fromkeys(keys, VALUE))

    def read(prefix: bytes, reverse: bool) -> None:
        bounds = (prefix + b"~", prefix) if reverse else (prefix, prefix + b"~")
        response = client.ask(scan(*bounds, next(timestamps), limit=SCANNED_ROWS, reverse=reverse))
        assert len(response.pairs) == SCANNED_ROWS, response.region_error

    def write_sample(is_new: bool) -> None:
        suffix = b"+%d" % next(timestamps) if is_new else b""
        write([b"w%08d%s" % (row, suffix) for row in sorted(prng.sample(range(STORED_ROWS), WRITTEN_ROWS))])

    for versions in (1, 100):
        for _ in range(versions):
            write([b"s%03d-%08d" % (versions, row) for row in range(SCANNED_ROWS)])
    for first in range(0, STORED_ROWS, 5000):
        write([b"w%08d" % row for row in range(first, first + 5000)])
    # A node flushes its memtables when it stops.
    bed.stop()
    bed.start()
    client = bed.cluster.client(b"k")
    bed.ask(b"k", scan(b"k", b"l", next(timestamps)))

    scans: dict[str, Callable[[], None]] = {
        f"{direction} scan, {versions} version(s)": partial(read, b"s%03d" % versions, direction == "reverse")
        for versions in (1, 100)
        for direction in ("forward", "reverse")
    }
    compare(bed, scans, rounds, 100)
    compare(bed, {"insert": partial(write_sample, True), "overwrite": partial(write_sample, False)}, rounds, 50)

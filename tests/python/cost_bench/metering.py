"""The instructions that metering adds to a get: without a subscriber against a baseline, and with one against none."""

import argparse
import hashlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from client.metering import FREQUENT_REPORTS, Subscriber
from client.patience import wait_for
from client.process import ROOT, binary
from client.protos import kv

from client import calls

from .cases import KEYS, Session, get, key
from .meters import Instructions
from .nodes import start_cluster

CONFIG = f"""{FREQUENT_REPORTS}
# Warnings of long polls, and the sampling of a hot region, would add instructions to some runs.
log.level = "error"
split.qps-threshold = 1000000000
split.byte-threshold = "1024GiB"
"""
SAMPLES = 7
"""Idle work only adds instructions, so the lowest sample counts. All samples read the same keys."""
ROUNDS = 20
STATEMENTS = 50
LIMIT_WITHOUT, LIMIT_WITH = 1.0, 5.0
"""In percent."""


def tagged_get(session: Session) -> int:
    """Gets as TiDB sends them. Each has a context of its own, so that no two share their metering."""
    [client] = session.clients
    numbers, requests = session.sample(32), []
    first = session.cluster.timestamps(len(numbers))
    for index, number in enumerate(numbers):
        digest = hashlib.sha256(b"%d" % (number % STATEMENTS)).digest()
        marked = client.using(
            task_id=index + 1,
            resource_group_tag=b"\x0a\x20" + digest + b"\x12\x20" + digest + b"\x18\x01\x20\x70",
            request_source="leader_external_Select",
            resource_control_context=kv.ResourceControlContext(resource_group_name="default"),
        )
        requests.append(marked.filled(calls.get(key(number), first + index)))
    assert all(response.value for response in session.streams[client.store].ask(requests))
    return len(numbers)


LOADS: dict[str, Callable[[Session], int]] = {"get": get, "tagged-get": tagged_get}


def in_allocator(dump: Path) -> int:
    """Returns the instructions in mimalloc's functions. They vary between runs by 1% of a get."""
    command = ["callgrind_annotate", "--threshold=100", dump]
    table = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return sum(int(count.replace(",", "")) for count in re.findall(r"^ *([\d,]+) .*:_?mi_\w+", table, re.MULTILINE))


def measure(program: Path, is_subscribed: bool, dumps: Path) -> dict[str, float]:
    """Returns the instructions per get of each load, on a cluster of one node."""
    dumps.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="basalt-metering-") as root, ExitStack() as stack:
        meter = Instructions(Path(root), dumps)
        cluster = start_cluster(stack, Path(root), program, meter, nodes=1, config=CONFIG)
        session = Session(stack, cluster, regions=1)
        for first in range(0, KEYS, 100):
            session.commit(list(range(first, first + 100)))
        if is_subscribed:
            subscriber = stack.enter_context(Subscriber(cluster.stores[0], seconds=3600))
            wait_for("a record", lambda: session.read([0]) and subscriber.total(b"", "read_keys"))
            time.sleep(1)  # The node publishes its last second.
        meter.prepare(cluster.stores)

        def sample(name: str) -> float:
            session.random.seed(2)
            meter.start(cluster.stores)
            gets = sum(LOADS[name](session) for _ in range(ROUNDS))
            total = meter.stop(cluster.stores, name)[0]["instructions"]
            return (total - in_allocator(dumps / f"{name}.0")) / gets

        return {name: min(sample(name) for _ in range(SAMPLES)) for name in LOADS}


def main() -> int:
    parser = argparse.ArgumentParser(prog="cost_bench.metering", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a binary that differs from this build only by lacking metering")
    parser.add_argument(
        "--dumps", type=Path, default=ROOT / "target" / "costs", help="where callgrind's dumps are kept"
    )
    options = parser.parse_args()
    if options.baseline and not options.baseline.is_file():
        parser.error(f"the baseline {options.baseline} is not a file")
    without = measure(binary().resolve(), False, options.dumps / "unmetered")
    pairs = [("with a subscriber", measure(binary().resolve(), True, options.dumps / "metered"), without, LIMIT_WITH)]
    if options.baseline:
        baseline = measure(options.baseline.resolve(), False, options.dumps / "without-metering")
        pairs.insert(0, ("without a subscriber", without, baseline, LIMIT_WITHOUT))
    print(f"{'instructions per get':36}{'before':>10}{'after':>10}{'added':>9}{'limit':>8}")
    is_over = False
    for title, after, before, limit in pairs:
        for name in LOADS:
            added = 100 * (after[name] / before[name] - 1)
            print(f"{f'{name}, {title}':36}{before[name]:10,.0f}{after[name]:10,.0f}{added:8.2f}%{limit:7.0f}%")
            is_over |= added > limit
    return int(is_over)


if __name__ == "__main__":
    sys.exit(main())

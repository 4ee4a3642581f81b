"""Runs the cases on three nodes of each build, and prints their costs side by side."""

import argparse
import shutil
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path

from client.process import ROOT, binary

from .cases import CASES, KEYS, Session, spread
from .meters import Counters, Instructions
from .nodes import start_cluster

WARM_UP_ROUNDS = 3
NATIVE_REPEATS = 5
"""Native runs are longer, so that a tick or a round of reports weighs little."""

Costs = dict[str, dict[str, float]]
"""For each case, each figure per operation."""


def measure(program: Path, names: list[str], dumps: Path | None, costs: Costs) -> None:
    """Runs cases with the same number of regions on one cluster: under callgrind if `dumps` is given."""
    regions = CASES[names[0]].regions
    with tempfile.TemporaryDirectory(prefix="basalt-costs-") as root, ExitStack() as stack:
        meter = Instructions(Path(root), dumps) if dumps else Counters()
        cluster = start_cluster(stack, Path(root), program, meter)
        if regions > 1:
            spread(cluster, regions)
        session = Session(stack, cluster, regions)
        for first in range(0, KEYS, 100):
            session.commit(list(range(first, first + 100)))
        if regions > 1:
            time.sleep(15)  # The regions hibernate.
        # The leader comes first.
        stores = sorted(cluster.stores, key=lambda store: store is not session.clients[0].store)
        session.read(session.sample(100))
        meter.prepare(stores)
        for name in names:
            case = CASES[name]
            for _ in range(WARM_UP_ROUNDS):
                case.round(session)
            meter.start(stores)
            operations = sum(case.round(session) for _ in range(case.rounds * (1 if dumps else NATIVE_REPEATS)))
            counts = meter.stop(stores, name)
            if dumps and regions == 1:
                costs[name]["instructions, leader"] = counts[0]["instructions"] / operations
            costs[name] |= {figure: count / operations for figure, count in sum(counts, Counter()).items()}


def measure_build(program: Path, names: list[str], dumps: Path) -> Costs:
    shutil.rmtree(dumps, ignore_errors=True)
    dumps.mkdir(parents=True)
    costs: Costs = defaultdict(dict)
    for regions in sorted({CASES[name].regions for name in names}):
        for directory in dumps, None:
            measure(program, [name for name in names if CASES[name].regions == regions], directory, costs)
    return costs


def show(names: list[str], builds: list[Costs]) -> None:
    print(
        f"{'per operation, on all nodes':40}{'this build':>12}"
        + (f"{'baseline':>12}{'ratio':>8}" if builds[1:] else "")
    )
    for name in names:
        print(name)
        for figure in dict.fromkeys(figure for build in builds for figure in build[name]):
            values = [build[name].get(figure, 0) for build in builds]
            cells = "".join(f"{value:12,.{0 if value >= 100 else 2}f}" for value in values)
            print(f"  {figure:38}{cells}" + (f"{values[1] / values[0]:8.2f}" if values[1:] and values[0] else ""))


parser = argparse.ArgumentParser(prog="cost_bench", description=__doc__)
parser.add_argument("--baseline", type=Path, help="another build's binary; the ratio is its cost over this build's")
parser.add_argument("--only", default=",".join(CASES), help="comma-separated cases (default: %(default)s)")
parser.add_argument("--dumps", type=Path, default=ROOT / "target" / "costs", help="where callgrind's dumps are kept")
options = parser.parse_args()
if unknown := set(options.only.split(",")) - set(CASES):
    parser.error(f"there is no case {', '.join(sorted(unknown))}; use {', '.join(CASES)}")
if "get-after-locks" in options.only.split(",") and "transaction" not in options.only.split(","):
    parser.error("get-after-locks needs the case transaction, which leaves the released locks")
if options.baseline and not options.baseline.is_file():
    parser.error(f"the baseline {options.baseline} is not a file")
chosen = [name for name in CASES if name in options.only.split(",")]
programs = {"this": binary(), "baseline": options.baseline}
show(chosen, [measure_build(path.resolve(), chosen, options.dumps / name) for name, path in programs.items() if path])

"""Runs workloads through TiDB, one after another on one cluster, and checks the data after each."""

import argparse
import time

from harness import cli
from harness.cluster import running
from harness.process import Failure

from .features import features
from .imports import import_into, lightning
from .index import index, index_without_node
from .oltp import sysbench, tpcc
from .profiles import profiles

WORKLOADS = {
    workload.__name__: workload
    for workload in (features, index, index_without_node, import_into, lightning, profiles, sysbench, tpcc)
}


def parse_options() -> argparse.Namespace:
    parser = cli.parser("workloads", __doc__)
    add = parser.add_argument
    add("workloads", nargs="*", help=f"any of {', '.join(WORKLOADS)}; all by default")
    add("--seconds", type=int, default=40, help="duration of sysbench and of TPC-C")
    add("--threads", type=int, default=4, help="connections of sysbench and of TPC-C")
    add("--rows", type=int, default=20_000, help="rows of each table, except TPC-C's")
    add("--warehouses", type=int, default=1, help="size of TPC-C")
    add("--seed", type=int, default=1, help="seed of the faults and the writers")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    return options


def main() -> None:
    options = parse_options()
    failed = []
    with running(cli.layout(options)) as cluster:
        for name in options.workloads or WORKLOADS:
            started, outcome = time.monotonic(), "ok"
            try:
                with cluster.session() as session:
                    session.use_new_database(name)
                    WORKLOADS[name](cluster, session, options)
            except Failure as failure:
                outcome = f"FAILED: {failure}"
                failed.append(name)
            print(f"{name}: {outcome} ({time.monotonic() - started:.0f} s)")
            cluster.check()
        if failed:
            raise Failure(", ".join(failed))


cli.run(main)

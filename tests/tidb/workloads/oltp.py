"""sysbench and TPC-C under faults."""

import os
import re
from argparse import Namespace

from harness.cluster import Cluster
from harness.process import HOST, Failure, Process
from harness.sql import Session
from harness.sysbench import sysbench_command

from .checks import check_tables, expect
from .faults import Faults

LOAD_SECONDS = 3600


def _run_under_faults(cluster: Cluster, session: Session, load: Process, options: Namespace) -> str:
    faults = Faults(cluster, session, options.seed)
    load.start()
    try:
        faults.inject_during(load, options.seconds)
        return load.finish(options.seconds + 300)
    finally:
        load.kill()


def sysbench(cluster: Cluster, session: Session, options: Namespace) -> None:
    command = sysbench_command(cluster, "oltp_read_write", options.rows, options.threads)
    command += [f"--rand-seed={options.seed}"]
    Process("sysbench-prepare", cluster.directory, [*command, "prepare"]).run(LOAD_SECONDS)

    command += [f"--time={options.seconds}", "run"]
    output = _run_under_faults(cluster, session, Process("sysbench", cluster.directory, command), options)
    counts = re.search(r"transactions: +([1-9]\d*).*ignored errors: +(\d+)", output, re.DOTALL)
    if not counts:
        raise Failure(f"sysbench committed nothing:\n{output}")
    print(f"sysbench: {counts[1]} transactions, {counts[2]} retried")
    # Each transaction deletes a row and inserts it again.
    for table in ("sbtest1", "sbtest2"):
        expect(f"rows of {table}", int(session.value(f"select count(*) from {table}")), options.rows)
    check_tables(session)


def go_tpc(cluster: Cluster, options: Namespace, verb: str, *flags: str) -> Process:
    command = [os.environ["BASALT_GO_TPC"], "tpcc", verb, "--host", HOST, "--port", cluster.port, "--db", "tpcc"]
    command += ["--warehouses", options.warehouses, "--threads", options.threads, *flags]
    return Process(f"tpcc-{verb}", cluster.directory, command)


def check_tpcc(cluster: Cluster, options: Namespace) -> None:
    # go-tpc exits with 0 whatever its check finds.
    check = go_tpc(cluster, options, "check")
    output = check.run(LOAD_SECONDS)
    if "failed" in output or "begin to check" not in output:
        raise Failure(f"TPC-C's consistency check failed:\n{check.tail()}")


def tpcc(cluster: Cluster, session: Session, options: Namespace) -> None:
    go_tpc(cluster, options, "prepare", "--no-check").run(LOAD_SECONDS)
    run = go_tpc(cluster, options, "run", "--time", f"{options.seconds}s", "--ignore-error")
    output = _run_under_faults(cluster, session, run, options)
    orders = re.search(r"\[Summary\] NEW_ORDER - .*?Count: ([1-9]\d*)", output)
    if not orders:
        raise Failure(f"TPC-C committed no order:\n{run.tail()}")
    errors = re.findall(r"execute run failed, err (.*)", output)
    print(f"tpcc: {orders[1]} new orders, {len(errors)} failed transactions")
    for error in sorted(set(errors))[:5]:
        print(f"    {error[:300]}")
    check_tpcc(cluster, options)
    check_tables(session)

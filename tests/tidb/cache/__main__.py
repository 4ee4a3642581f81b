"""Halves the block cache with SET CONFIG under sysbench's point selects, and prints how soon the memory returns."""

import argparse
import re
import time
from dataclasses import replace

from harness import cli
from harness.cluster import Cluster, http, running
from harness.process import Failure, Process
from harness.sysbench import TABLES, sysbench_command

LOAD_SECONDS = 3600
FILL_SECONDS = 600
LIMIT_SECONDS = 10
WATCH_SECONDS = 30
# The part of the cache's decrease that the process must return.
RETURNED_SHARE = 0.8
# A row's share of the blocks, with its key and write record.
ROW_BYTES = 240
MIB = 1 << 20


def parse_options() -> argparse.Namespace:
    parser = cli.parser("cache", __doc__)
    parser.set_defaults(nodes=1, pds=1)
    parser.add_argument("--cache", type=int, default=256, help="MiB of block cache at the start")
    parser.add_argument("--threads", type=int, default=16, help="concurrent connections")
    options = parser.parse_args()
    if options.unistore or options.cache < 16 or options.threads < 1:
        parser.error("--unistore is not supported, --cache must be at least 16, and --threads at least 1")
    return options


def metric(cluster: Cluster, name: str) -> list[int]:
    """The samples of the first node."""
    page = http(cluster.status_ports[0], "/metrics").decode()
    return [int(value) for value in re.findall(rf"^{name}(?:{{.*}})? (\d+)$", page, re.MULTILINE)]


def cached_bytes(cluster: Cluster) -> int:
    return max(metric(cluster, "basalt_shard_block_cache_bytes"))


def refusals(cluster: Cluster) -> int:
    """The requests that TiDB had to send again, and that sysbench therefore does not see."""
    return sum(metric(cluster, "basalt_service_region_errors_total") + metric(cluster, "basalt_admission_shed_total"))


def halve(cluster: Cluster, load: Process, capacity: int) -> None:
    node = cluster.nodes[0]
    load.wait_until("to fill the cache", lambda: cached_bytes(cluster) >= capacity * 0.9, FILL_SECONDS)
    # Let the memory of the import return first, which would otherwise count as the cache's.
    time.sleep(WATCH_SECONDS)
    before, refused = node.resident_bytes(), refusals(cluster)
    wanted = before - RETURNED_SHARE * (cached_bytes(cluster) - capacity // 2)
    print(f"{'second':>6}{'resident MiB':>14}{'cache MiB':>11}")
    print(f"{0:>6}{before // MIB:>14}{cached_bytes(cluster) // MIB:>11}")
    started = time.monotonic()
    with cluster.session() as session:
        if session.execute(f"set config tikv `storage.block-cache.capacity` = '{capacity // 2}B'").warning_count:
            raise Failure(f"the change was refused: {session.rows('show warnings')}")
    samples = []
    for second in range(1, WATCH_SECONDS + 1):
        time.sleep(max(0, started + second - time.monotonic()))
        samples.append(node.resident_bytes())
        print(f"{second:>6}{samples[-1] // MIB:>14}{cached_bytes(cluster) // MIB:>11}")
    load.check_alive()
    refused = refusals(cluster) - refused
    errors = sum(float(rate) for rate in re.findall(r"err/s:? ([\d.]+)", load.output()))
    highest = max(samples[LIMIT_SECONDS - 1 :])
    print(f"returned from second {LIMIT_SECONDS} on: {(before - highest) // MIB} MiB of {capacity // 2 // MIB} MiB")
    print(f"failed queries: {errors:.0f}; refused requests: {refused}")
    if highest > wanted or errors or refused:
        raise Failure(f"the node must stay below {wanted / MIB:.0f} MiB, with no failed query and no refused request")


def main() -> None:
    options = parse_options()
    capacity = options.cache * MIB
    # The rows exceed the cache, so that it stays full.
    rows = capacity * 5 // 4 // ROW_BYTES // TABLES
    environment = {"BASALT_STORAGE__BLOCK_CACHE__CAPACITY": f"{capacity}B"}
    with running(replace(cli.layout(options), node_environment=environment)) as cluster:
        with cluster.session() as session:
            session.execute("create database sysbench")
            # A statistics job or a split would cause retries of its own.
            session.execute("set global tidb_enable_auto_analyze = off")
            session.execute("set config tikv `basalt.split-min-load-share` = 1")
        command = [*sysbench_command(cluster, "oltp_point_select", rows, options.threads), "--create-secondary=off"]
        Process("prepare", cluster.directory, [*command, "prepare"]).run(LOAD_SECONDS)
        cluster.pd("config", {"merge-schedule-limit": 0})
        run = ["--rand-type=uniform", "--time=0", "--report-interval=1", "run"]
        load = Process("sysbench", cluster.directory, [*command, *run])
        load.start()
        try:
            halve(cluster, load, capacity)
        finally:
            load.kill()


cli.run(main)

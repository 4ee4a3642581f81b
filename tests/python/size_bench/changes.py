"""The cost and the lag of change feeds and log backups."""

import json
import re
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

from client.backups import succeeds
from client.patience import wait_for
from client.process import binary
from client.protos import kv

from client import calls

from . import large_node
from .testbed import Testbed, cpu_seconds, proc_value


def three_nodes(stack, root):
    bed = Testbed(stack, root, root / "a", 'raftstore.capacity = "20GiB"', other_data=[root / "b", root / "c"])
    wait_for("three replicas", lambda: len(bed.cluster.place(b"").region.peers) == 3)
    return bed


def cpu(bed):
    return sum(cpu_seconds(store.pid) for store in bed.cluster.stores)


def watch_command(bed, *flags):
    return [binary(), "ctl", "--pd", bed.cluster.pd_address, "--txn", "watch", *map(str, flags)]


def age(ts):
    return time.time() - (int(ts) >> 18) / 1000


@contextmanager
def watch(bed):
    """Yields a list that receives the lag of each printed change."""
    lags, commit = [], re.compile(rb'"commit_ts":"(\d+)')
    with subprocess.Popen(watch_command(bed), stdout=subprocess.PIPE) as process, ThreadPoolExecutor() as pool:
        try:
            process.stdout.readline()
            pool.submit(lags.extend, (age(found[1]) for found in map(commit.search, process.stdout) if found))
            yield lags
        finally:
            process.kill()


@contextmanager
def log(bed, interval="1s"):
    with tempfile.TemporaryDirectory() as place:
        succeeds(bed.cluster, "backup", "log", "start", "-s", place, "--flush-interval", interval)
        yield
        succeeds(bed.cluster, "backup", "log", "stop")


def commit(bed, seconds, *flags):
    """Runs one-phase commits, and returns their rate and the nodes' CPU time."""
    with tempfile.NamedTemporaryFile() as results:
        command = [binary(), "perf", "run", "one-phase", "--pd", bed.cluster.pd_address, "--keys=20000"]
        command += [f"--seconds={seconds}", f"--json={results.name}", *flags]
        before = cpu(bed)
        subprocess.run(command, check=True, capture_output=True)
        return json.load(results)["operations_per_second"], cpu(bed) - before


def show(what, lags):
    percentiles = statistics.quantiles(lags, n=100, method="inclusive")
    print(f"{what}: median {percentiles[49]:.3f} s, p99 {percentiles[98]:.3f} s")


def under_load(stack, root, rounds=5):
    bed = three_nodes(stack, root)
    capacity, _ = commit(bed, 10)
    half, times = ("--no-load", f"--rate={capacity / 2:.0f}"), {nullcontext: [], watch: [], log: []}
    print(f"capacity: {capacity:.0f} commits/s")
    for subscriber in [*times] * rounds:
        with subscriber(bed):
            rate, seconds = commit(bed, 4, *half)
        times[subscriber].append(seconds / rate)
    for subscriber in watch, log:
        ratios = sorted(ours / alone for ours, alone in zip(times[subscriber], times[nullcontext], strict=True))
        print(f"CPU per commit with a {subscriber.__name__}, over none:", *(f"{ratio:.2f}" for ratio in ratios))
    with watch(bed) as lags:
        commit(bed, 20, *half)
    show("commit to its line", lags)
    with log(bed), ThreadPoolExecutor() as pool:
        load, waiting, lags = pool.submit(commit, bed, 20, *half), [], []
        while not load.done():
            time.sleep(0.1)
            checkpoint = succeeds(bed.cluster, "backup", "log", "status")["checkpoint_ts"]
            lags += [age(ts) for ts in waiting if ts <= checkpoint]
            waiting = [ts for ts in waiting if ts > checkpoint] + [bed.cluster.timestamps(1)]
        load.result()
    show("commit to restorable", lags)


def idle(stack, root, regions=10_000):
    bed = three_nodes(stack, root)
    bed.cluster.http("config", {"merge-schedule-limit": 0})
    for first in range(0, regions, 100):
        keys = [b"%08d" % number for number in range(first, first + 100)]
        bed.ask(keys[0], kv.SplitRegionRequest(split_keys=keys))
    time.sleep(60)
    for name, subscriber in ("none", nullcontext()), ("watch", watch(bed)), ("log", log(bed, "10s")):
        with subscriber:
            time.sleep(5)
            before = cpu(bed)
            time.sleep(20)
            print(f"{name}: {(cpu(bed) - before) / 20 / 3:.1%} of a CPU a node")


def catch_up(stack, root, tables=1):
    """Inserts a row after every hundredth, and reads these with a watch. Then does the same with updates."""
    bed = Testbed(stack, root, root / "node", large_node.CONFIG)
    prefixes = [large_node.table_prefix(table + 1) for table in range(tables)]
    large_node.load(bed, prefixes)
    for name, first_row in ("inserts", 1), ("updates", 0):
        print(f"{name}: {write_and_watch(bed, prefixes, range(first_row, 2 * large_node.ROWS, 200))}")


def write_and_watch(bed, prefixes, rows):
    first = bed.cluster.timestamps(1)
    for prefix in prefixes:
        for at in range(0, len(rows), 200):
            puts = [calls.put(large_node.row_key(prefix, row), large_node.value()) for row in rows[at : at + 200]]
            bed.ask(prefix, calls.prewrite(bed.cluster.timestamps(1), *puts, try_one_pc=True))
    bed.stop()
    bed.start()
    time.sleep(10)
    pid, total = bed.store.pid, sum(path.stat().st_size for path in bed.data.rglob("*.sst"))
    read, memory = proc_value(pid, "io", "rchar"), proc_value(pid, "status", "VmRSS")
    seconds = cpu_seconds(pid)
    output = subprocess.check_output(watch_command(bed, "--from", first, "--until", bed.cluster.timestamps(1)))
    assert output.count(b'"commit_ts"') == len(prefixes) * len(rows)
    read, memory = proc_value(pid, "io", "rchar") - read, proc_value(pid, "status", "VmHWM") - memory
    seconds = cpu_seconds(pid) - seconds
    return f"read {read / total:.1%} of {total >> 20} MiB in {seconds:.1f} CPU s; memory rose by {memory >> 10} MiB"

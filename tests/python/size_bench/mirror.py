"""The lag, the cost, the switch, the first copy, a backlog and a dropped table of a mirror between Basalt clusters."""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from client.backups import running, succeeds
from client.patience import wait_for
from client.process import binary
from client.protos import EtcdStub, ImportStub, etcd, kv, sst

from client import calls

from . import large_node
from .changes import age, commit, show
from .changes import cpu as nodes_cpu
from .testbed import Testbed, cpu_seconds, on_cpus, proc_value

CONFIG = large_node.CONFIG + 'raftstore.capacity = "50GiB"'
# A split could spread the leaders of only one cluster, which changes the CPU time more than a mirror does.
NO_LOAD_SPLITS = "\nbasalt.split-min-load-share = 1.0"
ROW_BYTES = large_node.TABLE_BYTES / large_node.ROWS
SAMPLE_SECONDS = 0.02
COPY_SECONDS = 3600
MEMORY_FACTOR = 10
TURN_SECONDS = 1
DROP_REGION_ROWS = 500_000
CPUS = sorted(os.sched_getaffinity(0))
PRIMARY_CPUS, STANDBY_CPUS = CPUS[: (len(CPUS) + 1) // 2], CPUS[len(CPUS) // 2 :]


@contextmanager
def cluster(nodes, settings=""):
    """A cluster that merges no regions. Its data is removed with it."""
    with tempfile.TemporaryDirectory(prefix="basalt-mirror-") as name, ExitStack() as stack:
        root = Path(name)
        first, *others = (root / str(node) for node in range(nodes))
        bed = Testbed(stack, root, first, CONFIG + settings, other_data=others)
        bed.cluster.http("config", {"merge-schedule-limit": 0})
        wait_for("all replicas", lambda: len(bed.cluster.place(b"").region.peers) == min(nodes, 3))
        yield bed


def words(command, source, target):
    return "mirror", command, "--from", source.cluster.pd_address, "--to", target.cluster.pd_address


def record(bed):
    answer = EtcdStub(bed.cluster.pd_channel).Range(etcd.RangeRequest(key=b"/basalt/mirror/record"), timeout=60)
    return json.loads(answer.kvs[0].value)["record"]


def wait_until_current(source, target):
    now = source.cluster.timestamps(1)
    wait_for("a current standby", lambda: (seen := record(target))["role"] == "standby" and seen["frontier"] > now)


@contextmanager
def mirror(source, target):
    """Yields the process of `run` and the seconds of its first copy, once that is complete."""
    succeeds(None, *words("start", source, target))
    started = time.monotonic()
    with running(None, *words("run", source, target), "--rate-limit=0") as process:

        def has_copied():
            time.sleep(SAMPLE_SECONDS)
            assert process.poll() is None, process.stderr.read()
            return record(target)["frontier"]

        wait_for("the first copy", has_copied, COPY_SECONDS)
        yield process, time.monotonic() - started


def show_all(what, figures, digits=2):
    print(f"{what}:", *(f"{figure:.{digits}f}" for figure in sorted(figures)), flush=True)


def load_primary(bed, seconds, *flags):
    with on_cpus(PRIMARY_CPUS):
        return commit(bed, seconds, *flags)


def half_of_capacity(bed, seconds):
    """Returns the flags of a load at half of the rate that a cluster without a mirror reaches."""
    capacity, _ = load_primary(bed, seconds)
    print(f"capacity without a mirror: {capacity:.0f} commits/s")
    return "--no-load", f"--rate={capacity / 2:.0f}"


def lag(args):
    with on_cpus(PRIMARY_CPUS), cluster(args.nodes) as source, on_cpus(STANDBY_CPUS):
        half, frontiers, reads = half_of_capacity(source, 2 * args.seconds), [], []
        with cluster(args.nodes) as target, mirror(source, target) as (process, _), ThreadPoolExecutor() as pool:
            wait_until_current(source, target)
            before, started = cpu_seconds(process.pid), time.monotonic()
            load = pool.submit(load_primary, source, 6 * args.seconds, *half)
            while not load.done():
                frontiers.append(age(record(target)["frontier"]))
                reads.append(age(target.cluster.timestamps(1)))
                time.sleep(SAMPLE_SECONDS)
            share = (cpu_seconds(process.pid) - before) / (time.monotonic() - started)
            print(f"load: {load.result()[0]:.0f} commits/s; `mirror run` uses {share:.0%} of a CPU")
            show(f"age of the frontier in {len(frontiers)} samples", frontiers)
            show("age of the standby's timestamps", reads)
            succeeds(None, *words("verify", source, target))


def cpu(args):
    """Loads a cluster without a mirror and one with a mirror in short turns, because the host's speed drifts."""
    with (
        on_cpus(PRIMARY_CPUS),
        cluster(args.nodes, NO_LOAD_SPLITS) as alone,
        cluster(args.nodes, NO_LOAD_SPLITS) as source,
        on_cpus(STANDBY_CPUS),
    ):
        load_primary(source, 2 * args.seconds)
        half, pairs = half_of_capacity(alone, 2 * args.seconds), []
        with cluster(args.nodes) as target, mirror(source, target):
            wait_until_current(source, target)

            def turn(bed):
                before = nodes_cpu(bed)
                rate, _ = load_primary(bed, TURN_SECONDS, *half)
                if bed is source:
                    wait_until_current(source, target)
                return rate, (nodes_cpu(bed) - before) / rate

            for number in range(args.pairs):
                turns = {bed: turn(bed) for bed in ((alone, source) if number % 2 else (source, alone))}
                pairs.append([ours / theirs for ours, theirs in zip(turns[source], turns[alone], strict=True)])
            succeeds(None, *words("verify", source, target))
            regions = [bed.cluster.http("stats/region")["count"] for bed in (alone, source)]
            assert regions[0] == regions[1], f"the clusters are not comparable: they have {regions} regions"
    for what, ratios in zip(("rate of commits", "CPU per commit"), zip(*pairs, strict=True), strict=True):
        low, median, high = statistics.quantiles(ratios, n=4)
        print(f"the source's {what} with a mirror, over none: median {median:.2f}, quartiles {low:.2f} and {high:.2f}")


def outage(source, target):
    """Writes to the source until it refuses, and then to the target. Returns the time between two commits there."""

    def commits(bed):
        request = calls.prewrite(bed.cluster.timestamps(1), calls.put(b"probe", b"value"), try_one_pc=True)
        return bed.ask(b"probe", request).one_pc_commit_ts

    times = []

    def is_refused():
        if not commits(source):
            return True
        times.append(time.monotonic())
        return False

    wait_for("the fence", is_refused)
    wait_for("the new primary", lambda: commits(target))
    return time.monotonic() - times[-1]


def switch(args):
    with cluster(args.nodes) as source, cluster(args.nodes) as target:
        bounds, pauses, outages = [b"%08d" % number for number in range(1, args.regions)], [], []
        for first in range(0, len(bounds), 100):
            for bed in source, target:
                bed.ask(bounds[first], kv.SplitRegionRequest(split_keys=bounds[first : first + 100]))
        for bed in source, target:
            wait_for("all regions", lambda bed=bed: bed.cluster.http("stats/region")["count"] >= args.regions)
        with mirror(source, target), ThreadPoolExecutor() as pool:
            for _ in range(args.rounds):
                time.sleep(args.seconds)
                wait_until_current(source, target)
                client = pool.submit(outage, source, target)
                time.sleep(1)
                pauses.append(succeeds(None, *words("switch", source, target))["pause_seconds"])
                outages.append(client.result())
                source, target = target, source
            wait_until_current(source, target)
            succeeds(None, *words("verify", source, target))
    show_all(f"seconds of pause with {args.regions} regions", pauses)
    show_all("seconds between a client's commits on the two clusters", outages)


@contextmanager
def loaded(megabytes, args):
    """Yields a cluster of one node with a table in each region, and the first key of the last table."""
    batches = max(1, round(args.region_mb * 10**6 / ROW_BYTES / large_node.BATCH))
    tables = max(1, round(megabytes / args.region_mb))
    prefixes = [large_node.table_prefix(table + 1) for table in range(tables)]
    with cluster(1) as bed:
        large_node.load(bed, prefixes, batches * large_node.BATCH)
        yield bed, large_node.row_key(prefixes[-1], 0)


def check_has(bed, key):
    answer = bed.ask(key, calls.get(key, bed.cluster.timestamps(1)))
    assert answer.value, answer


def copy(args):
    def seconds_of(bed, *command):
        started = time.monotonic()
        subprocess.run([binary(), *command, "--pd", bed.cluster.pd_address], check=True, capture_output=True)
        return time.monotonic() - started

    with loaded(args.copy_mb, args) as (source, key), tempfile.TemporaryDirectory() as place:
        backup, restores, copies = seconds_of(source, "backup", "--mode=txn", "--rate-limit=0", "-s", place), [], []
        for _ in range(args.copies):
            with cluster(1) as target:
                restores.append(seconds_of(target, "restore", "-s", place))
                check_has(target, key)
            with cluster(1) as target, mirror(source, target) as (_, seconds):
                copies.append(seconds)
                check_has(target, key)
                succeeds(None, *words("stop", source, target))
    print(f"about {args.copy_mb} MB; their backup takes {backup:.1f} s")
    show_all("seconds of a restore", restores, 1)
    show_all("seconds of the first copy", copies, 1)
    show_all(
        "speed of the copy, over that of the restore",
        (restore / ours for restore, ours in zip(restores, copies, strict=True)),
    )


def memory(args):
    for megabytes in args.memory_mb, MEMORY_FACTOR * args.memory_mb:
        with loaded(megabytes, args) as (source, key), cluster(1) as target, mirror(source, target) as (run, seconds):
            check_has(target, key)
            peak = proc_value(run.pid, "status", "VmHWM") >> 10
            print(f"copy of about {megabytes} MB: {seconds:.1f} s; `mirror run` has {peak} MiB at most", flush=True)


def backlog(args):
    """A former primary exports its lost commits."""
    for megabytes in args.backlog_mb, MEMORY_FACTOR * args.backlog_mb:
        with cluster(1) as source, cluster(1) as target, tempfile.TemporaryDirectory() as place:
            with mirror(source, target):
                pass
            for batch in range(megabytes):
                puts = (calls.put(b"%06d-%03d" % (batch, row), os.urandom(4000)) for row in range(250))
                request = calls.prewrite(source.cluster.timestamps(1), *puts, try_one_pc=True)
                assert not source.ask(request.primary_lock, request).errors
            # Both sizes are then in SSTs, and the node has no work left from the load.
            ImportStub(source.store.channel).Compact(sst.CompactRequest(output_level=-1), timeout=COPY_SECONDS)
            succeeds(None, *words("promote", source, target), "--force")
            before = nodes_cpu(source)
            command = [binary(), *words("rewind", target, source), "--export", Path(place) / "lost"]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
                _, status, used = os.wait4(process.pid, 0)
            with (Path(place) / "lost").open() as lost:
                assert status == 0 and sum(1 for _ in lost) == 250 * megabytes
            own, node, peak = used.ru_utime + used.ru_stime, nodes_cpu(source) - before, used.ru_maxrss >> 10
            print(f"{megabytes} MB: CPU seconds {own:.2f} of the command, {node:.2f} of the node; {peak} MiB at most")


def drop(args):
    """Each table of `large_node` has two keys for a row."""
    prefixes = [large_node.table_prefix(table + 1) for table in range(args.drop_rows // DROP_REGION_ROWS)]
    with cluster(1) as source, cluster(1) as target, ThreadPoolExecutor() as pool:
        large_node.load(source, prefixes, DROP_REGION_ROWS)
        with mirror(source, target):

            def highest_lag():
                end, ages = time.monotonic() + args.seconds, []
                while time.monotonic() < end:
                    ages.append(age(record(target)["frontier"]))
                    time.sleep(SAMPLE_SECONDS)
                return max(ages)

            time.sleep(args.seconds)
            wait_until_current(source, target)
            request = kv.UnsafeDestroyRangeRequest(start_key=prefixes[0], end_key=b"u")
            before, during = highest_lag(), pool.submit(highest_lag)
            assert not source.ask(b"", request).error
            wait_until_current(source, target)
            print(f"highest lag: {before:.2f} s before, {during.result():.2f} s at the drop of {args.drop_rows} rows")
            assert succeeds(None, *words("verify", source, target))["keys"] == 0


def main():
    parts = {part.__name__: part for part in (lag, cpu, switch, copy, memory, backlog, drop)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--only", default=",".join(parts), help="the parts to run, separated by commas")
    for flag, default, meaning in (
        ("--nodes", 3, "nodes of each cluster for lag, cpu and switch"),
        ("--seconds", 4, "rest before a switch; lag runs six times as long"),
        ("--pairs", 41, "pairs of turns of cpu"),
        ("--rounds", 5, "switches"),
        ("--regions", 1000, "regions of each cluster for switch"),
        ("--copy-mb", 720, "size of the data for copy"),
        ("--copies", 2, "pairs of a restore and a copy"),
        ("--memory-mb", 216, "the smaller size for memory, which needs eight regions to fill the copy's buffers"),
        ("--backlog-mb", 128, "the smaller size for backlog"),
        ("--drop-rows", 10_000_000, "rows of the dropped table"),
        ("--region-mb", 24, "size of a region for copy and memory, in steps of 3"),
    ):
        parser.add_argument(flag, type=int, default=default, help=meaning)
    args = parser.parse_args()
    if not set(args.only.split(",")) <= set(parts):
        parser.error(f"--only takes {', '.join(parts)}")
    for name in args.only.split(","):
        print(f"== {name}", flush=True)
        parts[name](args)


if __name__ == "__main__":
    main()

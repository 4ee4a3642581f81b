"""Three nodes of 16 shards under writes, on loop devices with limited write rates. Needs root and cgroup v1 `blkio`."""

import json
import os
import random
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from client.protos import kv
from client.replicas import settle

from .testbed import Testbed

SHARDS = 16
# Writeback belongs to the root cgroup. The rule covers only this benchmark's device.
RULES = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device")
# Each shard flushes every 32 MiB, so that a short run has compactions.
CONFIG = 'basalt.replay-cap = "64MiB"\nbasalt.flush-min-size = "64MiB"\n'


def mount(stack, root, number):
    image, disk = root / f"image-{number}", root / f"disk-{number}"
    disk.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-T", "largefile", image, "24G"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["mount", "-o", "loop,noinit_itable", image, disk], check=True)
    stack.callback(subprocess.run, ["umount", disk], check=True)
    return disk


def write(bed, prefix, until):
    """Writes batches of 64 KB, one at a time. Returns their latencies."""
    latencies = []
    while time.monotonic() < until:
        pairs = [kv.KvPair(key=prefix + b"%05d" % random.randrange(40_000), value=os.urandom(4000)) for _ in range(16)]
        started = time.monotonic()
        assert not bed.ask(pairs[0].key, kv.RawBatchPutRequest(pairs=pairs)).error
        latencies.append(time.monotonic() - started)
    return latencies


def total(bed, name):
    return sum(store.metric("basalt_" + name) for store in bed.cluster.stores)


def term(bed, region):
    with urllib.request.urlopen(f"{bed.store.status}/region?region={region.id}", timeout=60) as response:
        return json.load(response)["term"]


def settled_terms(bed, regions):
    """Returns the sum of the terms once it is steady. A peer takes its leadership back after it has changed cores."""
    before = None
    for _ in range(20):
        terms = sum(term(bed, region) for region in regions)
        if terms == before:
            return terms
        before = terms
        time.sleep(5)
    sys.exit("the leaders keep changing without load")


def longest_sync(path, until):
    """Probes the disk below the loop devices. Its pauses stall all nodes, whatever their budgets."""
    longest = 0
    with path.open("wb", buffering=0) as file:
        while (started := time.monotonic()) < until:
            file.write(bytes(4096))
            os.fsync(file.fileno())
            longest = max(longest, time.monotonic() - started)
            time.sleep(0.05)
    return longest


def run(stack, root, rate=50, minutes=3):
    if not os.access(RULES, os.W_OK):
        sys.exit(f"cannot limit a disk: {RULES} is not writable")
    disks = [mount(stack, root, number) for number in range(3)]
    bed = Testbed(stack, root, disks[0] / "node", CONFIG, SHARDS, [disk / "node" for disk in disks[1:]])
    settle(bed.cluster)
    prefixes = [b"%02d" % number for number in range(SHARDS)]
    regions = bed.cluster.split(b"", *prefixes[1:])
    for _ in range(300):
        if total(bed, "shard_moves_in_total") >= len(disks) * (SHARDS - 1):
            break
        time.sleep(1)
    else:
        sys.exit("the regions were not spread over the shards")
    for disk in disks:
        device = f"{os.major(disk.stat().st_dev)}:{os.minor(disk.stat().st_dev)}"
        RULES.write_text(f"{device} {rate * 10**6}")
        stack.callback(RULES.write_text, f"{device} 0")
    terms = settled_terms(bed, regions)
    stalls, until = total(bed, "shard_log_stalls_total"), time.monotonic() + 60 * minutes
    with ThreadPoolExecutor(SHARDS + 1) as pool:
        probe = pool.submit(longest_sync, root / "probe", until)
        writers = [pool.submit(write, bed, prefix, until) for prefix in prefixes]
        while time.monotonic() < until:
            time.sleep(10)
            names = ["shard_log_stalls_total", "shard_flushes_total", "shard_l0_files", "background_io_limit_bytes"]
            print({name: bed.metric(name) for name in names}, flush=True)
        latencies = sorted(latency for writer in writers for latency in writer.result())
    median, p99, longest = (round(1000 * latencies[int((len(latencies) - 1) * share)]) for share in (0.5, 0.99, 1))
    print(f"{len(latencies) * 0.064 / 60 / minutes:.1f} MB/s of puts; p50 {median}, p99 {p99}, longest {longest} ms")
    print(f"{total(bed, 'shard_log_stalls_total') - stalls} log stalls")
    print(f"{sum(term(bed, region) for region in regions) - terms} elections or leader transfers")
    print(f"longest sync of the underlying disk: {1000 * probe.result():.0f} ms")

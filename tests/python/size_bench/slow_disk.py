"""Sixteen shards under writes, on a loop device with a limited write rate. Needs root and the cgroup v1 `blkio`."""

import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from client.protos import kv

from .testbed import Testbed

SHARDS = 16
# Writeback belongs to the root cgroup. The rule covers only this benchmark's device.
RULES = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device")
# Each shard flushes every 32 MiB, so that a short run has compactions.
CONFIG = 'basalt.replay-cap = "64MiB"\nbasalt.flush-min-size = "64MiB"\n'


def mount(stack, root):
    image, disk = root / "image", root / "disk"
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


def run(stack, root, rate=50, minutes=3):
    if not os.access(RULES, os.W_OK):
        sys.exit(f"cannot limit a disk: {RULES} is not writable")
    disk = mount(stack, root)
    bed = Testbed(stack, root, disk / "node", CONFIG, SHARDS)
    prefixes = [b"%02d" % number for number in range(SHARDS)]
    bed.cluster.split(b"", *prefixes[1:])
    for _ in range(300):
        if bed.metric("shard_moves_in_total") >= SHARDS - 1:
            break
        time.sleep(1)
    else:
        sys.exit("the regions were not spread over the shards")
    device = f"{os.major(disk.stat().st_dev)}:{os.minor(disk.stat().st_dev)}"
    RULES.write_text(f"{device} {rate * 10**6}")
    stack.callback(RULES.write_text, f"{device} 0")
    stalls, until = bed.metric("shard_log_stalls_total"), time.monotonic() + 60 * minutes
    with ThreadPoolExecutor(SHARDS) as pool:
        writers = [pool.submit(write, bed, prefix, until) for prefix in prefixes]
        while time.monotonic() < until:
            time.sleep(10)
            names = ["shard_log_stalls_total", "shard_flushes_total", "shard_l0_files", "background_io_limit_bytes"]
            print({name: bed.metric(name) for name in names}, flush=True)
        latencies = sorted(latency for writer in writers for latency in writer.result())
    median, p99, longest = (round(1000 * latencies[int((len(latencies) - 1) * share)]) for share in (0.5, 0.99, 1))
    print(f"{len(latencies) * 0.064 / 60 / minutes:.1f} MB/s of puts; p50 {median}, p99 {p99}, longest {longest} ms")
    print(f"{bed.metric('shard_log_stalls_total') - stalls} log stalls")

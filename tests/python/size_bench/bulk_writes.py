"""The latency of gets on a node whose only CPU also runs the flushes and compactions of another client's writes."""

import json
import os
import random
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from client.process import binary
from client.protos import kv

from .testbed import Testbed, on_cpus

CONFIG = 'storage.block-cache.capacity = "64MiB"\n'
READ_KEYS, GETS_PER_SECOND, SECONDS = 2_000_000, 1000, 10
WRITTEN_KEYS, BATCHES_PER_SECOND, BATCH, VALUE_BYTES = 60_000, 200, 64, 1000


def gets(bed: Testbed, results: Path, *flags: str) -> dict[str, Any]:
    command = [binary(), "perf", "run", "batched-get", "--pd", bed.cluster.pd_address, f"--keys={READ_KEYS}"]
    subprocess.run([*command, f"--json={results}", *flags], check=True, capture_output=True)
    return json.loads(results.read_text())


def write_batch(bed: Testbed) -> None:
    keys = [b"bulk%05d" % number for number in random.sample(range(WRITTEN_KEYS), BATCH)]
    request = kv.RawBatchPutRequest(pairs=[kv.KvPair(key=key, value=os.urandom(VALUE_BYTES)) for key in keys])
    assert not bed.ask(keys[0], request).error


def run(stack: ExitStack, root: Path, rounds: int = 5) -> None:
    first, *others = sorted(os.sched_getaffinity(0))
    with on_cpus([first]):
        bed = Testbed(stack, root, root / "node", CONFIG)
    stack.enter_context(on_cpus(others or [first]))
    pool, results, latencies = stack.enter_context(ThreadPoolExecutor()), root / "results.json", []
    gets(bed, results, "--seconds=1")
    time.sleep(10)
    for _ in range(rounds):
        # A kernel with proactive reclaim evicts idle files.
        subprocess.run(["cat", *bed.data.rglob("*.sst")], check=False, stdout=subprocess.DEVNULL)
        flushes, started, batches = bed.metric("shard_flushes_total"), time.monotonic(), 0
        reader = pool.submit(gets, bed, results, "--no-load", f"--seconds={SECONDS}", f"--rate={GETS_PER_SECOND}")
        while not reader.done():
            write_batch(bed)
            batches += 1
            time.sleep(max(0, started + batches / BATCHES_PER_SECOND - time.monotonic()))
        latencies.append(reader.result()["latency_micros"])
        rate = batches / (time.monotonic() - started)
        print(f"{rate:.0f} batches/s, {bed.metric('shard_flushes_total') - flushes} flushes", flush=True)
    for name in "p50", "p99", "p999":
        times = sorted(latency[name] / 1000 for latency in latencies)
        print(f"{name}: {statistics.median(times):.2f} ms ({times[0]:.2f} to {times[-1]:.2f})")

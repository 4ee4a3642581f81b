"""What heavy clients do to a node's memory, and to the latency of another client."""

import json
import os
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from client.crowds import Callers, Unread
from client.patience import wait_for
from client.process import binary
from client.protos import kv

from .testbed import Testbed, on_cpus, proc_value

MIB, LIMIT_MIB, KEYS = 1 << 20, 768, 20_000
CONFIG = f'memory-usage-limit = "{LIMIT_MIB}MiB"\nraftstore.capacity = "20GiB"\n'


def perf(bed: Testbed, root: Path, workload: str, *flags: str) -> dict[str, Any]:
    results = root / "results.json"
    command = [binary(), "perf", "run", workload, "--pd", bed.cluster.pd_address, f"--json={results}", *flags]
    subprocess.run([*command, "--allow-mixed"], check=True, capture_output=True)
    return json.loads(results.read_text())


@contextmanager
def watch(bed: Testbed) -> Iterator[None]:
    """Commits of 16 KiB, and a consumer of their changes that never reads its output."""
    commits = "perf run one-phase --allow-mixed --keys=500 --value-bytes=16384 --rate=200 --seconds=3600"
    with ExitStack() as stack:
        for command in "ctl --txn watch txnkey- txnkey.", commits:
            words = [binary(), *command.split(), "--pd", bed.cluster.pd_address]
            process = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
        yield


def heavy_clients(bed: Testbed) -> dict[str, Callable[[], AbstractContextManager[Any]]]:
    """Each goes to the present leader of its key."""
    for number in range(128):
        bed.ask(b"row", kv.RawPutRequest(key=b"row%03d" % number, value=os.urandom(64 << 10)))

    def callers(key: bytes, request: Any, count: int) -> Callers:
        def current() -> Any:
            return bed.cluster.client(key).filled(request)

        return Callers(bed.cluster.client(key).store.address, current(), count, current)

    def puts(key: bytes, size: int, count: int, for_cas: bool = False) -> Callers:
        return callers(key, kv.RawPutRequest(key=key, value=os.urandom(size), for_cas=for_cas), count)

    def unread(request: Any, count: int) -> Unread:
        client = bed.cluster.client(b"row")
        return Unread(client.store.address, [client.filled(request)] * count)

    scan = kv.RawScanRequest(start_key=b"row", limit=128)
    return {
        # The writers come last, because they leave compactions behind.
        "unread scans": lambda: unread(scan, 32),
        "unread gets": lambda: unread(kv.RawGetRequest(key=b"row000"), 4000),
        "an unread watch": lambda: watch(bed),
        "scans of 8 MiB": lambda: callers(b"row", scan, 8),
        "a hot key": lambda: puts(b"hot", 64 << 10, 600, for_cas=True),
        "a deep stream of 1 MiB": lambda: puts(b"deep", MIB, 100),
        "puts of 4 MiB": lambda: puts(b"large", 4 * MIB, 4),
    }


def neighbours(stack: ExitStack, root: Path, seconds: int = 8) -> None:
    """The p99 of 1,000 small gets or puts a second, beside each heavy client."""
    first, *others = sorted(os.sched_getaffinity(0))
    with on_cpus([first]):
        bed = Testbed(stack, root, root / "node", CONFIG)
    stack.enter_context(on_cpus(others or [first]))
    perf(bed, root, "batched-get", f"--keys={KEYS}", "--seconds=1")
    flags = "--no-load", f"--keys={KEYS}", f"--seconds={seconds}", "--rate=1000"
    # The heavy clients must not delay the measuring one by taking its CPU. A process inherits its thread's priority.
    launcher = stack.enter_context(ThreadPoolExecutor(1))
    for thread in {*map(int, os.listdir("/proc/self/task"))} - {launcher.submit(threading.get_native_id).result()}:
        os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0))
    for name, client in {"alone": nullcontext, **heavy_clients(bed)}.items():
        with client():
            results = [launcher.submit(perf, bed, root, f"batched-{kind}", *flags).result() for kind in ("get", "put")]
        gets, puts = (result["latency_micros"]["p99"] / 1000 for result in results)
        print(f"{name}: p99 of gets {gets:.2f} ms, of puts {puts:.2f} ms", flush=True)


@contextmanager
def memory_cap(pid: int, size: int) -> Iterator[None]:
    """Puts a process into a cgroup of its own, in which the kernel kills it above `size`. Needs root."""
    is_unified = Path("/sys/fs/cgroup/cgroup.controllers").exists()
    parent = "/sys/fs/cgroup" if is_unified else "/sys/fs/cgroup/memory"
    limit = "memory.max" if is_unified else "memory.limit_in_bytes"
    group = Path(parent, f"basalt-{pid}")
    group.mkdir()
    try:
        # What the process has already stays charged to its former cgroup.
        (group / limit).write_text(str(size - (proc_value(pid, "status", "RssAnon") << 10)))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            Path(parent, "cgroup.procs").write_text(member)
        group.rmdir()


def capped(stack: ExitStack, root: Path, minutes: int = 10) -> None:
    """Three nodes under all heavy clients at once, each in a cgroup of 4/3 of its limit."""
    bed = Testbed(stack, root, root / "a", CONFIG, other_data=[root / "b", root / "c"])
    for store in bed.cluster.stores:
        stack.enter_context(memory_cap(store.pid, LIMIT_MIB * MIB * 4 // 3))
    wait_for("three replicas", lambda: len(bed.cluster.place(b"").region.peers) == 3)
    # A heavy client stays with its node, and would get only errors after a transfer.
    bed.cluster.http("config", {"leader-schedule-limit": 0, "hot-region-schedule-limit": 0})
    perf(bed, root, "batched-get", f"--keys={KEYS}", "--seconds=1")
    clients, end = heavy_clients(bed), time.monotonic() + 60 * minutes
    while time.monotonic() < end:
        with ExitStack() as running:
            started = [running.enter_context(client()) for client in clients.values()]
            small = perf(bed, root, "mixed", "--no-load", f"--keys={KEYS}", "--seconds=20", "--rate=1000")
        stored = [client.outcomes["ok"] for client in started if isinstance(client, Callers)]
        # A node that was killed has no such value.
        peaks = [proc_value(store.pid, "status", "VmHWM") >> 10 for store in bed.cluster.stores]
        rate = small["operations_per_second"]
        print(f"peaks {peaks} of {LIMIT_MIB} MiB; heavy {stored}; small {rate:.0f}/s", flush=True)
    print("no node was killed")


def retries(stack: ExitStack, root: Path, rounds: int = 3) -> None:
    """The rate of puts with few in flight, and above the capacity with a client that retries at once."""
    bed = Testbed(stack, root, root / "node")
    rates: dict[str, list[float]] = {"capacity": [], "16,000 in flight": [], "twice the capacity": []}
    for _ in range(rounds):
        for name, in_flight in zip(rates, (1024, 16000, 16000), strict=True):
            flags = "--seconds=8", f"--in-flight={in_flight}"
            rate = [f"--rate={2 * rates['capacity'][-1]:.0f}"] if name == "twice the capacity" else []
            rates[name].append(perf(bed, root, "batched-put", *flags, *rate)["operations_per_second"])
    for name, measured in rates.items():
        print(f"{name}: {statistics.median(measured):.0f} puts/s ({min(measured):.0f} to {max(measured):.0f})")
    print(f"{bed.metric('admission_shed_total')} rejections")


def hot_shard(stack: ExitStack, root: Path, shards: int = 16) -> None:
    """The CPU time of reads of 20 MiB in one region. The large cache shows what the hops between cores alone cost."""
    for cores, cache_mib in (1, 256), (shards, 256), (shards, 256 * shards):
        config = f'storage.block-cache.capacity = "{cache_mib}MiB"\nbasalt.split-min-load-share = 1\n'
        folder = root / f"{cores}-{cache_mib}"
        folder.mkdir()
        with ExitStack() as running:
            bed = Testbed(running, folder, folder / "node", config, cores)
            for workload in "batched-get", "batched-scan":
                flags = "--keys=80000", "--in-flight=256"
                perf(bed, root, workload, *flags, "--seconds=10")
                result = perf(bed, root, workload, *flags, "--no-load", "--seconds=6")
                micros = result["server_cpu_micros_per_operation"]
                print(f"{cores} shards with {cache_mib} MiB, {workload}: {micros:.2f} µs", flush=True)

"""The two ways to run and measure nodes: under callgrind for instructions, and natively for their own counters."""

import os
import re
import struct
import subprocess
import time
import urllib.request
from collections import Counter
from pathlib import Path

from client.cluster import Store
from client.patience import wait_for

# Otherwise glibc copies with `rep movsb`, which counts as one instruction per byte.
TUNABLES = "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff"
SLOW_CLOCKS = (time.CLOCK_REALTIME, time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW, time.CLOCK_BOOTTIME)
TOOL_SECONDS = 120


class Instructions:
    """Counts the instructions of each node in user space. Callgrind cannot run io_uring, so the nodes use epoll."""

    flags = ("--io=epoll",)

    def __init__(self, root: Path, dumps: Path) -> None:
        self.root, self.dumps = root, dumps
        self.clock = root / "clock"
        self.clock.write_bytes(bytes(8 * (time.CLOCK_BOOTTIME + 1)))
        self.library = root / "slow_clock.so"
        source = Path(__file__).with_name("slow_clock.cc")
        subprocess.run(["c++", "-std=c++23", "-O2", "-shared", "-fPIC", "-o", self.library, source], check=True)

    def _slow_clocks(self) -> list[str]:
        return [f"LD_PRELOAD={self.library}", f"SLOW_CLOCK_FILE={self.clock}"]

    def pd_command(self, binary: Path) -> list[str]:
        # Timestamps that outran the nodes' clocks would end their leases.
        return ["env", *self._slow_clocks(), str(binary)]

    def command(self, binary: Path) -> list[str]:
        # Valgrind takes minutes to read debug information. The symbols stay.
        stripped = self.root / "basalt"
        subprocess.run(["objcopy", "--strip-debug", binary, stripped], check=True)
        environment = [*self._slow_clocks(), f"GLIBC_TUNABLES={TUNABLES}"]
        options = ["--tool=callgrind", "--quiet", "--instr-atstart=no", f"--vgdb-prefix={self.root}/vgdb"]
        return ["env", *environment, "valgrind", *options, f"--callgrind-out-file={self.root}/dump.%p", str(stripped)]

    def prepare(self, stores: list[Store]) -> None:
        with self.clock.open("r+b") as file:
            for clock in SLOW_CLOCKS:
                # A moment ahead, so that no clock goes back.
                os.pwrite(file.fileno(), struct.pack("=q", time.clock_gettime_ns(clock) + 50_000_000), 8 * clock)
        self._tell(stores, "instrumentation", "on")

    def start(self, stores: list[Store]) -> None:
        self._tell(stores, "zero")

    def stop(self, stores: list[Store], case: str) -> list[Counter[str]]:
        self._tell(stores, "dump")
        counts = []
        for number, store in enumerate(stores):
            [dump] = self.root.glob(f"dump.{store.pid}.*")
            text = wait_for("a complete dump", lambda dump=dump: _complete(dump))
            (self.dumps / f"{case}.{number}").write_text(text)
            dump.unlink()
            counts.append(Counter(instructions=int(text.rpartition("\ntotals:")[2])))
        return counts

    def _tell(self, stores: list[Store], *words: str) -> None:
        for store in stores:
            command = ["vgdb", f"--vgdb-prefix={self.root}/vgdb", f"--pid={store.pid}", *words]
            subprocess.run(command, check=True, capture_output=True, timeout=TOOL_SECONDS)


def _complete(dump: Path) -> str | None:
    text = dump.read_text()
    return text if re.search(r"\ntotals: \d+\n$", text) else None


class Counters:
    """Reads what the nodes and the kernel count. These include the idle work of the same time."""

    flags = ()
    METRICS = (
        ("allocations", "basalt_core_allocations_total"),
        ("ring calls", "basalt_core_ring_enters_total"),
        ("Raft messages", "basalt_shard_raft_sent_total"),
        ("log writes", "basalt_core_log_durable_total"),
        ("engine writes", "basalt_core_engine_writes_total"),
    )

    def command(self, binary: Path) -> list[str]:
        return [str(binary)]

    def prepare(self, stores: list[Store]) -> None:
        self.pids = {store.pid for store in stores}

    def start(self, stores: list[Store]) -> None:
        # A reading costs thousands of allocations itself, which two readings in a row show.
        first, self.before = [[self._read(store) for store in stores] for _ in range(2)]
        self.reading = [second - one for one, second in zip(first, self.before, strict=True)]

    def stop(self, stores: list[Store], case: str) -> list[Counter[str]]:
        return [
            self._read(store) - before - own
            for store, before, own in zip(stores, self.before, self.reading, strict=True)
        ]

    def _read(self, store: Store) -> Counter[str]:
        metrics: Counter[str] = Counter()
        with urllib.request.urlopen(f"{store.status}/metrics", timeout=TOOL_SECONDS) as page:
            for name, value in re.findall(r"^(basalt_\w+_total)(?:\{.*\})? (\d+)$", page.read().decode(), re.MULTILINE):
                metrics[name] += int(value)
        if missing := [metric for _, metric in self.METRICS if metric not in metrics]:
            raise RuntimeError(f"this build lacks the metrics {', '.join(missing)}")
        counts = Counter({name: metrics[metric] for name, metric in self.METRICS})
        counts["TCP segments to nodes"] = _segments(store.pid, self.pids)
        for status in Path(f"/proc/{store.pid}/task").glob("*/status"):
            try:
                counts["sleeps"] += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
            except OSError:
                continue  # The thread has ended.
        counts["page faults"] = int(Path(f"/proc/{store.pid}/stat").read_text().rpartition(")")[2].split()[7])
        return counts


def _segments(sender: int, receivers: set[int]) -> int:
    """Counts the data segments of open connections. On loopback, each send of up to 64 KiB is one."""
    command = ["ss", "--tcp", "--numeric", "--info", "--processes", "--oneline", "--no-header"]
    sockets = {}
    for line in subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines():
        if (pid := re.search(r"pid=(\d+)", line)) and (segments := re.search(r"(?: data_segs_out:(\d+).*)?$", line)):
            sockets[tuple(line.split()[3:5])] = int(pid[1]), int(segments[1] or 0)
    return sum(
        segments
        for (local, remote), (pid, segments) in sockets.items()
        if pid == sender and sockets.get((remote, local), (0, 0))[0] in receivers
    )

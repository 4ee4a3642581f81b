"""The CPU cost of encryption at rest and of authorization: go-ycsb on two one-node clusters in turn."""

import os
import re
import statistics
import subprocess
import time
from pathlib import Path

from client.ctl import Ctl
from client.process import binary, dev

OPERATIONS = {"c": 150_000, "a": 40_000}


def cpu_seconds(pid):
    """Reads the process's CPU clock, which is finer than the ticks in /proc."""
    return time.clock_gettime(~pid << 3 | 2)


class Side:
    """A cluster, and the client that loads it."""

    def __init__(self, about, kind, records, certs=None):
        self.about, self.kind, self.records, self.certs = about, kind, records, certs

    def ycsb(self, verb, workload, operations):
        """Returns the node's CPU time per operation, in microseconds."""
        directory, pid = Path(os.environ["BASALT_YCSB"]), self.about["nodes"][0]["pid"]
        settings = {"tikv.pd": self.about["pd"], "tikv.type": self.kind, "tikv.conncount": 2, "threadcount": 64}
        settings |= {"recordcount": self.records, "operationcount": operations, "requestdistribution": "uniform"}
        settings |= {"debug.pprof": "127.0.0.1:0"}
        command = [directory / ("go-ycsb-tls" if self.certs else "go-ycsb"), verb, "tikv", "--interval", "9999"]
        command += ["-P", directory / "workloads" / f"workload{workload}"]
        command += [word for name, value in settings.items() for word in ("-p", f"{name}={value}")]
        environment = os.environ | {"YCSB_CERTS": str(self.certs)}
        before = cpu_seconds(pid)
        output = subprocess.run(command, capture_output=True, text=True, timeout=900, check=True, env=environment)
        spent = cpu_seconds(pid) - before
        # go-ycsb exits with 0 whatever fails. A few transactions conflict.
        succeeded = int(re.findall(r"^TOTAL .* Count: (\d+),", output.stdout, re.MULTILINE)[-1])
        assert succeeded >= operations * 0.99, output.stdout[-2000:]
        return spent / operations * 1e6


def compare(name, without, with_it, rounds):
    for side in without, with_it:
        side.ycsb("load", "a", side.records)
    time.sleep(10)
    for workload, operations in OPERATIONS.items():
        pairs = []
        for number in range(rounds):
            order = (without, with_it) if number % 2 else (with_it, without)
            costs = {side: side.ycsb("run", workload, operations) for side in order}
            pairs.append((costs[without], costs[with_it]))
        ratios = sorted(second / first for first, second in pairs)
        first, second = (statistics.median(costs) for costs in zip(*pairs, strict=True))
        print(
            f"{name}, {workload.upper()}: {first:.1f} and {second:.1f} µs;"
            f" ratio {statistics.median(ratios):.3f} ({ratios[0]:.2f} to {ratios[-1]:.2f})",
            flush=True,
        )


def config(cache_mib, more=""):
    return f'{more}storage.block-cache.capacity = "{cache_mib}MiB"\n[resolved-ts]\n'


def encryption(_stack, root, rounds=9):
    """Records of ten times the block cache, without encryption and with AES-256."""
    (root / "master.key").write_text(os.urandom(32).hex())
    key = f'master-key = {{ type = "file", path = "{root / "master.key"}" }}'
    encrypted = f'security.encryption = {{ data-encryption-method = "aes256-ctr", {key} }}\n'
    for kind in "raw", "txn":
        with dev(root / "plain", config=config(48)) as plain, dev(root / "aes", config=config(48, encrypted)) as aes:
            compare(f"AES-256, {kind}", Side(plain, kind, 500_000), Side(aes, kind, 500_000), rounds)


def authorization(_stack, root, rounds=15):
    """Cached records, where a check weighs most: over TLS alone, and as a user with a grant on a prefix."""
    certs = root / "certs"
    for words in ["init"], ["issue", "ycsb"]:
        subprocess.run([binary(), "cert", *words, "--dir", certs], check=True, capture_output=True)
    enforced = 'security.authorization = { mode = "enforce", nodes = ["node"], admins = ["admin"] }\n'
    flags = ["--certs", str(certs)]
    with (
        dev(root / "tls", config=config(1024), flags=flags) as tls,
        dev(root / "enforced", config=config(1024, enforced), flags=flags) as checked,
    ):
        files = {"cacert": "ca.pem", "cert": "admin.pem", "key": "admin-key.pem"}
        ctl = Ctl(checked["pd"], *(f"--{flag}={certs / name}" for flag, name in files.items()))
        ctl("auth", "role", "grant", "tables", "readwrite", "--prefix", "usertable:")
        ctl("auth", "user", "add", "ycsb", "tables")
        time.sleep(2)
        compare("Authorization, txn", Side(tls, "txn", 100_000, certs), Side(checked, "txn", 100_000, certs), rounds)

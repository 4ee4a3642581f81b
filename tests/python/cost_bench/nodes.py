"""Starts the nodes that a benchmark measures."""

from contextlib import ExitStack
from pathlib import Path

from client.cluster import Cluster
from client.servers import Server

from client import replicas

from .meters import Counters, Instructions

CONFIG = """
basalt.election-delay = "5s"
basalt.log-stall = "60s"
basalt.latency-target = "0s"
basalt.slow-request-threshold = "1h"
storage.reserve-space = "0MiB"
"""


def start_cluster(
    stack: ExitStack, root: Path, program: Path, meter: Counters | Instructions, nodes: int = 3, config: str = ""
) -> Cluster:
    (root / "node.toml").write_text(CONFIG + config)
    pd_flags = ["--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}"]
    pd_command = meter.pd_command(program) if isinstance(meter, Instructions) else [str(program)]
    if isinstance(meter, Instructions):
        pd_flags += meter.flags
    pd = Server(stack, root / "pd.log", "pd", *pd_flags, program=pd_command).ready()
    flags = [
        "--addr=127.0.0.1:0",
        "--status-addr=127.0.0.1:0",
        "--cores=1",
        "--no-pin",
        "--idle-spin-us=0",
        *meter.flags,
    ]
    flags += [f"--pd={pd['address']}", f"--config={root / 'node.toml'}"]
    command = meter.command(program)
    servers = [
        Server(stack, root / f"{number}.log", "serve", *flags, f"--data-dir={root / str(number)}", program=command)
        for number in range(nodes)
    ]
    cluster = Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [server.ready() for server in servers]})
    stack.callback(cluster.close)
    if nodes > 1:
        replicas.settle(cluster)
    return cluster

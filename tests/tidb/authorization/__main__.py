"""Runs TiDB, br, TiCDC and the commands of Basalt with their roles, and fails if any of their calls is refused."""

import json
import os
import re
import time
from argparse import Namespace
from contextlib import suppress
from dataclasses import replace

from backup.bank import DATABASE, Bank
from backup.tools import ENVIRONMENT, SECONDS, started
from harness import cli
from harness.cluster import running, tidb_program
from harness.process import HOST, Failure, Process, free_port, wait_until
from workloads.checks import expect
from workloads.features import features
from workloads.imports import import_into

from .secure import SecureCluster


def tidb(cluster: SecureCluster, _: Bank) -> None:
    """SQL's features that use PD and the stores' other services, and an import of SSTs."""
    for workload in (features, import_into):
        with cluster.session() as session:
            session.use_new_database(workload.__name__)
            workload(cluster, session, Namespace(rows=2000))
            session.execute(f"drop database {workload.__name__}")


def _br(cluster: SecureCluster, command: str, *flags: object) -> None:
    words = [tidb_program("br"), *command.split(), "--pd", cluster.pd_addresses, *cluster.flags("br", "--ca"), *flags]
    Process(f"br-{command.replace(' ', '-')}", cluster.directory, words, ENVIRONMENT).run(SECONDS)


def br(cluster: SecureCluster, bank: Bank) -> None:
    """br undoes the drop of the bank, from a snapshot and a log."""
    log, full = (f"local://{cluster.directory}/{name}" for name in ("br-log", "br-full"))
    _br(cluster, "log start", "--task-name", "test", "--storage", log)
    with bank.in_business():
        _br(cluster, "backup db", "--storage", full, "--db", DATABASE)
        snapshot = bank.snapshot()
    with cluster.session() as session:
        session.execute(f"drop database {DATABASE}")

    def checkpoint() -> int:
        status = cluster.basalt("backup", "backup log status", "--json")
        return int(json.loads(re.findall(r"^\{.*", status, re.MULTILINE)[-1])["checkpoint_ts"])

    wait_until("a checkpoint", lambda: checkpoint() > snapshot.ts, SECONDS)
    _br(cluster, "log stop", "--task-name", "test")
    flags = ["--full-backup-storage", full, "--restored-ts", snapshot.ts, "--filter", f"{DATABASE}.*"]
    _br(cluster, "restore point", "--storage", log, *flags)
    bank.check_copy(cluster, snapshot)


def commands(cluster: SecureCluster, bank: Bank) -> None:
    """`basalt backup` with the role `backup`, and `basalt ctl` with `monitor`."""
    cluster.basalt("backup", "backup log start", "--storage", f"local://{cluster.directory}/log")
    with bank.in_business():
        cluster.basalt("backup", "backup", "--storage", f"local://{cluster.directory}/full")
    cluster.basalt("backup", "backup log stop")
    for command in ("stores", "regions", "keyspace"):
        cluster.basalt("monitor", "ctl", command)
    cluster.basalt("admin", "ctl", "auth", "user", "add", "backup", "monitor")
    cluster.basalt("backup", "ctl", "health")


def ticdc(cluster: SecureCluster, bank: Bank) -> None:
    """TiCDC writes each of the bank's transfers to files."""
    port, sink = free_port(), cluster.directory / "ticdc-sink"
    pd = ",".join(f"https://{address}" for address in cluster.pd_addresses.split(","))
    words = [os.environ["BASALT_TICDC"], "server", "--addr", f"{HOST}:{port}", "--pd", pd]
    words += ["--data-dir", str(cluster.directory / "ticdc"), *map(str, cluster.flags("ticdc", "--ca"))]

    def api(path: str, field: str) -> object:
        with suppress(OSError):
            return json.loads(cluster.https(port, f"/api/v2/{path}"))[field]
        return 0

    with started(Process("ticdc", cluster.directory, words, ENVIRONMENT)) as server:
        server.wait_until("to elect an owner", lambda: api("status", "is_owner"))
        config = {"filter": {"rules": [f"{DATABASE}.ledger"]}, "sink": {"protocol": "canal-json"}}
        uri = f"file://{sink}?protocol=canal-json&flush-interval=2s"
        cluster.https(port, "/api/v2/changefeeds", {"changefeed_id": "test", "sink_uri": uri, "replica_config": config})
        before = bank.snapshot()
        with bank.in_business():
            bank.split()
        after = bank.snapshot()
        server.wait_until("to catch up", lambda: int(str(api("changefeeds/test", "checkpoint_ts"))) > after.ts, SECONDS)
    rows = [json.loads(line) for path in sink.rglob("CDC*.json") for line in path.read_text().splitlines()]
    transfers = int(after.digests[1][0]) - int(before.digests[1][0])
    expect("the transfers in the sink", len({row["data"][0]["id"] for row in rows}), transfers)


SCENARIOS = {scenario.__name__: scenario for scenario in (tidb, br, commands, ticdc)}


def main() -> None:
    parser = cli.parser("authorization", __doc__)
    parser.add_argument("scenarios", nargs="*", help=f"any of {', '.join(SCENARIOS)}; by default, all but ticdc")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    with running(replace(cli.layout(options), unistore=False), kind=SecureCluster) as cluster:
        assert isinstance(cluster, SecureCluster)
        bank = Bank(cluster, accounts=1000, seed=1)
        for name in options.scenarios or ["tidb", "br", "commands"]:
            started_at = time.monotonic()
            SCENARIOS[name](cluster, bank)
            if refusals := cluster.refusals():
                raise Failure(f"{name}: calls were refused:\n" + "\n".join(refusals[:20]))
            print(f"authorization {name}: ok ({time.monotonic() - started_at:.0f} s)")


cli.run(main)

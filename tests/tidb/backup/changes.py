"""Log backups and TiCDC."""

import json
import os
import re
import time
from contextlib import suppress
from dataclasses import replace

from harness.cluster import Cluster, http, running, tidb_program
from harness.process import HOST, Process, free_port, wait_until
from workloads.checks import check_tables, expect, tables
from workloads.faults import Faults
from workloads.oltp import check_tpcc, go_tpc

from .bank import DATABASE
from .methods import KEY
from .scenarios import check_no_secrets
from .site import Service, Site
from .tools import SECONDS, basalt, br, program, started


def _now(cluster: Cluster) -> int:
    with cluster.session() as session:
        session.execute("begin")
        return int(session.value("select @@tidb_current_ts"))


def _status(site: Site, cluster: Cluster) -> dict:
    output = basalt(site, "backup log status", "--pd", cluster.pd_addresses, "--json").run(SECONDS)
    return json.loads(re.findall(r"^\{.*", output, re.MULTILINE)[-1])


def _wait_for_checkpoint(site: Site, cluster: Cluster, ts: int) -> None:
    wait_until("a checkpoint", lambda: time.sleep(1) or _status(site, cluster)["checkpoint_ts"] > ts, SECONDS)


def _br_task(site: Site, cluster: Cluster, verb: str, *flags: object) -> None:
    words = [tidb_program("br"), "log", verb, "--pd", cluster.pd_addresses, "--task-name", "test", *flags]
    program(site, f"br log {verb}", words).run(SECONDS)


def br_log(site: Site) -> None:
    """br undoes the drop of the bank, with a log under a master key that was paused and truncated."""
    cluster, bank, log, full = site.source, site.bank, site.new_directory(), site.new_directory()
    (site.directory / "master.key").write_text(KEY + "\n")
    keys = ["--master-key", f"local://{site.directory}/master.key", "--master-key-crypter-method", "aes256-ctr"]
    _br_task(site, cluster, "start", "--storage", log, *keys)
    with bank.in_business():
        first = _now(cluster)
        br(site, cluster, "backup db", full, "--db", DATABASE, "--backupts", first).run(SECONDS)
        _br_task(site, cluster, "pause")
        bank.split()
        with cluster.session(DATABASE) as session:
            session.execute("alter table ledger comment 'after the backup'")
        _br_task(site, cluster, "resume")
        snapshot = bank.snapshot()
    with cluster.session() as session:
        session.execute(f"drop database {DATABASE}")
    _wait_for_checkpoint(site, cluster, snapshot.ts)
    _br_task(site, cluster, "stop")
    br(site, cluster, "log truncate", log, "--until", first, "--yes").run(SECONDS)
    flags = ["--full-backup-storage", full, "--restored-ts", snapshot.ts, "--filter", f"{DATABASE}.*", *keys]
    br(site, cluster, "restore point", log, *flags).run(SECONDS)
    bank.check_copy(cluster, snapshot)


def _digests(cluster: Cluster, ts: int | None = None) -> dict[str, tuple[str, ...]]:
    """The number of rows and a checksum of each of TPC-C's tables."""
    with cluster.session("tpcc") as session:
        session.execute(f"set tidb_snapshot = '{ts or ''}'")
        columns = {name: ",".join(row[0] for row in session.rows(f"describe {name}")) for name in tables(session)}
        query = "select count(*), sum(crc32(concat_ws(',', {}))) from {}"
        return {name: session.rows(query.format(columns[name], name))[0] for name in columns}


def _check_copy(site: Site, cluster: Cluster, digests: dict[str, tuple[str, ...]]) -> None:
    expect("the counts and checksums", _digests(cluster), digests)
    check_tpcc(cluster, site.tpcc_size)
    with cluster.session("tpcc") as session:
        check_tables(session)


def _load(site: Site) -> Process:
    return go_tpc(site.tpcc, site.tpcc_size, "run", "--time", f"{SECONDS}s", "--ignore-error")


def _commit_orders(site: Site, load: Process) -> None:
    """Lets the load run for a while, under faults unless they are turned off."""
    with site.tpcc.session("tpcc") as session:
        orders = "select sum(d_next_o_id) from district"
        before = int(session.value(orders))
        if seconds := site.options.fault_seconds:
            Faults(site.tpcc, session, site.options.seed).inject_during(load, seconds)
        load.wait_until("to commit orders", lambda: int(session.value(orders)) > before + 50)
        print(f"tpcc: {int(session.value(orders)) - before} new orders")


def _log_tpcc(site: Site, service: Service) -> tuple[int, dict[str, tuple[str, ...]]]:
    """Runs TPC-C, at first without the storage. Returns a moment that the log has, and its digests."""
    cluster = site.tpcc
    with started(_load(site)) as load:
        with service.outage():
            _commit_orders(site, load)
            wait_until("a report of the outage", lambda: time.sleep(1) or _status(site, cluster)["errors"])
        _commit_orders(site, load)
        ts = _now(cluster)
        _wait_for_checkpoint(site, cluster, ts)
    check_no_secrets(cluster, service)
    return ts, _digests(cluster, ts)


def br_log_tpcc(site: Site, storage: str = "s3") -> None:
    service, cluster = getattr(site, storage), site.tpcc
    log, full = service.url(site.unique("log")), service.url(site.unique("full"))
    keys = ["--log.crypter.method", "aes256-ctr", "--log.crypter.key", KEY]
    _br_task(site, cluster, "start", "--storage", log, *keys)
    br(site, cluster, "backup db", full, "--db", "tpcc").run(SECONDS)
    ts, digests = _log_tpcc(site, service)
    _br_task(site, cluster, "stop")
    with site.empty_cluster() as cluster:
        cluster.start_tidb()
        br(site, cluster, "restore point", log, "--full-backup-storage", full, "--restored-ts", ts, *keys).run(SECONDS)
        _check_copy(site, cluster, digests)
        stops = [node.output().count("gc.ratio-threshold") >= 2 for node in cluster.nodes]
        expect("nodes on which br has stopped and resumed GC", stops, [True] * len(stops))


def commands_log_tpcc(site: Site, storage: str = "s3") -> None:
    service, pd, key = getattr(site, storage), ["--pd", site.tpcc.pd_addresses], ["--encryption-key", KEY]
    log, full = service.url(site.unique("log")), service.url(site.unique("full"))
    basalt(site, "backup log start", *pd, "--storage", log, *key).run(SECONDS)
    basalt(site, "backup", *pd, "--storage", full, *key).run(SECONDS)
    ts, digests = _log_tpcc(site, service)
    basalt(site, "backup log stop", *pd).run(SECONDS)
    with site.empty_cluster() as cluster:
        flags = ["--pd", cluster.pd_addresses, "--storage", full, "--log", log, "--to", ts, *key]
        basalt(site, "restore", *flags).run(SECONDS)
        cluster.start_tidb()
        _check_copy(site, cluster, digests)


def _ticdc_api(port: int, path: str, body: object = None) -> dict:
    return json.loads(http(port, f"/api/v2/{path}", body))


def _is_owner(port: int) -> bool:
    with suppress(OSError):
        return any(capture["is_owner"] for capture in _ticdc_api(port, "captures")["items"])
    return False


def _ticdc_checkpoint(port: int) -> int:
    with suppress(OSError):
        return _ticdc_api(port, "changefeeds/test")["checkpoint_ts"]
    return 0


def ticdc_tpcc(site: Site) -> None:
    """TiCDC continues a snapshot of TPC-C in a second cluster."""
    cluster, port, full = site.tpcc, free_port(), site.new_directory()
    with running(replace(site.layout, nodes=1, pds=1)) as copy:
        first = _now(cluster)
        br(site, cluster, "backup db", full, "--db", "tpcc", "--backupts", first).run(SECONDS)
        br(site, copy, "restore db", full, "--db", "tpcc").run(SECONDS)
        pd = ",".join(f"http://{address}" for address in cluster.pd_addresses.split(","))
        words = [os.environ["BASALT_TICDC"], "server", "--addr", f"{HOST}:{port}", "--pd", pd]
        with started(Process("ticdc", site.directory, [*words, "--data-dir", site.directory / "ticdc"])) as ticdc:
            ticdc.wait_until("to elect an owner", lambda: _is_owner(port))
            # The table `history` has no key.
            feed = {"changefeed_id": "test", "start_ts": first, "replica_config": {"force_replicate": True}}
            _ticdc_api(port, "changefeeds", {**feed, "sink_uri": f"mysql://root@{HOST}:{copy.port}/"})
            with started(_load(site)) as load:
                for _ in range(2):
                    _commit_orders(site, load)
            with cluster.session() as session:
                running_transactions = "select count(*) from information_schema.tidb_trx where db = 'tpcc'"
                wait_until("the last transactions", lambda: session.value(running_transactions) == "0")
            last = _now(cluster)
            ticdc.wait_until("to catch up", lambda: _ticdc_checkpoint(port) > last, SECONDS)
        _check_copy(site, copy, _digests(cluster))

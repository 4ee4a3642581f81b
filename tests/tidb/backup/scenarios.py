"""Backups that succeed, some of them under load and faults."""

from argparse import Namespace

from harness.cluster import Cluster
from harness.process import Process
from workloads.checks import check_tables, expect
from workloads.oltp import LOAD_SECONDS, check_tpcc, go_tpc

from .bank import DATABASE
from .methods import SLOW_KIB_PER_SECOND, Backup, Br, Method, check_backup, verify
from .site import Service, Site, Skipped
from .tools import SECONDS, basalt, br, started, throttled_writes, wait_until_midway

RAW_KEYS = 20_000


def quick(site: Site) -> None:
    """br copies a database out of a cluster and back into it."""
    backup = Backup(site.new_directory(), site.bank.snapshot(), is_encrypted=True)
    Br().back_up(site, backup).run(SECONDS)
    verify(site, backup).run(SECONDS)
    with site.source.session() as session:
        session.execute(f"drop database {DATABASE}")
    Br().restore(site, site.source, backup).run(SECONDS)
    site.bank.check_copy(site.source, backup.snapshot)


def _run_under_faults(site: Site, backup: Process) -> None:
    """Splits regions during the backup, and kills a node while it writes files."""
    cluster = site.source
    if len(cluster.nodes) < 3:
        raise Skipped("the loss of a node needs three nodes")
    throttled = throttled_writes(cluster)
    with started(backup):
        node = wait_until_midway(cluster, backup, throttled)
        node.kill()
        site.bank.split()
        site.bank.wait_for_transfers()
        cluster.restart(node)
        backup.finish(SECONDS)


def directory(method: Method, site: Site) -> None:
    with site.bank.in_business():
        backup = Backup(site.new_directory(), site.bank.snapshot(), is_full=True)
        _run_under_faults(site, method.back_up(site, backup, is_slow=True))
    check_backup(method, site, backup)


def s3(method: Method, site: Site) -> None:
    url = site.new_prefix()
    with site.bank.in_business():
        backup = Backup(url, site.bank.snapshot(), is_encrypted=True)
        _run_under_faults(site, method.back_up(site, backup, is_slow=True))
    check_backup(method, site, backup)
    check_no_secrets(site.source, site.s3)


def check_no_secrets(cluster: Cluster, service: Service) -> None:
    careless = [node.name for node in cluster.nodes if any(secret in node.output() for secret in service.secrets)]
    expect("nodes that logged credentials", careless, [])


def br_txn(site: Site) -> None:
    """br chooses the timestamp itself, so only the books show that the copy is a snapshot."""
    url = site.new_directory()
    with site.bank.in_business():
        slow = ["--ratelimit", SLOW_KIB_PER_SECOND, "--ratelimit-unit", 1024]
        _run_under_faults(site, br(site, site.source, "backup txn", url, *slow))
    with site.empty_cluster() as cluster:
        br(site, cluster, "restore txn", url).run(SECONDS)
        cluster.start_tidb()
        site.bank.check_copy(cluster, None)


def br_incremental(site: Site) -> None:
    """One table, and then its changes: updates, deletes, inserts and a new index."""
    table, states = ["--db", "shop", "--table", "item"], []
    with site.source.session() as session:
        session.use_new_database("shop")
        session.execute("create table item (id int primary key, note text)")
        insert = "insert into item values " + ",".join(f"({row}, repeat('{row}', {row % 200}))" for row in range(1000))
        # The index comes first. br builds it before it restores the changes, which must delete its outdated entries.
        changes = """alter table item add index (note(10)); insert into item values (-1, 'late');
                     delete from item where id % 3 = 0; update item set note = repeat('new', id) where id % 3 = 1"""
        last_ts = "0"
        for statements, compression in (insert, "lz4"), (changes, "snappy"):
            session.execute(f"{statements}; begin")
            url, ts = site.new_directory(), session.value("select @@tidb_current_ts")
            states.append((url, session.rows("select * from item order by id")))
            session.execute("commit")
            flags = ["--backupts", ts, "--lastbackupts", last_ts, "--compression", compression]
            br(site, site.source, "backup table", url, *table, *flags).run(SECONDS)
            last_ts = ts
        session.execute("drop database shop")
    for url, rows in states:
        # Without this flag, br refuses an incremental backup that adds an index.
        br(site, site.target, "restore table", url, *table, "--allow-pitr-from-incremental=false").run(SECONDS)
        with site.target.session("shop") as session:
            expect("rows that differ", set(session.rows("select * from item")) ^ set(rows), set())
            check_tables(session)
    with site.target.session() as session:
        session.execute("drop database shop")


def raw(site: Site) -> None:
    """Raw keys pass through three clusters. Each tool restores the backup of the other."""
    keys, first, second = ["--start", "bench", "--end", "benci"], site.new_directory(), site.new_directory()

    def pairs(cluster: Cluster) -> list[str]:
        scan = basalt(site, "ctl", "--pd", cluster.pd_addresses, "scan", "--limit", 2 * RAW_KEYS)
        # The output also has the log.
        return [line for line in scan.run(SECONDS).splitlines() if line.startswith("benchkey")]

    with site.empty_cluster() as cluster:
        basalt(site, "perf run get", "--pd", cluster.pd_addresses, "--keys", RAW_KEYS, "--seconds", 1).run(SECONDS)
        original = pairs(cluster)
        br(site, cluster, "backup raw", first, "--format", "raw", *keys).run(SECONDS)
    expect("the number of raw keys", len(original), RAW_KEYS)
    with site.empty_cluster() as cluster:
        basalt(site, "restore", "--pd", cluster.pd_addresses, "--storage", first).run(SECONDS)
        basalt(site, "backup", "--pd", cluster.pd_addresses, "--storage", second, *keys).run(SECONDS)
    with site.empty_cluster() as cluster:
        br(site, cluster, "restore raw", second, "--format", "raw", *keys).run(SECONDS)
        expect("raw pairs that differ", set(pairs(cluster)) ^ set(original), set())


def br_tpcc(site: Site) -> None:
    """br backs TPC-C up while it runs."""
    url, size = site.new_directory(), Namespace(warehouses=site.options.warehouses, threads=2)
    go_tpc(site.source, size, "prepare", "--no-check").run(LOAD_SECONDS)
    with started(go_tpc(site.source, size, "run", "--time", f"{SECONDS}s")) as load:
        with site.source.session("tpcc") as session:
            orders = "select sum(d_next_o_id) from district"
            before = session.value(orders)
            load.wait_until("to commit an order", lambda: session.value(orders) != before)
        br(site, site.source, "backup db", url, "--db", "tpcc", "--checksum=true").run(SECONDS)
        load.check_alive()
    br(site, site.target, "restore db", url, "--db", "tpcc", "--checksum=true").run(SECONDS)
    check_tpcc(site.target, size)

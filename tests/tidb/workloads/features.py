"""Short checks of the SQL features that need something particular from PD or the stores."""

import time
from argparse import Namespace

from harness.cluster import Cluster
from harness.process import Failure, wait_until
from harness.sql import Session

from .checks import execute_cleanly, expect, refusal

ROWS = 1000
SUM = str(ROWS * (ROWS - 1) // 2)


def resource_groups(_: Cluster, session: Session) -> None:
    listing = "select ru_per_sec from information_schema.resource_groups where name = 'limited'"
    session.execute("create resource group limited ru_per_sec = 5000")
    session.execute("alter resource group limited ru_per_sec = 7000")
    expect("the group's rate", session.rows(listing), [("7000",)])
    expect("a read in the group", session.value("select /*+ resource_group(limited) */ sum(id) from t"), SUM)
    session.execute("drop resource group limited")
    expect("the dropped group", session.rows(listing), [])
    capacity = session.value("calibrate resource workload oltp_read_write")
    expect("a positive capacity", int(capacity or 0) > 0, True)


def table_attributes(_: Cluster, session: Session) -> None:
    listing = "select attributes from information_schema.attributes where id = 'schema/features/t'"
    session.execute("alter table t attributes 'merge_option=deny'")
    expect("the attributes", session.rows(listing), [('"merge_option=deny"',)])
    session.execute("alter table t attributes default")
    expect("the removed attributes", session.rows(listing), [])


def placement_policy(cluster: Cluster, session: Session) -> None:
    stores = [item["store"]["id"] for item in cluster.pd("stores")["stores"]]
    for store in stores:
        cluster.pd(f"store/{store}/label", {"disk": f"d{store}"})

    def wait_for(state: str) -> None:
        wait_until(
            f"the placement to be {state}", lambda: session.rows("show placement for table placed")[0][2] == state
        )

    def regions() -> set[tuple[str, int]]:
        """The leader's store and the number of peers of each region."""
        return {(row[4], len(row[5].split(","))) for row in session.rows("show table placed regions")}

    session.execute(f"create placement policy pinned leader_constraints = '[+disk=d{stores[-1]}]' followers = 1")
    session.execute("create table placed (id int primary key) placement policy = pinned")
    wait_for("SCHEDULED")
    wait_until("two peers and the pinned leader", lambda: regions() == {(str(stores[-1]), 2)})

    session.execute(f"alter placement policy pinned followers = {len(stores)}")
    wait_for("PENDING")

    session.execute("create placement policy nowhere constraints = '[+disk=none]'")
    # TiDB retries a failing DDL job this often before it returns the error.
    session.execute("set global tidb_ddl_error_count_limit = 1")
    error = refusal(session, "alter table placed placement policy = nowhere")
    session.execute("set global tidb_ddl_error_count_limit = default")
    expect(f"whether {error.message!r} explains the refusal", "can not match any store" in error.message, True)

    session.execute("alter table placed placement policy = default")
    expect("the groups of rules", {rule["group_id"] for rule in cluster.pd("config/rules")}, {"pd"})
    session.execute("drop table placed")
    session.execute("drop placement policy pinned")
    session.execute("drop placement policy nowhere")


def diagnostics(cluster: Cluster, session: Session) -> None:
    logs = "and time > '2000-01-01 00:00:00' and time < '2100-01-01 00:00:00' and message like '%'"
    for table in ("info", "config", "hardware", "load", "systeminfo", "log"):
        for kind, servers in (("tikv", cluster.nodes), ("pd", cluster.pds)):
            condition = f"type = '{kind}' {logs if table == 'log' else ''}"
            query = f"select distinct instance from information_schema.cluster_{table} where {condition}"
            expect(f"{kind} instances in cluster_{table}", len(execute_cleanly(session, query)), len(servers))


def set_config(cluster: Cluster, session: Session) -> None:
    for kind, servers, name, literal in (
        ("tikv", cluster.nodes, "log.level", "'warn'"),
        ("tikv", cluster.nodes, "log.level", "'info'"),
        ("pd", cluster.pds, "schedule.leader-schedule-limit", "5"),
    ):
        execute_cleanly(session, f"set config {kind} `{name}` = {literal}")
        shown = session.rows(f"show config where type = '{kind}' and name = '{name}'")
        expect(name, [row[3] for row in shown], [literal.strip("'")] * len(servers))
    unknown = session.execute("set config tikv `no-such.key` = 1")
    expect("warnings for an unknown key", unknown.warning_count, len(cluster.nodes))


def analyze(_: Cluster, session: Session) -> None:
    table = "select tidb_table_id from information_schema.tables where table_schema = 'features' and table_name = 't'"
    where = f"where table_id = {session.value(table)}"
    for version in (1, 2):
        session.execute("drop stats t")
        session.execute(f"set tidb_analyze_version = {version}")
        session.execute("analyze table t all columns" if version == 2 else "analyze table t")
        expect("the row count", session.value(f"select count from mysql.stats_meta {where}"), str(ROWS))
        query = f"select distinct_count, null_count from mysql.stats_histograms {where} order by is_index, hist_id"
        counts = [(int(distinct), int(nulls)) for distinct, nulls in session.rows(query)]
        # The two columns, and then the index.
        wanted = [(ROWS, 0), (9, ROWS // 10), (9, ROWS // 10)]
        expect(f"distinct and NULL counts of version {version}", counts, wanted)


def checksum(_: Cluster, session: Session) -> None:
    def totals() -> tuple[str, ...]:
        return session.rows("admin checksum table t")[0][2:]

    before = totals()
    expect("the number of rows and index entries", before[1], str(2 * ROWS))
    session.execute("update t set digit = 2 where id = 1")
    expect("whether a change alters the checksum", totals()[0] != before[0], True)
    session.execute("update t set digit = 1 where id = 1")
    expect("the checksum after the change is undone", totals(), before)


def replica_reads(cluster: Cluster, _: Session) -> None:
    with cluster.session("features") as session:
        for replica in ("follower", "leader-and-follower", "closest-replicas"):
            session.execute(f"set tidb_replica_read = '{replica}'")
            session.execute("insert into t values (-5, 1)")
            expect(f"a {replica} read of a new row", session.value("select min(id + 0) from t"), "-5")
            session.execute("delete from t where id = -5")
            expect(f"a {replica} read after a delete", session.value("select sum(id) from t"), SUM)


def stale_reads(_: Cluster, session: Session) -> None:
    time.sleep(0.1)
    moment = session.value("select now(3)")
    time.sleep(0.1)
    session.execute("insert into t values (-5, 1)")
    query = f"select sum(id) from t as of timestamp '{moment}'"
    expect("a read of the recent past", session.value(query), SUM)
    # Followers serve the read once their safe timestamp has passed it.
    is_safe = f"select tidb_bounded_staleness('2000-01-01', now(3)) > '{moment}'"
    wait_until("the safe timestamp to advance", lambda: session.value(is_safe) == "1")
    expect("a read below the safe timestamp", session.value(query), SUM)
    session.execute("delete from t where id = -5")


CHECKS = (
    *(resource_groups, table_attributes, placement_policy, diagnostics, set_config),
    *(analyze, checksum, replica_reads, stale_reads),
)


def features(cluster: Cluster, session: Session, _: Namespace) -> None:
    session.execute("create table t (id int primary key, digit int, key by_digit (digit))")
    session.execute("insert into t values " + ",".join(f"({row}, {row % 10 or 'null'})" for row in range(ROWS)))
    failed = []
    for check in CHECKS:
        try:
            check(cluster, session)
        except Failure as failure:
            print(f"features: {check.__name__}: {failure}")
            failed.append(check.__name__)
    if failed:
        raise Failure(", ".join(failed))

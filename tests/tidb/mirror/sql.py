"""A database of TiDB through a trial, a switch and a switch back, with changes of its schema on each side."""

from argparse import Namespace
from dataclasses import replace

from harness.cluster import Layout
from harness.process import Failure
from workloads.checks import check_tables, expect

from .clients import act
from .databases import Database, SmallBank, Tpcc
from .pair import Pair, paired

SCRAP_ROWS = 500


def _create_scrap(pair: Pair, database: Database, name: str) -> None:
    with pair.primary.session(database.name) as session:
        session.execute(f"create table {name} (id int primary key)")
        session.execute(f"insert into {name} values " + ",".join(f"({row})" for row in range(SCRAP_ROWS)))
        session.execute(f"create table kept_{name} (id int primary key, number int)")
        session.execute(f"insert into kept_{name} select id, id from {name}")


def _change_schema(pair: Pair, database: Database, index: str, scrap: str) -> None:
    """Makes the changes that TiKV's feed has no rows for: an import, the rewrite of a column, and a range delete."""
    with pair.primary.session(database.name) as session:
        session.execute(f"alter table {database.table} add index {index} ({database.columns[index]})")
        # The job's type or comment names the way in which the index was filled.
        job = session.rows("admin show ddl jobs 1")[0]
        if "ingest" not in " ".join(job):
            raise Failure(f"TiDB has not imported the index: {job}")
        session.execute(f"alter table kept_{scrap} modify column number varchar(10)")
        table_id = session.value(f"select tidb_table_id from information_schema.tables where table_name = '{scrap}'")
        session.execute(f"drop table {scrap}")
    # These are the steps of TiDB's GC worker, which would wait for ten minutes.
    act(pair, pair.primary, "destroy-table", table_id)
    with pair.primary.session("mysql") as session:
        ranges = f"from gc_delete_range where start_key = '74{2**63 + int(table_id):x}'"
        expect("the ranges that GC must destroy", session.value(f"select count(*) {ranges}"), "1")
        session.execute(f"insert into gc_delete_range_done select * {ranges}")
        session.execute(f"delete {ranges}")
    pair.note(f"added the index {index}, modified a column, and dropped the table {scrap}")


def _check(pair: Pair, database: Database, on_standby: bool, tables: set[str], indexes: set[str]) -> None:
    cluster = pair.standby if on_standby else pair.primary
    database.check(cluster)
    with cluster.session(database.name) as session:
        found = {name for (name,) in session.rows("show tables like 'scrap%'")}
        expect("the scrap tables", found, tables)
        for table in tables:
            expect(f"the rows of {table}", session.value(f"select count(*) from {table}"), str(SCRAP_ROWS))
        for (table,) in session.rows("show tables like 'kept%'"):
            intact = session.value(f"select count(*) from {table} where number = id")
            expect(f"the rows of {table} with their number", intact, str(SCRAP_ROWS))
        found = {row[2] for row in session.rows(f"show index from {database.table}")}
        expect("the added indexes", found & set(database.columns), indexes)
        check_tables(session)
    pair.note("the database has passed its check and ADMIN CHECK TABLE")


def _trial(pair: Pair, database: Database) -> None:
    pair.catch_up()
    pair.call("promote", "--trial")
    pair.standby.start_tidb()
    _check(pair, database, True, {"scrap_1"}, set())
    with database.in_use(pair.standby), pair.standby.session(database.name) as session:
        session.execute(f"alter table {database.table} add index trial ({database.columns['trial']})")
        session.execute("drop table scrap_1")
    pair.standby.tidb.stop()
    pair.call("rewind")
    pair.note("the trial is rewound")
    pair.verify()


def _switch(pair: Pair, database: Database, index: str, scrap: str) -> None:
    former = pair.primary
    leaves_tikv = pair.has_tikv and index == "first"
    with database.in_use(former):
        _change_schema(pair, database, index, scrap)
        pair.verify(*(["--for-switch"] if pair.has_tikv else []))
    progress = database.progress(former)
    if leaves_tikv:
        former.tidb.stop()
    pair.catch_up()
    pair.switch(*(["--clients-stopped"] if leaves_tikv else []))
    former.tidb.kill()
    pair.primary.start_tidb()
    expect("the transactions on the new primary", database.progress(pair.primary), progress)


def _there_and_back(pair: Pair, options: Namespace) -> None:
    pair.primary.start_tidb()
    database = Tpcc(pair.primary, options.warehouses) if options.warehouses else SmallBank(pair.primary, options.seed)
    _create_scrap(pair, database, "scrap_1")
    pair.note("the database is loaded")
    with database.in_use(pair.primary):
        pair.start()
        _trial(pair, database)

    _switch(pair, database, "first", "scrap_1")
    _check(pair, database, False, set(), {"first"})
    _create_scrap(pair, database, "scrap_2")
    _switch(pair, database, "second", "scrap_2")
    with database.in_use(pair.primary):
        pair.verify()
    _check(pair, database, False, set(), {"first", "second"})
    pair.stop()


def between_basalts(layout: Layout, options: Namespace) -> None:
    with paired(replace(layout, nodes=1, pds=1), options) as pair:
        _there_and_back(pair, options)


def with_tikv(layout: Layout, options: Namespace) -> None:
    """Three TiKV nodes under TLS. No step repairs anything."""
    with paired(replace(layout, nodes=3, pds=1), options, has_tikv=True) as pair:
        _there_and_back(pair, options)

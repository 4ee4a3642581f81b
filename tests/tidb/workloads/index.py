"""ADD UNIQUE INDEX while the table is written, and ADD INDEX while a node is down."""

import itertools
import random
import threading
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor

from harness.cluster import Cluster
from harness.process import Failure
from harness.sql import Session, SqlError

from .checks import check_tables, expect, refusal

DUPLICATE_ENTRY = 1062
SCHEMA_CHANGED = 8028
WRITERS = 2


def _write(cluster: Cluster, codes: dict[int, int], writer: int, options: Namespace, stop: threading.Event) -> int:
    """Changes this writer's share of the rows, and `codes` with them. Returns the number of writes."""
    choices, writes = random.Random(options.seed + writer), 0
    with cluster.session("index") as session:
        for code in itertools.count(options.rows + writer, WRITERS):
            if stop.is_set():
                break
            row = choices.randrange(writer, options.rows + 100, WRITERS)
            is_delete = choices.random() < 0.2
            upsert = f"insert into t values ({row}, {code}, 0) on duplicate key update code = {code}"
            try:
                session.execute(f"delete from t where id = {row}" if is_delete else upsert)
            except SqlError as error:
                if error.code != SCHEMA_CHANGED:
                    raise
                continue
            writes += 1
            if is_delete:
                codes.pop(row, None)
            else:
                codes[row] = code
    return writes


def _create_table(session: Session, options: Namespace) -> None:
    session.execute("create table t (id int primary key, code int, repeated int)")
    for start in range(0, options.rows, 5000):
        rows = range(start, min(start + 5000, options.rows))
        session.execute("insert into t values " + ",".join(f"({row}, {row}, {row // 2})" for row in rows))


def index(cluster: Cluster, session: Session, options: Namespace) -> None:
    _create_table(session, options)
    codes = {row: row for row in range(options.rows)}

    stop = threading.Event()
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(_write, cluster, codes, writer, options, stop) for writer in range(WRITERS)]
        try:
            session.execute("alter table t add unique index by_code (code)")
        finally:
            stop.set()
    writes = sum(writer.result() for writer in writers)
    job = " ".join(session.rows("admin show ddl jobs 1")[0])
    if not writes or (cluster.nodes and "ingest" not in job):
        raise Failure(f"the index was not built by ingestion under writes: {writes} writes, job {job}")
    print(f"index: built during {writes} writes")

    indexed = {(int(row), int(code)) for row, code in session.rows("select id, code from t use index (by_code)")}
    expect("entries that differ between the index and the writers' model", indexed ^ set(codes.items()), set())
    duplicate_row = f"insert into t values (-1, {next(iter(codes.values()))}, 0)"
    expect("a duplicate row", refusal(session, duplicate_row).code, DUPLICATE_ENTRY)
    duplicate_index = "alter table t add unique index by_repeated (repeated)"
    expect("a unique index over duplicates", refusal(session, duplicate_index).code, DUPLICATE_ENTRY)
    check_tables(session)


def index_without_node(cluster: Cluster, session: Session, options: Namespace) -> None:
    if len(cluster.nodes) < 3:
        print("index_without_node: SKIPPED, since it needs three nodes")
        return
    _create_table(session, options)
    cluster.nodes[-1].kill()
    try:
        session.execute("alter table t add index by_code (code)")
    finally:
        cluster.restart(cluster.nodes[-1])
    job = " ".join(session.rows("admin show ddl jobs 1")[0])
    expect(f"ingestion in the job {job}", "ingest" in job, True)
    check_tables(session)

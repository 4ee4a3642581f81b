"""A CSV file, imported by IMPORT INTO and by Lightning's local backend. Both ingest SSTs and compare checksums."""

import zlib
from argparse import Namespace
from pathlib import Path

from harness.cluster import Cluster, tidb_program
from harness.process import HOST, Process
from harness.sql import Session

from .checks import check_tables, expect

TABLE = "create table t (id bigint primary key, code int, note varchar(600), unique key (code), key (note(20)))"
IMPORT_SECONDS = 1800


def _write_csv(path: Path, rows: int) -> int:
    """Returns the sum of the lines' CRCs. Some notes are too long to be stored in the write column family."""
    path.parent.mkdir(exist_ok=True)
    lines = [f"{row},{rows - row},note {row * 7919 % 1000}{'x' * (500 if row % 50 == 0 else 5)}" for row in range(rows)]
    path.write_text("".join(f"{line}\n" for line in lines))
    return sum(zlib.crc32(line.encode()) for line in lines)


def _verify(session: Session, rows: int, crc_sum: int) -> None:
    totals = session.rows("select count(*), sum(crc32(concat_ws(',', id, code, note))) from t")
    expect("the count and checksum of the imported rows", totals, [(str(rows), str(crc_sum))])
    session.execute("update t set note = 'changed' where id < 10")
    check_tables(session)


def import_into(cluster: Cluster, session: Session, options: Namespace) -> None:
    path = cluster.directory / "import" / "t.csv"
    crc_sum = _write_csv(path, options.rows)
    session.execute(TABLE)
    session.execute(f"import into t from '{path}'")
    _verify(session, options.rows, crc_sum)


def lightning(cluster: Cluster, session: Session, options: Namespace) -> None:
    crc_sum = _write_csv(cluster.directory / "lightning" / "lightning.t.csv", options.rows)
    session.execute(TABLE)
    config = cluster.directory / "lightning.toml"
    # By default the log and the checkpoint are in /tmp.
    config.write_text(f"""
        lightning.file = "-"
        checkpoint.dsn = "{cluster.directory}/lightning-checkpoint.pb"
        tikv-importer.backend = "local"
        tikv-importer.sorted-kv-dir = "{cluster.directory}/lightning-sorted"
        mydumper.data-source-dir = "{cluster.directory}/lightning"
        mydumper.csv.header = false
        tidb.host = "{HOST}"
        tidb.port = {cluster.port}
        tidb.status-port = {cluster.tidb_status_port}
        tidb.user = "root"
        tidb.pd-addr = "{cluster.pd_addresses}"
    """)
    Process("lightning", cluster.directory, [tidb_program("tidb-lightning"), "--config", config]).run(IMPORT_SECONDS)
    _verify(session, options.rows, crc_sum)

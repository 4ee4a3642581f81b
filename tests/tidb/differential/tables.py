"""Creates the tables of edge values.

Each stored table has a temporary twin with the same rows. TiDB keeps that in its own memory and evaluates everything
over it itself, so no result of the twin depends on a store.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from harness.sql import Session

# The default mode without its strictness. TiDB does not send the mode, so no other can be expected of a store.
LAX_MODE = "NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO"
ZONES = [f"time_zone = '{zone}'" for zone in ("America/New_York", "Australia/Lord_Howe", "-09:30")]
DEFAULTS = "time_zone = '+00:00', sql_mode = default, div_precision_increment = default"


def open_database(session: Session) -> None:
    session.use_new_database("differential")
    # One worker in TiDB evaluates rows in order, and costs less for small tables.
    session.execute("set tidb_executor_concurrency = 1, character_set_results = binary")
    # Waiting for statistics raises a warning on a busy machine.
    session.execute("set tidb_stats_load_sync_wait = 0")
    use_vectors(session, False)


def configure(session: Session, settings: str) -> None:
    session.execute(f"set {DEFAULTS}, {settings}" if settings else f"set {DEFAULTS}")


@contextmanager
def configured(session: Session, settings: str) -> Iterator[None]:
    configure(session, settings)
    yield
    configure(session, "")


def fill(session: Session, table: str, rows: Sequence[Sequence[object]]) -> None:
    """Inserts rows of literals, invalid ones too, alternately in row formats 1 and 2."""
    with configured(session, "sql_mode = 'ALLOW_INVALID_DATES', tidb_skip_utf8_check = 1"):
        for version in (1, 2):
            values = ", ".join(f"({', '.join(map(str, row))})" for row in rows[version - 1 :: 2])
            session.execute(f"set tidb_row_format_version = {version}")
            session.execute(f"insert into {table} values {values}")
    session.execute("set tidb_skip_utf8_check = default")


def use_chunks(session: Session, is_chunked: bool) -> None:
    """Selects the encoding of the stores' responses: chunks or datums."""
    session.execute(f"set tidb_enable_chunk_rpc = {int(is_chunked)}")


def use_vectors(session: Session, is_vectorized: bool) -> None:
    """Selects one of TiDB's two evaluators, which disagree on some edge values."""
    session.execute(f"set tidb_enable_vectorized_expression = {int(is_vectorized)}")

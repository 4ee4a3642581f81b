"""Assertions about a database."""

from harness.process import Failure
from harness.sql import Session, SqlError


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise Failure(f"{what}: expected {expected!r}, but got {actual!r}")


def refusal(session: Session, sql: str) -> SqlError:
    """The error of a statement that must fail."""
    try:
        session.execute(sql)
    except SqlError as error:
        return error
    raise Failure(f"the statement succeeded, but should have been refused: {sql}")


def execute_cleanly(session: Session, sql: str) -> list[tuple[str, ...]]:
    """Runs a statement that must raise no warning: that is how TiDB reports a store that does not answer."""
    rows = session.rows(sql)
    expect(f"warnings of {sql}", session.rows("show warnings"), [])
    return rows


def tables(session: Session) -> list[str]:
    return [name for (name,) in session.rows("show tables")]


def check_tables(session: Session) -> None:
    """Checks that every index in the current database agrees with its table."""
    for table in tables(session):
        session.execute(f"admin check table `{table}`")

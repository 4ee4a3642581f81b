"""A MySQL connection that returns the server's bytes unconverted."""

from dataclasses import dataclass, field

import pymysql
from pymysql.constants import CLIENT

from .process import HOST, Failure

Row = tuple[bytes | None, ...]
# MySQL reserves these codes for the client's own errors, such as a lost connection.
CLIENT_ERRORS = range(2000, 3000)


class SqlError(Failure):
    """An error that the server returned."""

    def __init__(self, code: int, state: str, message: str, sql: str) -> None:
        super().__init__(f"error {code}: {message}, in: {sql[:300]}")
        self.code = code
        self.state = state
        self.message = message


class Disconnected(Failure):
    """The connection failed or timed out."""


@dataclass
class Result:
    columns: list[bytes] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    affected_rows: int = 0
    info: bytes = b""
    warning_count: int = 0


def text(cell: bytes | None) -> str:
    return "NULL" if cell is None else cell.decode(errors="backslashreplace")


def _translated(error: pymysql.MySQLError, sql: str) -> Failure:
    state = getattr(error, "sqlstate", None)
    if state is None and (not error.args or error.args[0] == 0 or error.args[0] in CLIENT_ERRORS):
        return Disconnected(f"{error}, in: {sql[:300]}")
    return SqlError(error.args[0], state or "", error.args[-1], sql)


class Session:
    """One connection in autocommit mode. A statement that takes more than `seconds` closes it."""

    def __init__(
        self,
        port: int,
        database: str = "",
        user: str = "root",
        password: str = "",
        seconds: float = 600,
        local_files: bool = False,
    ) -> None:
        try:
            self._connection = pymysql.connect(
                host=HOST,
                port=port,
                user=user,
                password=password,
                database=database or None,
                charset="utf8mb4",
                collation="utf8mb4_general_ci",
                use_unicode=False,
                conv={},
                autocommit=None,
                client_flag=CLIENT.MULTI_STATEMENTS,
                local_infile=local_files,
                ssl_disabled=True,
                read_timeout=seconds,
            )
        except pymysql.MySQLError as error:
            raise _translated(error, "connect") from None
        # PyMySQL decodes column names, which need not be UTF-8. Latin-1 is reversible.
        self._connection.encoding = "latin-1"

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._connection.open:
            self._connection.close()

    def execute(self, sql: str) -> Result:
        """Runs one or more statements. Returns all their rows, under the first column names."""
        result = Result()
        try:
            self._connection.query(sql.encode(errors="surrogateescape"))
            while True:
                part = self._connection._result
                result.columns = result.columns or [column[0].encode("latin-1") for column in part.description or ()]
                result.rows += part.rows or ()
                result.affected_rows = 0 if part.description else part.affected_rows
                # The text follows its length, which is one byte.
                result.info = (part.message or b"")[1:]
                result.warning_count = part.warning_count
                if not part.has_next:
                    return result
                self._connection.next_result()
        except pymysql.MySQLError as error:
            raise _translated(error, sql) from None

    def rows(self, sql: str) -> list[tuple[str, ...]]:
        return [tuple(map(text, row)) for row in self.execute(sql).rows]

    def value(self, sql: str) -> str:
        return self.rows(sql)[0][0]

    def use_new_database(self, name: str) -> None:
        for statement in ("drop database if exists", "create database", "use"):
            self.execute(f"{statement} `{name}`")

"""Plays one `.test` file on a server."""

import time
from dataclasses import dataclass

from harness.process import Failure
from harness.sql import Session, SqlError

from .output import Format, decode
from .outside import is_left_out
from .script import Directive, Statement, parse

# The session settings with which the results were recorded.
SETTINGS = (
    "set time_zone = 'Asia/Shanghai', tidb_init_chunk_size = 1, tidb_max_chunk_size = 32,"
    " tidb_multi_statement_mode = 1, tidb_hash_join_concurrency = 1, tidb_enable_pseudo_for_outdated_stats = 0,"
    " tidb_enable_analyze_snapshot = 1, tidb_enable_clustered_index = 'int_only'"
)


@dataclass
class Entry:
    """A statement or an echoed line, and the output after it: None if the statement was left out."""

    echo: str
    output: str | None = ""


class Player:
    def __init__(self, port: int, file: str, seconds: float) -> None:
        self.entries: list[Entry] = []
        self.statements = 0
        self._port = port
        self._file = file
        self._seconds = seconds
        self._sessions: dict[str, Session] = {}
        self._current = "default"
        self._format = Format()
        self._shown = {"warnings": False, "info": False, "result_log": True}

    def play(self, source: str) -> None:
        """Fills `entries`. Fails after the time limit, or if a connection does."""
        deadline = time.monotonic() + self._seconds
        try:
            self._connect("default", "root", "", "")
            self._sessions["default"].use_new_database(self._file.replace("/", "__"))
            for step in parse(source):
                if time.monotonic() > deadline:
                    raise Failure(f"the file took more than {self._seconds:.0f} s")
                if isinstance(step, Statement):
                    self._statement(step.sql)
                else:
                    self._directive(step)
        finally:
            for session in self._sessions.values():
                session.close()

    def _connect(self, name: str, user: str, password: str, database: str) -> None:
        if name in self._sessions:
            self._sessions[name].close()
        self._sessions[name] = Session(self._port, database, user, password, self._seconds, local_files=True)
        self._current = name
        self._sessions[name].execute(SETTINGS)

    def _directive(self, directive: Directive) -> None:
        name, argument = directive.name, directive.argument
        switch, _, subject = name.partition("_")
        if switch in ("enable", "disable") and subject in self._shown:
            self._shown[subject] = switch == "enable"
        elif name == "echo":
            self.entries.append(Entry(argument + "\n"))
        elif name == "error":
            self._format.errors = [code.strip() for code in argument.split(",")]
        elif name == "sorted_result":
            self._format.is_sorted = True
        elif name == "replace_column":
            self._format.replace_columns(argument)
        elif name == "replace_regex":
            self._format.replace_patterns(argument)
        elif name == "connect":
            # The host is ignored: every connection goes to the server under test.
            connection, _, user, password, database, *_ = (word.strip() for word in f"{argument[1:-1]},,".split(","))
            self._connect(connection, user, password, database)
        elif name == "connection":
            self._current = argument
        elif name == "disconnect":
            self._sessions.pop(argument).close()
            self._current = "default"
        else:
            raise Failure(f"unknown directive {name!r}")

    def _statement(self, sql: str) -> None:
        entry = Entry(decode(sql.encode(errors="surrogateescape")) + "\n")
        self.entries.append(entry)
        if is_left_out(self._file, sql):
            entry.output = None
        else:
            self.statements += 1
            entry.output = self._output(sql)
        self._format = Format()

    def _output(self, sql: str) -> str:
        session = self._sessions[self._current]
        try:
            result = session.execute(sql)
        except SqlError as error:
            return self._format.error(error)
        output = self._format.success()
        if result.columns and self._shown["result_log"]:
            output += self._format.table(result)
        if self._shown["info"]:
            output += f"affected rows: {result.affected_rows}\ninfo: {decode(result.info)}\n"
        if self._shown["warnings"] and (warnings := session.execute("show warnings")).rows:
            output += Format(is_sorted=True, patterns=self._format.patterns).table(warnings)
        return output


def transcript(entries: list[Entry], expected: str) -> str:
    """The file's output. A statement that was left out gets the text that follows it in `expected`."""
    parts, position = [], 0
    for entry, following in zip(entries, [*entries[1:], None], strict=True):
        if (start := expected.find(entry.echo, position)) >= 0:
            position = start + len(entry.echo)
        output = entry.output
        if output is None:
            end = expected.find(following.echo, position) if following else len(expected)
            output = expected[position : max(position, end)]
        parts += [entry.echo, output]
    return "".join(parts)

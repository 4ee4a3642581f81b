"""Reads a `.test` file."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

CONNECTION_COMMAND = re.compile(r"(connect|connection|disconnect)\b\s*(.*?)\s*;?", re.IGNORECASE | re.DOTALL)
DIRECTIVE = re.compile(r"--\s*(\w*)\s*(.*)")
BLANKS = " \t\r"


@dataclass(frozen=True)
class Directive:
    name: str
    argument: str


@dataclass(frozen=True)
class Statement:
    sql: str


def parse(source: str) -> Iterator[Directive | Statement]:
    """A statement ends at a final semicolon, or before a directive, a comment or the end of the file."""
    lines: list[str] = []

    def finish() -> Iterator[Directive | Statement]:
        sql = "\n".join(lines)
        lines.clear()
        if command := CONNECTION_COMMAND.fullmatch(sql):
            yield Directive(command[1].lower(), command[2])
        elif sql.strip(";"):
            yield Statement(sql)

    for line in (line.strip(BLANKS) for line in source.split("\n")):
        if line.startswith(("#", "--")):
            yield from finish()
            if directive := DIRECTIVE.fullmatch(line):
                yield Directive(directive[1].lower(), directive[2])
        elif line:
            lines.append(line)
            if line.endswith(";"):
                yield from finish()
    yield from finish()

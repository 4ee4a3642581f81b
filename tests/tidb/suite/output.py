"""Formats results as the `.result` files have them."""

import re
from dataclasses import dataclass, field

from harness.sql import Result, Row, SqlError


def decode(data: bytes) -> str:
    return data.decode(errors="replace")


@dataclass
class Format:
    """What the directives before one statement ask for."""

    errors: list[str] = field(default_factory=list)
    is_sorted: bool = False
    columns: dict[int, bytes] = field(default_factory=dict)
    patterns: list[tuple[re.Pattern[str], str]] = field(default_factory=list)

    def replace_columns(self, argument: str) -> None:
        """`argument` has pairs of a column number, from 1, and a text."""
        words = argument.split()
        self.columns = {int(number) - 1: word.encode() for number, word in zip(words[::2], words[1::2], strict=False)}

    def replace_patterns(self, argument: str) -> None:
        """`argument` has one or more /pattern/replacement/, with `$name` for a group."""
        pairs = re.findall(r"/((?:\\.|[^/\\])*)/((?:\\.|[^/\\])*)/", argument)
        self.patterns = [(re.compile(pattern), re.sub(r"\$(\w+)", r"\\g<\1>", new)) for pattern, new in pairs]

    def table(self, result: Result) -> str:
        rows = [tuple(self.columns.get(index, cell) for index, cell in enumerate(row)) for row in result.rows]
        if self.is_sorted:
            # NULL sorts as an empty text. The second key keeps the order of arrival from deciding between them.
            rows.sort(key=lambda row: ([cell or b"" for cell in row], [cell is not None for cell in row]))
        return "".join(f"{line}\n" for line in [decode(b"\t".join(result.columns)), *map(self._row, rows)])

    def error(self, error: SqlError) -> str:
        if len(self.errors) > 1 and str(error.code) in self.errors:
            return "" if self.errors[0] == "0" else "Got one of the listed errors\n"
        return self._replaced(f"Error {error.code} ({error.state}): {error.message}").replace("\r", "") + "\n"

    def success(self) -> str:
        return f"succeeded instead of error {','.join(self.errors)}\n" if self.errors and "0" not in self.errors else ""

    def _row(self, row: Row) -> str:
        if self.patterns:
            return "\t".join(self._replaced(decode(cell or b"")) or "NULL" for cell in row)
        return "\t".join("NULL" if cell is None else decode(cell) for cell in row)

    def _replaced(self, text: str) -> str:
        for pattern, new in self.patterns:
            text = pattern.sub(new, text)
        return text

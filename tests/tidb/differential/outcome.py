"""What a statement returned, and when two outcomes agree."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from harness.sql import Row, Session, SqlError, text

# A store reports only this many warnings in a response.
WARNINGS_MAX = 64


@dataclass
class Outcome:
    rows: list[Row] = field(default_factory=list)
    error: int = 0
    warnings: list[int] = field(default_factory=list)
    """Sorted codes."""
    message: str = ""
    """The error or the first warning. It is not compared, since a store knows no column names."""

    def agrees(self, other: Outcome, is_approximate: bool) -> bool:
        """Whether rows, error codes and the sets of warning codes are equal."""
        return (self.error, set(self.warnings), len(self.rows)) == (
            other.error,
            set(other.warnings),
            len(other.rows),
        ) and first_difference(self.rows, other.rows, is_approximate) is None

    def describe(self, rows: list[Row]) -> str:
        if self.error:
            return f"error {self.error} ({self.message[:150]})"
        values = "; ".join(", ".join("NULL" if cell is None else repr(text(cell)) for cell in row) for row in rows)
        warnings = f" with warnings {sorted(set(self.warnings))} ({self.message[:150]})" if self.warnings else ""
        return (values[:400] or "no rows") + warnings


def observe(session: Session, sql: str) -> Outcome:
    try:
        result = session.execute(sql)
    except SqlError as error:
        return Outcome(error=error.code, message=error.message)
    warnings = session.rows("show warnings") if result.warning_count else []
    return Outcome(result.rows, 0, sorted(int(code) for _, code, _ in warnings), warnings[0][2] if warnings else "")


def first_difference(left: list[Row], right: list[Row], is_approximate: bool) -> int | None:
    """The position of the first unequal pair of rows."""
    for position, (one, other) in enumerate(zip(left, right)):
        if one != other and not (is_approximate and all(map(_is_close, one, other))):
            return position
    return None


def _is_close(left: bytes | None, right: bytes | None) -> bool:
    if left is None or right is None or left == right:
        return left == right
    try:
        return math.isclose(float(left), float(right), rel_tol=1e-13)
    except ValueError:
        return False


def is_pushed(session: Session, sql: str, operator: str) -> bool:
    """Whether the plan has such an operator in the store."""
    return any(operator in name and task == "cop[tikv]" for name, _, task, *_ in session.rows(f"explain {sql}"))

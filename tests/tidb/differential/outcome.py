"""What a statement returned, and when two outcomes agree."""

import math
import re
from dataclasses import dataclass, field

from harness.sql import Row, Session, SqlError, text

# A store reports only this many warnings in a response.
WARNINGS_MAX = 64
# TiDB shows every other code of a store's errors and warnings as 1105.
KEPT_CODES = {1292, 1365, 1690}
# TiDB has a code of its own for some malformed dates. A store cannot send it, and uses that of all other invalid dates.
MALFORMED_DATE, INVALID_VALUE = 8034, 1292
# The kind of error 3854: bytes are invalid in a character set.
CANNOT_CONVERT = "Cannot convert"
GO_FAILURE = re.compile(
    r"strconv\.Atoi: |runtime error: slice bounds|Truncated incorrect time value: '-?\d+:\d+:(-0|[\d.]+e-\d+)'"
)


@dataclass
class Outcome:
    rows: list[Row] = field(default_factory=list)
    error: str = ""
    """The error's kind."""
    warnings: list[str] = field(default_factory=list)
    """The sorted kinds."""
    message: str = ""
    """The error or the first warning. It is not compared in full, since a store knows no column names."""

    def agrees(self, other: Outcome, ulps: int) -> bool:
        """Whether rows, errors and the sets of warnings are equal."""
        return (self.error, set(self.warnings), len(self.rows)) == (
            other.error,
            set(other.warnings),
            len(other.rows),
        ) and first_difference(self.rows, other.rows, ulps) is None

    def is_go_failure(self) -> bool:
        """Whether TiDB failed by a defect of its own, with a panic or a raw error of Go's library.

        It does for a date that ends in a letter, and for JSON_UNQUOTE of a surrogate pair. Its MAKETIME cannot read the
        seconds that Go has written as -0 or with an exponent.
        """
        return bool(self.error) and GO_FAILURE.match(self.message) is not None

    def is_lenient_form_of(self, stored: Outcome) -> bool:
        """Whether TiDB only warned about a cast of invalid bytes that failed in the store, as it does in TiKV."""
        return not self.error and stored.error == CANNOT_CONVERT and CANNOT_CONVERT in self.warnings

    def describe(self, rows: list[Row]) -> str:
        if self.error:
            return f"error {self.error} ({self.message[:150]})"
        values = "; ".join(", ".join("NULL" if cell is None else repr(text(cell)) for cell in row) for row in rows)
        warnings = f" with warnings {sorted(set(self.warnings))} ({self.message[:150]})" if self.warnings else ""
        return (values[:400] or "no rows") + warnings


def _kind(code: int, message: str) -> str:
    """Identifies an error or a warning by its code, or by its first words if a store's code would not arrive."""
    code = INVALID_VALUE if code == MALFORMED_DATE else code
    return str(code) if code in KEPT_CODES else " ".join(message.split()[:2])


def observe(session: Session, sql: str) -> Outcome:
    try:
        result = session.execute(sql)
    except SqlError as error:
        return Outcome(error=_kind(error.code, error.message), message=error.message)
    warnings = session.rows("show warnings") if result.warning_count else []
    kinds = sorted(_kind(int(code), message) for _, code, message in warnings)
    return Outcome(result.rows, "", kinds, warnings[0][2] if warnings else "")


def first_difference(left: list[Row], right: list[Row], ulps: int) -> int | None:
    """The position of the first unequal pair of rows."""
    for position, (one, other) in enumerate(zip(left, right, strict=False)):
        if one != other and not (ulps and all(_is_close(*cells, ulps) for cells in zip(one, other, strict=True))):
            return position
    return None


def _is_close(left: bytes | None, right: bytes | None, ulps: int) -> bool:
    if left is None or right is None or left == right:
        return left == right
    try:
        return abs(float(left) - float(right)) <= ulps * math.ulp(float(left))
    except ValueError:
        return False


def is_pushed(session: Session, sql: str, operator: str) -> bool:
    """Whether the plan has such an operator in the store."""
    return any(operator in name and task == "cop[tikv]" for name, _, task, *_ in session.rows(f"explain {sql}"))

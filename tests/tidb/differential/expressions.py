"""Evaluates expressions in the store and in TiDB, and narrows each difference down to one row.

TiDB pushes few projections, but any argument of an aggregate. So an expression is read as `max(expression)`, grouped by
a column that is different in every row. A store is right if it agrees with either of TiDB's evaluators,
unless the case names one.
"""

import itertools
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from harness.process import Failure
from harness.sql import Session, SqlError

from .aliases import aliased
from .case import SLOTS, Case
from .outcome import WARNINGS_MAX, Outcome, first_difference, is_pushed, observe
from .report import Report
from .tables import configure, configured, fill, use_chunks, use_vectors
from .values import CROSSED, TYPES

STORED, TWIN = "`stored`", "twin"
BATCH = 12
LONGEST = max(len(column.values) for column in TYPES.values())


def _combinations() -> list[tuple[int, int, int]]:
    """For each row, the positions of its operands among their types' values. The first `LONGEST` rows have each."""
    pairs = list(itertools.permutations(range(CROSSED), 2))
    for late in range(CROSSED, LONGEST):
        pairs += [(late, late - 1), (late, late * 7 % CROSSED), (late * 5 % CROSSED, late)]
    diagonal = [(index, index, index) for index in range(LONGEST)]
    return diagonal + [(first, second, (3 * first + 5 * second) % LONGEST) for first, second in pairs]


ROWS = _combinations()


def _create_table(session: Session, kind: str, table: str, columns: Sequence[tuple[int, str]]) -> None:
    definitions = [f"{SLOTS[slot]}_{name} {TYPES[name].sql}" for slot, name in columns]
    session.execute(f"create {kind} table {table} ({', '.join(['id int primary key, g int', *definitions])})")
    values = ([TYPES[name].value(row[slot]) for slot, name in columns] for row in ROWS)
    fill(session, table, [[number, number, *row] for number, row in enumerate(values)])


def create_tables(session: Session) -> None:
    columns = list(itertools.product(range(len(SLOTS)), TYPES))
    _create_table(session, "", STORED, columns)
    _create_table(session, "temporary", TWIN, columns)
    session.execute("create temporary table sink (g int primary key, result longblob)")


def _operands(case: Case, row: int) -> tuple[str, ...]:
    return tuple(TYPES[name].value(ROWS[row][slot]) for slot, name in case.columns())


def _distinct_rows(case: Case) -> list[int]:
    first_rows: dict[tuple[str, ...], int] = {}
    for row in range(len(ROWS)):
        first_rows.setdefault(_operands(case, row), row)
    return list(first_rows.values())


def _statement(cases: Sequence[Case], rows: Sequence[int], table: str) -> str:
    condition = f"id >= {rows[0]} and id < {rows[-1] + 1}" if len(rows) > 1 else f"id in ({rows[0]}, -1) or id < -1"
    if len(rows) <= rows[-1] - rows[0]:
        condition += f" and g in ({', '.join(map(str, rows))})"
    results = ", ".join(f"max({case.sql()})" for case in cases)
    columns = f"/*+ agg_to_cop() hash_agg() */ g, {aliased(results)}" if table == STORED else f"g, {results}"
    query = f"select {columns} from {table} where {condition} group by g order by g"
    return f"replace into sink {query}" if cases[0].is_write else query


def _as_datum(cell: bytes | None) -> bytes | None:
    """Removes what a datum cannot carry: the sign of a zero, and the type and precision of a time.

    TiDB takes those from the plan. Its own result has others only for a time that was cast from a zero or a YEAR.
    """
    if cell and (cell.startswith(b"-0") or cell.startswith(b"-00-00", 4)):
        return re.sub(rb"^-(?=0(\.0*)?$)|(?<=^\d{4}-00-00) 00:00:00(\.0+)?$", b"", cell)
    return cell


class Checker:
    """`errors_max` limits the rows of an expression whose errors are compared: each takes a statement."""

    def __init__(self, session: Session, report: Report, errors_max: int) -> None:
        self._session = session
        self._report = report
        self._errors_max = errors_max
        self._is_chunked = True
        self._twin = TWIN

    def check(self, cases: Iterable[Case]) -> None:
        def kind(case: Case) -> tuple[str, bool, bool, int, bool]:
            return case.settings, case.is_write, case.is_vectorized, case.ulps, len(case.columns()) > 1

        for (settings, is_write, is_vectorized, _, _), group in itertools.groupby(sorted(cases, key=kind), kind):
            # Expressions over the same operands tend to raise warnings together, which spares the other batches.
            similar = sorted(group, key=lambda case: case.operands)
            size = 1 if is_write else BATCH
            use_vectors(self._session, is_vectorized)
            with configured(self._session, settings):
                for start in range(0, len(similar), size):
                    self._check_batch(similar[start : start + size])
        use_vectors(self._session, False)

    def _observe(self, cases: Sequence[Case], rows: Sequence[int], is_stored: bool) -> Outcome:
        outcome = observe(self._session, _statement(cases, rows, STORED if is_stored else self._twin))
        if cases[0].is_write and not outcome.error:
            outcome.rows = self._session.execute(f"select * from sink where g in ({', '.join(map(str, rows))})").rows
        if not self._is_chunked:
            outcome.rows = [tuple(map(_as_datum, row)) for row in outcome.rows]
        return outcome

    def _observe_vectorized(self, case: Case, rows: Sequence[int]) -> Outcome:
        use_vectors(self._session, True)
        outcome = self._observe([case], rows, False)
        use_vectors(self._session, False)
        return outcome

    def _is_pushed(self, cases: Sequence[Case]) -> bool:
        try:
            if is_pushed(self._session, _statement(cases, range(LONGEST), TWIN), "Agg"):
                raise Failure(f"TiDB pushed its own side of {cases[0].sql()}")
            return is_pushed(self._session, _statement(cases, range(LONGEST), STORED), "Agg")
        except SqlError:
            # TiDB rejects these operands before it reads a row.
            return False

    def _check_batch(self, cases: Sequence[Case]) -> None:
        if not self._is_pushed(cases):
            pushed = [case for case in cases if len(cases) > 1 and self._is_pushed([case])]
            for case in cases:
                if case not in pushed:
                    self._report.not_pushed(case.sql())
            cases = pushed
        if not cases:
            return
        self._report.compared += len(cases)
        self._is_chunked = zlib.crc32(cases[0].sql().encode()) % 3 != 0
        use_chunks(self._session, self._is_chunked)

        if len(cases) > 1:
            rows = range(len(ROWS) if len(cases[0].columns()) > 1 else LONGEST)
            expected = self._observe(cases, rows, False)
            is_clean = not expected.error and not expected.warnings
            if is_clean and expected.agrees(self._observe(cases, rows, True), cases[0].ulps):
                return
        for case in cases:
            self._check_case(case)

    def _check_case(self, case: Case) -> None:
        rows = _distinct_rows(case)
        expected = self._observe([case], rows, False)
        if len(rows) > LONGEST and (expected.error or len(expected.warnings) >= WARNINGS_MAX):
            with self._narrowed(case):
                self._check_rows(case, rows, expected)
        else:
            self._check_rows(case, rows, expected)

    @contextmanager
    def _narrowed(self, case: Case) -> Iterator[None]:
        """Makes many small statements cheap: their twin has only the case's columns, and they share a timestamp."""
        self._twin = "narrow_twin"
        _create_table(self._session, "temporary", self._twin, case.columns())
        configure(self._session, case.settings)
        self._session.execute("begin")
        yield
        self._session.execute(f"commit; drop temporary table {self._twin}")
        self._twin = TWIN

    def _check_rows(self, case: Case, rows: Sequence[int], expected: Outcome) -> None:
        """Reports the first mismatch among the rows that succeed in TiDB, and the first among those that fail."""
        failing = self._failing_rows(case, rows) if expected.error else {}
        if passing := [row for row in rows if row not in failing]:
            self._agrees(case, passing, None if failing else expected)
        refused = [row for row, outcome in failing.items() if not outcome.is_go_failure()]
        step = -(-len(refused) // self._errors_max) or 1
        for row in refused[::step]:
            if not self._agrees(case, [row], failing[row]):
                break

    def _failing_rows(self, case: Case, rows: Sequence[int]) -> dict[int, Outcome]:
        """The rows with which TiDB fails, given that it fails with all of `rows` together."""
        failing = {}
        size = 1 if len(rows) <= 8 else len(rows) // 4
        for start in range(0, len(rows), size):
            part = rows[start : start + size]
            if (outcome := self._observe([case], part, False)).error:
                failing.update({part[0]: outcome} if len(part) == 1 else self._failing_rows(case, part))
        return failing

    def _agrees(self, case: Case, rows: Sequence[int], expected: Outcome | None = None) -> bool:
        expected = expected or self._observe([case], rows, False)
        actual = self._observe([case], rows, True)
        is_equal = expected.agrees(actual, case.ulps)
        if len(rows) == 1:
            if is_equal or expected.is_lenient_form_of(actual):
                return True
            if not case.is_vectorized and self._observe_vectorized(case, rows).agrees(actual, case.ulps):
                return True
            self._report_row(case, rows[0], expected, actual)
            return False
        # Equal numbers of warnings make it likely that the same rows raised them.
        if is_equal and expected.warnings == actual.warnings and len(actual.warnings) < WARNINGS_MAX:
            return True
        position = first_difference(expected.rows, actual.rows, case.ulps)
        if position is not None and not self._agrees(case, rows[position : position + 1]):
            return False
        half = len(rows) // 2
        if not (self._agrees(case, rows[:half]) and self._agrees(case, rows[half:])):
            return False
        # Each half is right. A difference that remains is either between TiDB's evaluators, or due to the batch.
        if not is_equal and self._differs_from_halves(case, rows, actual):
            shown = slice(position or 0, (position or 0) + 1)
            what = f"{self._title(case)}, only over the rows {rows[0]} to {rows[-1]} together"
            self._report.mismatch(what, expected.describe(expected.rows[shown]), actual.describe(actual.rows[shown]))
            return False
        return True

    def _differs_from_halves(self, case: Case, rows: Sequence[int], whole: Outcome) -> bool:
        half = len(rows) // 2
        first, second = (self._observe([case], part, True) for part in (rows[:half], rows[half:]))
        if first.error or second.error:
            return whole.error not in (first.error, second.error)
        return whole.rows != first.rows + second.rows

    def _title(self, case: Case) -> str:
        notes = [case.settings, "in a write" * case.is_write, "datum encoding" * (not self._is_chunked)]
        return case.sql() + "".join(f" [{note}]" for note in notes if note)

    def _report_row(self, case: Case, row: int, expected: Outcome, actual: Outcome) -> None:
        operands = [
            f"{SLOTS[slot]}_{name} {TYPES[name].sql} = {value}"
            for (slot, name), value in zip(case.columns(), _operands(case, row), strict=True)
        ]
        expected_text, actual_text = (side.describe([row[1:] for row in side.rows]) for side in (expected, actual))
        self._report.mismatch(f"{self._title(case)} where {'; '.join(operands)}", expected_text, actual_text)

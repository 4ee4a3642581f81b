"""The families of date functions. Their reference is TiDB's default evaluator alone."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from .case import Case, calls, crossed, under
from .tables import LAX_MODE, ZONES
from .values import TIMES, TYPES

PARTS = [
    *calls("date year month monthname dayofmonth dayofweek dayofyear week weekofyear"),
    *calls("hour minute second microsecond time_to_sec"),
]
DIFFERENCES = [
    f"timestampdiff({unit}, {{a}}, {{b}})"
    for unit in ("microsecond", "second", "minute", "hour", "day", "week", "month", "quarter", "year")
]
LAYOUTS = (
    *("'%Y-%m-%d'", "'%y%m%d'", "'%d %M %Y'", "'%b %e, %Y'", "'%Y'", "'%@%.%Y%.%c%.%e%#'", "'%Y年%m月%d日'"),
    *("'%T'", "'%r'", "'%H:%i:%s.%f'", "'%h:%i %p'", "'%l'", "'%r %p'", "'%k%p'"),
    *("'%Y-%m-%d %T'", "'%Y-%m-%d %H:%i:%s.%f'", "'%Y-%m-%d %r'", "'%j'", "''", "null"),
)


def _by_default_evaluator(cases: Iterable[Case]) -> Iterator[Case]:
    """The exception is the cast of text to seconds: its vectorised form warns with an unfilled message template."""
    for case in cases:
        is_text = re.match("(var)?(char|binary)|text", TYPES[case.operands[0]].sql)
        yield replace(case, is_vectorized=not (is_text and case.template.startswith("from_unixtime({a}")))


def date_operands() -> Iterator[Case]:
    """Each operand of each date function, with a column of every type."""
    templates = [*PARTS, *calls("from_days unix_timestamp from_unixtime")]
    for function, constants in {
        "week": ("date'2021-01-03'", "3"),
        "datediff": ("date'2024-02-29'", "date'2024-02-29'"),
        "date_format": ("timestamp'2024-02-29 01:02:03.5'", "'%x%v %Y-%m-%d %T.%f'"),
        "makedate": ("2024", "60"),
        "maketime": ("1", "2", "3"),
        "from_unixtime": ("1709168523.5", "'%Y-%m-%d %T.%f'"),
        "str_to_date": ("'20240229'", "'%Y%m%d'"),
    }.items():
        for slot in range(len(constants)):
            templates += calls(function, ", ".join([*constants[:slot], "{a}", *constants[slot + 1 :]]))
    templates += ["timestampdiff(month, {a}, date'2024-02-29')", "timestampdiff(second, date'2024-02-29', {a})"]
    templates += ["date_add({a}, interval 1 day)", "date_sub({a}, interval 1 second)"]
    templates += ["date_add(date'2024-01-31', interval {a} month)", "date_sub(date'2024-01-31', interval {a} second)"]
    # TiDB drops the connection when it plans a cast of a vector to a time.
    yield from _by_default_evaluator(crossed(templates, [name for name in TYPES if name != "vector"]))


def _conversions() -> Iterator[Case]:
    unix_times = crossed(["unix_timestamp({a})", "concat(unix_timestamp({a}))"], [*TIMES, "clock", "clock6", "moment"])
    local_times = ["from_unixtime({a})", "concat(from_unixtime({a}))", "from_unixtime({a}, '%Y-%m-%d %T.%f')"]
    local_times += ["from_unixtime(round({a}))", "from_unixtime(cast({a} as decimal(20,2)))", "from_unixtime({a} / 7)"]
    yield from under(["", *ZONES, "time_zone = 'Europe/Berlin'"], [*unix_times, *crossed(local_times, ["seconds"])])
    yield from crossed(["from_unixtime({a}, {b})"], ["seconds"], ["format"])
    yield from crossed(DIFFERENCES, ["micros"], ["micros", "date"])
    yield from crossed(DIFFERENCES, ["clock6"], ["clock6"])
    yield from under(ZONES, crossed(["timestampdiff(minute, {a}, {b})"], ["stamp6"], ["stamp"]))
    parsed = ["str_to_date({a}, {b})", "concat(str_to_date({a}, {b}))"]
    yield from crossed(parsed, ["spelled", "spelled_time", "moment"], ["layout", *LAYOUTS])


def date_conversions() -> Iterator[Case]:
    """The functions that only versions after 8.5 push down."""
    yield from _by_default_evaluator(_conversions())
    written = [
        *crossed(calls("unix_timestamp week") + ["timestampdiff(day, {a}, '2024-01-01')"], ["moment", "i64", "date"]),
        *crossed(["unix_timestamp({a} * {a})"], ["i64"]),
        *crossed(calls("from_unixtime"), ["seconds", "number"]),
        *crossed(["str_to_date({a}, {b})"], ["spelled", "spelled_time"], ["'%Y-%m-%d'", "'%T'", "'%Y-%m-%d %T'"]),
    ]
    for case in _by_default_evaluator(under(["", f"sql_mode = '{LAX_MODE}'"], written)):
        yield replace(case, is_write=True)
    yield from _by_default_evaluator(crossed(["unix_timestamp({a} * {a})"], ["i64", "f64"]))

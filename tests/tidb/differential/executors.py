"""Compares scans, selections, aggregates, TopN, limits and projections, in both response encodings."""

from collections.abc import Iterator
from dataclasses import dataclass

from harness.sql import Session

from .outcome import first_difference, is_pushed, observe
from .report import Report
from .tables import configured, fill, use_chunks
from .values import INTEGERS, NUMBERS, OTHER_NUMBERS, SCALARS, STRINGS, TIMES, TIMES_OF_DAY, TYPES

ROWS = 40
ZONE = "time_zone = 'America/New_York'"
ORDERED = (*NUMBERS, *OTHER_NUMBERS, *STRINGS, *TIMES, *TIMES_OF_DAY)
INDEXED = (
    *(*INTEGERS, "f64", "f32", "dec", "wide", "utf8", "general", "unicode", "ai", "nopad", "chinese", "char"),
    *("bytes", "date", "micros", "stamp6", "time6", "year", "enum", "set", "bit"),
)
UNIQUE = ("i64", "utf8", "general", "char")
# The primary key and the partitioning of each table. Together they give every layout of keys and index values.
LAYOUTS = {
    "integer_handle": ("primary key (id) clustered", ""),
    "unsigned_handle": ("primary key (big) clustered", ""),
    "hidden_handle": ("primary key (name) nonclustered", ""),
    "collated_handle": ("primary key (name) clustered", ""),
    "composite_handle": ("primary key (padded, amount, name(4), id) clustered", ""),
    "partitioned": (
        "primary key (id) clustered, unique key everywhere (name) global",
        "partition by hash (id) partitions 3",
    ),
}
KEYS = "id, big, name, padded, amount"


@dataclass(frozen=True)
class Query:
    """`sql` has {hint} and {table}, which differ between the two sides. `operator` must run in the store."""

    operator: str
    sql: str
    hint: str = ""
    ulps: int = 0


def create_tables(session: Session) -> None:
    columns = "id int, big bigint unsigned, name varchar(20) collate utf8mb4_general_ci, padded varchar(20),"
    columns += " amount decimal(8,2), g int, " + ", ".join(f"c_{name} {column.sql}" for name, column in TYPES.items())
    indexes = [f"key i_{name} (c_{name})" for name in INDEXED] + ["key prefix (c_text(2), c_utf8(1))"]
    indexes += [f"unique key u_{name} (c_{name}, id)" for name in UNIQUE]
    rows = [
        [row - 5, 2**63 - 20 + row, f"'{'nÑ'[row % 2]}{row}{' ' * (row % 3)}'", f"'p{' ' * (row % 4)}'", row / 4 - 3]
        + [row % 3, *(column.value(row) for column in TYPES.values())]
        for row in range(ROWS)
    ]
    session.execute(f"create temporary table layout_twin ({columns})")
    fill(session, "layout_twin", rows)
    for table, (key, partitions) in LAYOUTS.items():
        session.execute(f"create table {table} ({columns}, {key}, {', '.join(indexes)}) {partitions}")
        fill(session, table, rows)
    # Older rows lack a column that is added later, and take its default from the request.
    added = "late_text varchar(5) default 'x ', late_stamp timestamp default '2024-07-01 00:00:00', late_null double"
    with configured(session, ""):
        session.execute(f"alter table hidden_handle add column ({added})")


def scans(table: str) -> Iterator[Query]:
    columns = ", ".join(f"c_{name}" for name in TYPES)
    yield Query("TableFullScan", f"select {{hint}} {KEYS}, {columns} from {{table}} order by id", f"use_index({table})")
    for key in ("id", "big", "name"):
        yield Query("Scan", f"select {KEYS} from {{table}} order by {key} desc limit 30")
    primary_key = {"unsigned_handle": "big", "collated_handle": "name", "composite_handle": "padded, amount, id"}
    handle = primary_key.get(table, "id")
    for index in [f"i_{name}" for name in INDEXED] + [f"u_{name}" for name in UNIQUE]:
        hint, column = f"use_index({table}, {index})", f"c_{index[2:]}"
        order = "big" if handle == "big" else "name" if handle == "name" else "id"
        yield Query("IndexFullScan", f"select {{hint}} {column}, {handle} from {{table}} order by {order}", hint)
    for name in UNIQUE:
        hint, value = f"use_index({table}, u_{name})", TYPES[name].value(2)
        for condition in (f"c_{name} = {value}", f"c_{name} > {value}", f"c_{name} is null"):
            order = f"order by c_{name} desc, id desc limit 9"
            yield Query("IndexRangeScan", f"select {{hint}} id, c_json from {{table}} where {condition} {order}", hint)
    prefixed = "select {hint} id, c_text from {table} where c_text >= 'ab' order by id"
    yield Query("IndexRangeScan", prefixed, f"use_index({table}, prefix)")
    if table == "partitioned":
        yield Query(
            "IndexFullScan", "select {hint} name, id from {table} order by id", f"use_index({table}, everywhere)"
        )


def operators(table: str) -> Iterator[Query]:
    scan = f"use_index({table})"
    for name in SCALARS:
        yield Query("Selection", f"select {{hint}} id from {{table}} where c_{name} order by id", scan)
    # Only here does TiDB wrap an integer in IS TRUE WITH NULL.
    for name in NUMBERS:
        yield Query("Selection", f"select {{hint}} id from {{table}} where not c_{name} order by id", scan)
    for name in ORDERED:
        for direction in ("asc", "desc"):
            sql = f"select {{hint}} id from {{table}} order by c_{name} {direction}, id limit 25"
            yield Query("TopN", sql, f"{scan} limit_to_cop()")
        grouped = f"select {{hint}} min(id), count(*) from {{table}} group by c_{name} order by 1"
        yield Query("HashAgg", grouped, f"{scan} agg_to_cop() hash_agg()")
        if name in INDEXED:
            yield Query("StreamAgg", grouped, f"use_index({table}, i_{name}) agg_to_cop() stream_agg()")
    yield Query("Limit", "select {hint} id from {table} where g = 1 order by id limit 3, 4", f"{scan} limit_to_cop()")
    yield Query("TopN", "select {hint} id from {table} order by g desc, -id limit 7", f"{scan} limit_to_cop()")
    yield Query("Projection", "select {hint} id, c_json -> '$.a', json_type(c_json) from {table} order by id", scan)


def aggregates(table: str) -> Iterator[Query]:
    def grouped(functions: str, name: str, condition: str = "true") -> Iterator[Query]:
        results = ", ".join(f"{function}(c_{name})" for function in functions.split())
        source = f"{results} from {{table}} where {condition}"
        hint, ulps = f"use_index({table}) agg_to_cop()", 4 if "sum" in functions and name not in exact else 0
        yield Query("HashAgg", f"select {{hint}} g, {source} group by g order by g", f"{hint} hash_agg()", ulps)
        yield Query("StreamAgg", f"select {{hint}} count(*), {source}", f"{hint} stream_agg()", ulps)

    exact = (*INTEGERS, "i8", "u32", "dec", "wide", "whole", "udec", "year")
    for name in (*ORDERED, "json", "vector"):
        yield from grouped("count min max", name)
    for name in (*exact, "f32", "fixed", "uf64", "bit", "enum", "time6", "datetime", "ascii"):
        yield from grouped("sum avg", name)
    yield from grouped("sum avg", "f64", "abs(c_f64) < 1e7")
    for name in (*INTEGERS, "i8", "bit", "bit64", "dec"):
        yield from grouped("bit_and bit_or bit_xor", name)
    for condition in ("c_i64 is null", "g > 5"):
        yield from grouped("count sum avg min max bit_and bit_or bit_xor", "i64", condition)
    firsts = ", ".join(f"c_{name}" for name in ORDERED)
    hint = f"use_index({table}) agg_to_cop() hash_agg()"
    yield Query(
        "HashAgg", f"select {{hint}} {firsts}, count(*) from {{table}} group by {firsts}, big order by big", hint
    )
    for groups in ("g + 1, c_i8 > 0", "cast(c_general as binary)"):
        yield Query("HashAgg", f"select {{hint}} min(id), count(*) from {{table}} group by {groups} order by 1", hint)


def check(session: Session, report: Report) -> None:
    queries = [(table, query) for table in LAYOUTS for query in scans(table)]
    queries += [("integer_handle", query) for kind in (operators, aggregates) for query in kind("integer_handle")]
    with configured(session, ZONE):
        for table, query in queries:
            stored = query.sql.format(hint=f"/*+ {query.hint} */", table=table)
            _compare(session, report, query, stored, query.sql.format(hint="", table="layout_twin"))
        defaults = "select late_text, late_stamp, late_null from hidden_handle use index () limit 1"
        constants = "select 'x ', timestamp'2024-06-30 20:00:00', null"
        _compare(session, report, Query("TableFullScan", defaults), defaults, constants)


def _compare(session: Session, report: Report, query: Query, stored: str, own: str) -> None:
    if not is_pushed(session, stored, query.operator):
        report.not_pushed(stored)
        return
    report.compared += 1
    expected = observe(session, own)
    for is_chunked in (True, False):
        use_chunks(session, is_chunked)
        actual = observe(session, stored)
        if not expected.agrees(actual, query.ulps):
            position = first_difference(expected.rows, actual.rows, query.ulps)
            sides = [expected.rows[-1:], actual.rows[-1:]]
            if position is not None:
                cells = [
                    pair
                    for pair in zip(expected.rows[position], actual.rows[position], strict=True)
                    if pair[0] != pair[1]
                ]
                sides = [[side] for side in zip(*cells, strict=True)]
            where = f"row {position}" if position is not None else f"{len(expected.rows)} and {len(actual.rows)} rows"
            what = f"{stored[:300]}{'' if is_chunked else ' [datum encoding]'}: {where}"
            report.mismatch(what, expected.describe(sides[0]), actual.describe(sides[1]))
            return

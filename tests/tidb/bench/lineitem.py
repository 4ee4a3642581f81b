"""A table like TPC-H's lineitem, and the queries over it."""

from dataclasses import dataclass

from harness.sql import Session

BATCH = 20_000
COLUMNS = """
    id bigint primary key, quantity decimal(15,2) not null, price decimal(15,2) not null,
    discount decimal(15,2) not null, tax decimal(15,2) not null, return_flag char(1) not null,
    line_status char(1) not null, ship_date date not null
"""
# Functions of the row number n, so that both stores get the same rows and no client has to send them.
VALUES = """
    n, 1 + n * 7 % 50, (90000 + n * 7919 % 10400000) * 0.01, n * 5 % 11 * 0.01, n * 4 % 9 * 0.01,
    elt(1 + n div 7 % 3, 'A', 'N', 'R'), elt(1 + n div 13 % 2, 'F', 'O'),
    date'1992-01-02' + interval n * 31 % 2521 day
"""


@dataclass(frozen=True)
class Query:
    name: str
    sql: str
    target: float
    """The speed that Basalt aims for, as a multiple of unistore's."""


QUERIES = (
    Query("count", "select count(*) from {table}", 1.5),
    Query(
        "filter-and-sum",
        """select sum(price * discount) from {table} where ship_date >= '1994-01-01' and ship_date < '1995-01-01'
           and discount between 0.05 and 0.07 and quantity < 24""",
        3,
    ),
    Query(
        "group-by",
        """select return_flag, line_status, sum(quantity), sum(price), sum(price * (1 - discount)),
           sum(price * (1 - discount) * (1 + tax)), avg(quantity), avg(price), avg(discount), count(*)
           from {table} where ship_date <= '1998-09-02' group by return_flag, line_status order by 1, 2""",
        4.5,
    ),
)


def table_name(rows: int) -> str:
    return f"lineitem_{rows}"


def load(session: Session, rows: int, regions: int) -> None:
    """Creates the table of this size, or adds the rows that an earlier run did not."""
    table = table_name(rows)
    session.execute(f"create table if not exists {table} ({COLUMNS})")
    loaded = int(session.value(f"select ifnull(max(id) + 1, 0) from {table}"))
    if loaded == rows:
        return
    if not loaded and regions > 1:
        session.execute(f"split table {table} between (0) and ({rows}) regions {regions}")
    session.execute("create temporary table offsets (i bigint primary key)")
    session.execute("insert into offsets values " + ",".join(f"({offset})" for offset in range(BATCH)))
    for start in range(loaded, rows, BATCH):
        numbers = f"select {start} + i as n from offsets where i < {rows - start}"
        session.execute(f"insert into {table} select {VALUES} from ({numbers}) numbers")
    session.execute("drop temporary table offsets")

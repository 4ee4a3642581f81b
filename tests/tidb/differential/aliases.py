"""Calls the functions that only later versions of TiDB push down by the names that aliases.go gives them."""

import re

from harness.sql import Session

ALIASES = {
    "unix_timestamp": "ceiling",
    "from_unixtime": "power",
    "str_to_date": "period_add",
    "timestampdiff": "period_diff",
}


def aliased(sql: str) -> str:
    # Only under its own name does TIMESTAMPDIFF take a keyword, which TiDB's parser turns into a string.
    sql = re.sub(r"(?<=timestampdiff\()\w+", lambda unit: f"'{unit[0].upper()}'", sql)
    return re.sub(rf"\b({'|'.join(ALIASES)})\(", lambda name: f"{ALIASES[name[1]]}(", sql)


def has_aliases(session: Session) -> bool:
    """Whether TiDB was built with aliases.go."""
    return session.value(aliased("select unix_timestamp('2020-01-01') = ") + "unix_timestamp('2020-01-01')") == "1"

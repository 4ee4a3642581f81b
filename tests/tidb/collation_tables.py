#!/usr/bin/env python3
"""Generates the coprocessor's collation tables from TiDB's WEIGHT_STRING of every code point.

The TiDB must use the new collation framework, and accept root without a password on 127.0.0.1.
TiDB 8.5 lacks gb18030_chinese_ci. Later versions have MySQL's weights, so that table comes from a MySQL, with --mysql.
coprocessor/src/types/collation/weights.rs describes the format.
"""

import argparse
import struct
import sys
from collections.abc import Callable
from pathlib import Path

import pymysql  # type: ignore[import-untyped, unused-ignore]

Weights = tuple[int, ...]
Rule = Callable[[int], Weights]

TABLES = Path(__file__).resolve().parents[2] / "coprocessor/src/types/collation/tables"
CODE_POINTS = 0x110000
# No string holds a surrogate, and TiDB fails to weigh U+2CEA1 in utf8mb4_0900_ai_ci. They follow the collation's rule.
UNAVAILABLE = {*range(0xD800, 0xE000), 0x2CEA1}
CODE_POINTS_PER_QUERY = 0x8000
BLOCK_LEN = 32
RUN = 1 << 7
WIDTH_MAX = 8
# It follows each character of a query. Its sort key cannot overlap itself, and is part of no character's key.
SEPARATOR = "q~z"

# Each collation, with the weights of the code points behind its table.
COLLATIONS: dict[str, Rule] = {
    "utf8mb4_general_ci": lambda _: (0xFFFD,),
    "utf8mb4_unicode_ci": lambda _: (0xFFFD,),
    "utf8mb4_0900_ai_ci": lambda code: (0xFBC0 + (code >> 15), code & 0x7FFF | 0x8000),
    "gbk_bin": lambda _: (ord("?"),),
    "gbk_chinese_ci": lambda _: (ord("?"),),
}
MYSQL_COLLATIONS: dict[str, Rule] = {"gb18030_chinese_ci": lambda code: divmod(0xFF01E248 + code, 0x10000)}


def sort_key(cursor: pymysql.cursors.Cursor, collation: str, text: str) -> bytes:
    charset = collation.partition("_")[0]
    literal = f"_utf8mb4 x'{text.encode().hex()}'"
    cursor.execute(f"SELECT WEIGHT_STRING(CONVERT({literal} USING {charset}) COLLATE {collation})")
    return bytes(cursor.fetchall()[0][0])


def fetch_weights(cursor: pymysql.cursors.Cursor, collation: str, rule: Rule) -> list[Weights]:
    """Returns the weights of all code points."""
    separator = sort_key(cursor, collation, SEPARATOR)
    weights: list[Weights] = []
    for start in range(0, CODE_POINTS, CODE_POINTS_PER_QUERY):
        codes = [code for code in range(start, start + CODE_POINTS_PER_QUERY) if code not in UNAVAILABLE]
        text = SEPARATOR.join(map(chr, codes)) + SEPARATOR
        keys = sort_key(cursor, collation, text).split(separator)[:-1]
        if len(keys) != len(codes):
            sys.exit(f"{collation}: expected {len(codes)} sort keys from U+{start:04X}, got {len(keys)}")
        weights += (tuple(key) if len(key) == 1 else struct.unpack(f">{len(key) // 2}H", key) for key in keys)
    fetched = iter(weights)
    return [rule(code) if code in UNAVAILABLE else next(fetched) for code in range(CODE_POINTS)]


def encode_block(block: list[Weights]) -> tuple[int, bytes]:
    """Returns the low byte of a block's index entry, and its weights."""
    first = block[0]
    if first and all(weights == (*first[:-1], first[-1] + step) for step, weights in enumerate(block)):
        return RUN | len(first), struct.pack(f"<{len(first)}H", *first)
    width = max(1, *map(len, block))
    if width > WIDTH_MAX:
        sys.exit(f"a character has {width} weights, but the format allows {WIDTH_MAX}")
    return width, b"".join(struct.pack(f"<{width}H", *weights, *[0] * (width - len(weights))) for weights in block)


def encode_table(weights: list[Weights], rule: Rule) -> bytes:
    last = next(code for code in reversed(range(CODE_POINTS)) if weights[code] != rule(code))
    count = last // BLOCK_LEN + 1
    index = [count]
    data = bytearray()
    offsets: dict[bytes, int] = {}
    for start in range(0, count * BLOCK_LEN, BLOCK_LEN):
        form, block = encode_block(weights[start : start + BLOCK_LEN])
        if block not in offsets:
            offsets[block] = 4 * (1 + count) + len(data)
            data += block
        index.append(offsets[block] << 8 | form)
    return struct.pack(f"<{len(index)}I", *index) + data


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("port", type=int, help="the server's SQL port")
    parser.add_argument("--mysql", action="store_true", help="the server is MySQL")
    parser.add_argument("--check", action="store_true", help="compare the tables instead of writing them")
    args = parser.parse_args()
    status = 0
    with pymysql.connect(host="127.0.0.1", port=args.port, user="root") as connection:
        for collation, rule in (MYSQL_COLLATIONS if args.mysql else COLLATIONS).items():
            table = encode_table(fetch_weights(connection.cursor(), collation, rule), rule)
            path = TABLES / f"{collation}.bin"
            if not args.check:
                path.write_bytes(table)
                print(f"{path.name}: wrote {len(table)} bytes")
            elif path.exists() and path.read_bytes() == table:
                print(f"{path.name}: matches the server")
            else:
                print(f"{path.name}: differs from the server; run without --check to regenerate it")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())

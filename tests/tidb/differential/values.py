"""The column types and their edge values, as SQL literals.

Operands are combined exhaustively over the first `CROSSED` values, so the most telling ones come first.
"""

from dataclasses import dataclass

CROSSED = 13


@dataclass(frozen=True)
class Type:
    sql: str
    values: tuple[str, ...]

    def value(self, index: int) -> str:
        return self.values[index % len(self.values)]


def bare(sql: str, values: str) -> Type:
    return Type(sql, ("null", *values.split()))


def quoted(sql: str, values: str, *more: str) -> Type:
    """`values` are separated by bars, and `more` are literals."""
    escaped = (value.replace("\\", "\\\\").replace("'", "''") for value in values.split("|"))
    return Type(sql, ("null", *(f"'{value}'" for value in escaped), *more))


# The last two lie exactly between their two shortest texts.
DOUBLES = (
    "0 1 -1 0.5 2.5 -1.5 0.1 1.7976931348623157e308 -1.7976931348623157e308 5e-324 9223372036854775808e0 -0e0"
    " 18446744073709551616e0 -9223372036854775808e0 1e15 1e16 123456.789 1e-7 20240229.5 20240229235959.5 3.5"
    " 0.49999999999999994 -0.4 710 1e65 8385959.5 1e-15 1.2345678901234567e-5 99991231235959.125e0"
    " 2.98023223876953125e-8"
)
NINES = "9" * 35 + "." + "9" * 30
WORDS = "|a|A|a |ab|á|ß|ss|中文|😀|😁| a b |a\t|aBc%_|ǅİıſK|Ω€|ＡＢ|a\u0301|\u00a0|z|\ufffd|" + "xyz" * 20
BROKEN_UTF8 = ("x'61ff62'", "x'e4b8'", "x'eda080'", "x'610062'")
GBK = "|a|A|a |ab|中|中文|啊|一二三|é|à|ａ| a b |ⅰ|丂"
MOMENTS = (
    "0000-00-00 00:00:00|2024-02-29 23:59:59.999999|2023-01-31 12:30:45.5|0001-01-01 00:00:00|"
    "9999-12-31 23:59:59.4|2020-00-15 01:02:03|2021-01-03 00:00:00.000001|2021-02-00 00:00:00|1970-01-01 00:00:00|"
    "2018-12-31 13:00:00|2023-02-31 00:00:00|2000-01-01 11:59:59.499999|0000-01-01 00:00:00|1900-03-01 00:00:00|"
    "2024-03-10 02:30:00|2024-11-03 01:30:00|0099-06-22 00:00:07|2016-01-02 00:00:00|2012-12-30 00:00:00"
)
# In UTC. They include both sides of the daylight-saving changes of New York and Lord Howe Island.
INSTANTS = (
    "0000-00-00 00:00:00|1970-01-01 00:00:01|2038-01-19 03:14:07|2024-03-10 06:59:59.4|2024-03-10 07:00:00|"
    "2024-11-03 05:30:00|2024-11-03 06:30:00.123456|2024-04-06 14:45:00|2024-04-06 15:15:00|2023-12-31 23:59:59.9|"
    "2024-10-05 15:30:00|1988-07-01 00:00:00"
)
# Local times that the tested zones skip or repeat, the ends of the range of Unix times, and the ends of months.
CLOCKS = (
    "2024-03-10 02:30:00.5|2024-03-31 02:00:00|2024-01-31 12:00:00|2024-02-29 12:00:00|2024-02-29 11:59:59.999999|"
    "2025-02-28 12:00:00|2023-02-31 00:00:00|2023-03-01 00:00:00|1970-01-01 00:00:00.999999|3001-01-18 23:59:59.999999|"
    "3001-01-19 00:00:00|2024-04-00 02:30:00|2024-03-10 02:00:00|2024-03-10 01:59:59|2024-03-10 03:00:00|"
    "2024-11-03 01:30:00|2024-10-27 02:30:00|2024-10-06 02:15:00|2024-04-07 01:45:00|2024-03-31 02:59:59|"
    "1970-01-01 00:00:01|1969-12-31 19:00:01|2038-01-19 03:14:08|2100-03-14 02:30:00|2100-07-01 00:00:00"
)
DURATIONS = (
    "00:00:00|838:59:59|-838:59:59|00:00:00.000001|-00:00:00.5|12:34:56.789|23:59:59.999999|24:00:00|-01:02:03|"
    "100:00:00.45|00:00:59.5"
)

TYPES = {
    "i64": bare(
        "bigint",
        "0 1 -1 2 -7 63 64 9223372036854775807 -9223372036854775808 4294967296 -3037000500 20240229 255 101 691231"
        " 700101 8385959 8390000 1260 20240229235959 99991231235959 20230230 9007199254740993"
        " -9223372036854775807 2155",
    ),
    "u64": bare(
        "bigint unsigned",
        "0 1 2 7 64 9223372036854775807 9223372036854775808 18446744073709551615 4294967296 20240229 123456",
    ),
    "i8": bare("tinyint", "0 1 -1 127 -128 10"),
    "u32": bare("int unsigned", "0 1 255 256 65536 4294967295"),
    "small": bare("int", "0 1 2 3 -1 -2 4 5 7 12 -30 60 6 59 366 1000"),
    "radix": bare("int", "10 2 16 36 -10 -16 1 37 8"),
    "f64": bare("double", DOUBLES),
    # On x86-64, Go's logarithm of a subnormal number is wrong, and so is its power.
    "normal": bare("double", DOUBLES.replace("5e-324", "2.2250738585072014e-308")),
    "f32": bare("float", "0 1 -1.5 0.1 3.4e38 1e-38 16777217 123456.789 2.5 1048576.25"),
    "fixed": bare("double(10,3)", "0 1.5 -2.125 9999999.999 0.001"),
    "uf64": bare("double unsigned", "0 0.5 1.5 1e19 1e30"),
    "dec": bare("decimal(12,4)", "0 1 -1 0.5 -0.5 2.5 0.0001 99999999.9999 -99999999.9999 3 20240229.5 1234.5678 -0.4"),
    "wide": bare(
        "decimal(65,30)",
        f"0 1 -3 {NINES} -{NINES} 0.{'0' * 29}1 9223372036854775807.5 -9223372036854775808.5 18446744073709551615.5"
        " 0.333333333333333333333333333333 999999999.999999999 20240229235959.9999995 1000000000 8385959.9999999",
    ),
    "whole": bare("decimal(65,0)", f"0 1 -1 7 {'9' * 65} -{'9' * 65} 18446744073709551616 1000000000000000000"),
    "udec": bare("decimal(20,2) unsigned", "0 0.5 1.99 999999999999999999.99"),
    "utf8": quoted("varchar(80) collate utf8mb4_bin", WORDS, *BROKEN_UTF8),
    # TiDB itself fails on invalid UTF-8 under the collations that have weights.
    "general": quoted("varchar(80) collate utf8mb4_general_ci", WORDS),
    "unicode": quoted("varchar(80) collate utf8mb4_unicode_ci", WORDS),
    "ai": quoted("varchar(80) collate utf8mb4_0900_ai_ci", WORDS),
    "nopad": quoted("varchar(80) collate utf8mb4_0900_bin", WORDS),
    "mb3": quoted("varchar(20) collate utf8_bin", GBK),
    "mb3general": quoted("varchar(20) collate utf8_general_ci", GBK),
    "mb3unicode": quoted("char(20) collate utf8_unicode_ci", GBK),
    "gbk": quoted("varchar(20) collate gbk_bin", GBK),
    "chinese": quoted("varchar(20) collate gbk_chinese_ci", GBK),
    "ascii": quoted("varchar(20) collate ascii_bin", "|a|A|a |ab| b|12"),
    "latin": quoted("varchar(20) collate latin1_bin", "|a|A|a |ab|é"),
    "char": quoted("char(20)", GBK),
    "text": quoted("text", WORDS + "|" + "long " * 80),
    "bytes": quoted("varbinary(80)", WORDS, *BROKEN_UTF8, "x'd6d0'", "x'81'", "x'0500000078'", "x'ffffffff00'"),
    "padded": quoted("binary(4)", "|a|a |abcd|12"),
    "number": quoted(
        "varchar(100)",
        "|0|1|-1|1.5|-2.5| 12 |12abc|abc|1e3|18446744073709551615|-9223372036854775809|9223372036854775808|"
        "18446744073709551616|+7|.5|5.|1e|1e400|-1e-400|0x1F|--1|-0|1.2.3|\t3|ff|zz|1e+2x|-|0.000000499|" + "9" * 90,
    ),
    "moment": quoted(
        "varchar(60)",
        "|2024-02-29|2024-01-31 23:59:59.9999995|20240229|240229123456|0000-00-00|2023-02-30|abc|12:34:56|69-1-2|"
        "9999-12-31 23:59:59|2024-03-10 02:30:00|2024-00-10|2024/1/2 3.4.5|2024-01-02T03:04:05|-1 02:03:04.5|839:00:00|"
        "2024-01-02 03:04:05+05:30|2024-01-02 03:04:05Z|2024-01-02 25:00:00|20240102030405.678|2024-01-02x|1234|12:60|"
        " 2024-01-02 |70.1.1|1:2|2024-01-02 03|0001-01-01|101",
    ),
    "span": quoted("varchar(40)", "1|-1|0||1.5|1:2|1 2:3:4.5|-1-2|abc|99999999999|2 3|1:2:3|1.000005| 7 |1x|+3"),
    "like": quoted("varchar(20)", "|%|_|a%|%B%|a_|\\%|%\\_|__|中_|%s|a |%a%b%|\\|a!%|A|ß|%😀"),
    "regexp": quoted("varchar(30)", "a|^A|b$|.|(a)(b)?|[[:alpha:]]+|\\w+|\\s|中|x*|(||\\bb|(?i)SS|\\d|^.{2}$|\\p{Han}"),
    "format": quoted(
        "varchar(60)",
        "|%Y-%m-%d %H:%i:%s.%f|%a %W|%b %M|%c %D %e %j|%h %I %k %l %p|%r %T %S|%U %u|%V %v|%X %x|%w %y|%% %q 中%",
    ),
    "layout": quoted(
        "varchar(60)",
        "%Y-%m-%d|%Y-%m-%d %H:%i:%s.%f|%y%m%d|%d %M %Y|%b %e, %Y|%Y-%m-%d %r|%Y-%m-%d %h:%i %p|%Y-%c-%e %T|"
        "%@%.%Y%.%c%.%e%#||%Y-%m-%d%|%Y-%m-%d %H %p|%Y年%m月%d日|%Y-%m-%d %j|%Y-%m-%d %W|%Y-%m-%d %%|%Y-%m-%d %l",
    ),
    "spelled": quoted(
        "varchar(60)",
        "2024-02-29|2024-02-29 23:59:59.1234567|690102|7 SEPTEMBER 70|feb 3, 999|2024-1-2 12:03:04 am|"
        "2024-1-2 12:03 PM|2024-1-2 1 : 2 :|Day: 2024/.2,29|2023-02-29|2024-00-10|2024-01-02 11 PM|2024年2月29日|"
        "2024-01-02 000|2024-01-02 %W|2024-01-02 %%|2024-01-02 12|0000-01-01|\u3000 2024 - 1 -\t2 |日、2024-1-2|"
        "x、-2024-1-2½|2024-13-01|2024-01-32|2024-01-02 24:00:00|2024-|x$2024-1-2|0000-00-00|",
    ),
    "spelled_time": quoted(
        "varchar(60)",
        "12:34:56|1:2:3.5|12:00:00 AM|12:00:00 pm|11:59:59 PM PM|8:00:00 PM PM|1:00:00 PM PM|0:00:00|23:59:60|24:00:00|"
        "12|12:30|12:30 AM|3:04 PM|3:04 X|3:04:05 A|3:|3.04|3:04:05.|3:04:05x|3pm|0|:|",
    ),
    "seconds": bare(
        "decimal(22,10)",
        "0 1 -1 -0.0000000001 0.9999995 0.9999994999 1709168523.125 1710053999.9999995 1730611800 1730615400 2147483648"
        " 32536771199.9999999 32536771200 1711846799.995 1729989000 1712415599.5 4118083200 11970377993.9999965",
    ),
    "clock": quoted("datetime", "|".join(moment[:19] for moment in CLOCKS.split("|"))),
    "clock6": quoted("datetime(6)", CLOCKS),
    "date": quoted("date", "|".join(moment[:10] for moment in MOMENTS.split("|"))),
    "datetime": quoted("datetime", "|".join(moment[:19] for moment in MOMENTS.split("|"))),
    "micros": quoted("datetime(6)", MOMENTS),
    "stamp": quoted("timestamp null", INSTANTS),
    "stamp6": quoted("timestamp(6) null", INSTANTS),
    "time": quoted("time", DURATIONS),
    "time6": quoted("time(6)", DURATIONS),
    "year": bare("year", "0 1901 2155 2024 1970 2001"),
    "enum": Type("enum('b', 'a', '10', 'C ', '中') collate utf8mb4_general_ci", ("null", "0", "1", "2", "3", "4", "5")),
    "set": bare("set('b', 'a', '10')", "0 1 2 3 7"),
    "bit": bare("bit(10)", "0 1 49 255 1023"),
    "bit64": bare("bit(64)", "0 1 9223372036854775808 18446744073709551615"),
    "json": quoted(
        "json",
        'null|true|1|1.0|"a"|[]|{}|[1, 2, [3, "a"], {"a": null}]|{"a": 1, "b": {"a": [1, 2]}, "cc": null}|'
        '{"a": null, "b": {"c": 2}}|[1, "a"]|18446744073709551615|false|-9223372036854775808|-1.5|1e300|0|""|"12abc"|'
        '"2024-02-29 01:02:03.5"|"12:34:56"|"q\\"\\n\\u0001\\u2028中😀"|{"a b": 1, "": 2}|1e-7|1e15|9007199254740993',
        "cast(date'2024-02-29' as json)",
        "cast(timestamp'2024-02-29 01:02:03.5' as json)",
        "cast(time'-12:34:56' as json)",
        "cast(x'00ff' as json)",
    ),
    "document": quoted(
        "varchar(60)",
        '|1|"a"|[1, 2]|{"b": 1, "a": 2, "a": 3}|{|abc|"a\\tb\\u4e2d"|"\\ud83d\\ude00"| null |1e400|"a|"\\x"|[1,]|-0|01|'
        "18446744073709551616|1.0|TRUE",
    ),
    "path": quoted(
        "varchar(30)",
        '$|$.a|$[0]|$[2][1]|$.b.a[1]|$[*]|$.*|$**.a|$[last]|$[1 to 2]|$.z|$[9]|a|$."a b"|$[last-1]|$[0][0]|$.|$[-1]|'
        " $ . b . c|$**|$[2 to 1]",
    ),
    "vector": quoted(
        "vector", "[]|[0]|[1,2,3]|[0,0,0]|[-1.5,0.1,1e10]|[3e38,3e38,3e38]|[1,2]|[1,2,4]|[1e-30,0,0]|[1048576.25]"
    ),
}

INTEGERS = ("i64", "u64")
NUMBERS = (*INTEGERS, "f64", "dec", "wide")
OTHER_NUMBERS = ("i8", "u32", "f32", "fixed", "uf64", "whole", "udec", "year", "bit", "bit64", "enum")
STRINGS = (
    *("utf8", "general", "unicode", "ai", "nopad", "mb3", "mb3general", "mb3unicode", "gbk", "chinese"),
    *("ascii", "latin", "char", "text", "bytes", "padded"),
)
TIMES = ("date", "datetime", "micros", "stamp", "stamp6")
TIMES_OF_DAY = ("time", "time6")
# One or two types for each of the types in which TiDB evaluates.
EVALUATED = (*INTEGERS, "f64", "dec", "utf8", "micros", "time6", "json")
# TiDB pushes no expression over a SET.
SCALARS = (*NUMBERS, *OTHER_NUMBERS, "utf8", "bytes", "number", "moment", *TIMES, *TIMES_OF_DAY, "json")

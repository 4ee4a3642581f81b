"""The expressions to test, by family."""

from collections.abc import Iterator
from dataclasses import replace

from .case import Case, alike, approximate, calls, crossed, infix, under
from .dates import PARTS, date_conversions, date_operands
from .tables import LAX_MODE, ZONES
from .values import EVALUATED, INTEGERS, NUMBERS, OTHER_NUMBERS, SCALARS, STRINGS, TIMES

COMPARISONS = infix("< <= > >= = != <=>")
CONSTANTS = {
    "i64": ("-1", "18446744073709551615", "1.5", "'1'", "null"),
    "u64": ("-1", "9223372036854775808"),
    "f64": ("0.1e0", "1"),
    "f32": ("0.1", "1.5e0"),
    "dec": ("0.5", "-1", "2.5e0"),
    "general": ("'A '", "'ss'", "x'61'", "'a' collate utf8mb4_bin"),
    "chinese": ("'中'",),
    "micros": ("'2023-01-31 12:30:45.5'", "date'1970-01-01'", "20181231130000"),
    "stamp6": ("timestamp'2024-03-10 03:00:00'", "'2024-11-03 01:30:00'"),
    "time6": ("time'-01:02:03'", "'24:00:00'"),
    "year": ("24", "'1970'"),
    "enum": ("'A'", "2"),
    "bit": ("b'110001'", "255"),
    "json": ("1", "'a'"),
    "vector": ("'[1,2,3]'",),
}
UNITS = (
    "microsecond second minute hour day week month quarter year second_microsecond minute_microsecond minute_second"
    " hour_microsecond hour_second hour_minute day_microsecond day_second day_minute day_hour year_month"
)


def casts_to(targets: str) -> list[str]:
    return [f"cast({{a}} as {target})" for target in targets.split("|")]


def casts() -> Iterator[Case]:
    numeric = "signed|unsigned|double|float|decimal(10,2)|decimal(65,30)|decimal(20,0)|year"
    textual = "char|char(3)|binary|binary(5)|json"
    temporal = "date|datetime|datetime(3)|datetime(6)|time|time(2)|time(6)"
    yield from crossed(casts_to(f"{numeric}|{textual}|{temporal}"), SCALARS)
    yield from crossed(casts_to("char(2)|binary(3)|char charset gbk|char charset ascii|char charset utf8"), STRINGS)
    yield from crossed(casts_to("json"), ["document", "padded"])
    yield from crossed(casts_to("char|vector|vector(3)"), ["vector"])
    yield from under(ZONES, crossed(casts_to("char|signed|datetime|time(6)|json"), ["stamp", "stamp6", "moment"]))


def comparison() -> Iterator[Case]:
    yield from alike(COMPARISONS, (*EVALUATED, "vector"))
    yield from crossed(COMPARISONS, ["i64"], ["u64"])
    yield from crossed(COMPARISONS, ["u64"], ["i64"])
    ordering = infix("< =")
    yield from alike(ordering, (*STRINGS, *OTHER_NUMBERS, "wide", "date", "stamp", "time"))
    yield from crossed(ordering, ["i64", "f32", "wide", "enum", "bit"], ["f64", "dec", "number"])
    yield from crossed(ordering, ["date", "stamp6"], ["micros", "moment"])
    yield from crossed(ordering, ["gbk", "general"], ["utf8", "bytes"])
    for name, constants in CONSTANTS.items():
        yield from crossed([*ordering, "{b} <=> {a}"], [name], constants)
    yield from under(ZONES, crossed(ordering, ["stamp6"], ["micros", "stamp", *CONSTANTS["stamp6"]]))


def choice() -> Iterator[Case]:
    types = (*EVALUATED, "wide", "f32", "general", "gbk", "bytes", "date", "stamp", "enum", "bit")
    yield from alike(["{a} in ({b}, {c})", "ifnull({a}, {b})", "coalesce({a}, {b}, {c})"], types)
    branches = ["if({c}, {a}, {b})", "case when {c} > 2 then {a} when {c} < 0 then {b} end"]
    for name in types:
        yield from crossed([*branches, "case {c} when 1 then {a} else {b} end"], [name], [name], ["small"])
    yield from crossed(["ifnull({a}, {b})", "coalesce({a}, {b})"], ["i64", "dec", "date"], ["u64", "f64", "time6"])
    yield from crossed(["{a} in ({b}, {c})"], INTEGERS, INTEGERS, INTEGERS)
    for name, constants in CONSTANTS.items():
        yield from crossed(["{a} in ({b}, {c})", "{a} not in ({b}, {c}, null)"], [name], constants[:1], constants[-1:])
    # A constant has the scale of the whole expression.
    yield from crossed(["concat(ifnull({a}, 1.5))", "concat(if({a} > 0, {a}, 2))", "concat(coalesce({a}, 0))"], ["dec"])
    yield from crossed(["if({a}, 1, 2)", "case when {a} then 1 else 2 end"], SCALARS)
    # An operand that is not needed raises no error.
    guarded = ["if({a} between -9 and 9, {a} * 4294967296, 0)", "{a} not between -9 and 9 or {a} * 4294967296 > 0"]
    yield from crossed([*guarded, "case when {a} = 0 then 0 else 1 / {a} end", "coalesce(1 + 0 * {a}, 1 / 0)"], ["i64"])


def logic() -> Iterator[Case]:
    tests = ["not {a}", "{a} is null", "{a} is true", "{a} is false", "{a} is not true", "~{a}", "{a} and 1"]
    yield from crossed(tests, SCALARS)
    yield from crossed(["{a} is null"], ["vector"])
    yield from alike(infix("and or xor"), ("small", "u64", "f64", "dec"))
    yield from crossed(infix("& | ^ << >>"), (*INTEGERS, "dec", "bit64"), INTEGERS)


def arithmetic() -> Iterator[Case]:
    operators = infix("+ - * / div %")
    yield from crossed(operators, INTEGERS, INTEGERS)
    yield from alike(operators, ("f64", "f32", "dec", "wide", "whole", "i8", "u32", "udec", "fixed"))
    yield from crossed(operators, ["dec"], ["u64", "wide"])
    yield from crossed(operators, (*NUMBERS, "number", "year", "bit", "enum", "micros", "time6"), ["3", "-0.7"])
    yield from crossed(operators, ["1", "18446744073709551615"], NUMBERS)
    yield from crossed(["-{a}"], SCALARS)
    quotients = ["{a} / {b}", "{a} / {b} * 1000000", "concat({a} / {b})"]
    increments = [f"div_precision_increment = {digits}" for digits in (0, 4, 30)]
    yield from under(increments, crossed(quotients, ["dec", "small"], ["dec"]))
    yield from under(["sql_mode = 'NO_UNSIGNED_SUBTRACTION'"], crossed(infix("-"), ["u32"], ["u32", "i8"]))


def mathematics() -> Iterator[Case]:
    yield from crossed(calls("abs ceil floor round sign sqrt"), (*NUMBERS, *OTHER_NUMBERS, "number"))
    inexact = calls("exp asin acos atan radians degrees")
    yield from approximate(crossed([*inexact, "{a} * pi()"], ["f64", "dec", "small"]))
    yield from approximate(crossed(calls("ln log log2 log10"), ["normal", "dec", "small"]))
    yield from approximate(alike(["log({a}, {b})"], ["normal", "small"]))
    yield from approximate(alike(["atan2({a}, {b})"], ["f64", "small"]))
    # Go loses bits when it reduces a huge angle, and when it builds a power from EXP, LN and repeated squares.
    yield from approximate(crossed(calls("sin cos cot"), ["dec", "small"]))
    yield from approximate(crossed(calls("sin cos cot"), ["f64"]), ulps=64)
    yield from approximate(alike(["pow({a}, {b})"], ["normal", "small"]), ulps=256)
    yield from crossed(["conv({a}, {b}, {c})"], ["number", "i64", "u64"], ["radix", "16"], ["radix", "-10"])
    yield from crossed(calls("rand"), ["i64", "u64", "small"])


def strings() -> Iterator[Case]:
    unary = calls("upper lower reverse char_length length bit_length ascii hex ltrim rtrim")
    yield from crossed(unary, (*STRINGS, "i64", "f64", "dec", "micros", "enum", "bit", "json"))
    yield from crossed(calls("hex"), ["u64", "wide"])
    yield from crossed(calls("space"), ["small", "i8"])
    yield from crossed(calls("right substring", "{a}, {b}"), ["utf8", "bytes", "gbk", "latin"], ["small", *INTEGERS])
    yield from crossed(["substring({a}, {b}, {c})"], ["utf8", "bytes", "gbk"], ["small", "i64", "2"], ["small", "i64"])
    ternary = calls("concat concat_ws replace field", "{a}, {b}, {c}")
    yield from alike([*ternary, "strcmp({a}, {b})"], STRINGS)
    yield from alike(calls("field concat", "{a}, {b}, {c}"), (*NUMBERS, "f32", "time6"))
    yield from crossed(["elt({a}, {b}, {c})"], ["small", "u64"], ["utf8", "bytes"], ["general", "'x'"])
    yield from crossed(["concat({a}, {b})"], ["gbk"], ["bytes", "x'd6d0'"])
    yield from crossed(["concat(cast({a} as char charset gbk), '中')"], ["bytes", "gbk"])


def patterns() -> Iterator[Case]:
    yield from crossed(["{a} like {b}"], (*STRINGS, "enum"), ["like", "'a%'", "'%S_'"])
    yield from crossed(["{a} like {b} escape '!'"], ["utf8", "general", "bytes"], ["like"])
    functions = calls("regexp_like regexp_substr regexp_instr", "{a}, {b}")
    functions += ["{a} regexp {b}", "regexp_replace({a}, {b}, '<\\\\1>')", "regexp_replace({a}, {b}, '-')"]
    yield from crossed(functions, ["utf8", "general"], ["regexp", "'(a|文)'"])
    yield from crossed(functions, ["gbk", "ai"], ["'(A|文)'"])
    flags = ["'i'", "'c'", "'ic'", "'ms'", "'x'", "null"]
    yield from crossed(["regexp_like(concat({a}, '\\nb'), {b}, {c})"], ["utf8", "general"], ["'^A$'", "'a.b'"], flags)
    positioned = ["regexp_substr({a}, '[a-z文]', {b}, {c})", "regexp_instr({a}, '[a-z文]', {b}, {c}, 1)"]
    positioned += ["regexp_replace({a}, '[a-z文]', '#', {b}, {c})", "regexp_instr({a}, 'B', {b}, 1, {c}, 'i')"]
    yield from crossed(positioned, ["utf8"], ["1", "2"], ["small"])
    yield from crossed(positioned, ["'ab文c'"], ["small"], ["1"])


def date_arithmetic() -> Iterator[Case]:
    def shifts(units: str, functions: str = "date_add date_sub") -> list[str]:
        return [call for unit in units.split() for call in calls(functions, f"{{a}}, interval {{b}} {unit}")]

    starts = ("i64", "f64", "dec", "moment", "micros", "time6")
    yield from crossed(shifts("day second"), starts, ["cast(2 as signed)", "1.5e0", "-1.5", "'1'"])
    yield from crossed(shifts(UNITS, "date_add"), ["datetime", "time"], ["span"])
    yield from crossed(shifts(UNITS, "date_sub"), ["date", "moment"], ["1.5", "-13"])
    yield from crossed(shifts("month second"), ["date"], ["small", "i64", "u64", "f64", "dec"])
    yield from under(ZONES, crossed(shifts("hour day"), ["stamp6", "datetime"], ["1"]))


def times() -> Iterator[Case]:
    yield from under(ZONES, crossed(PARTS, ["stamp6", "micros"]))
    yield from crossed(["week({a}, {b})"], ["date"], ["small", *map(str, range(8))])
    yield from alike(["datediff({a}, {b})"], TIMES)
    yield from crossed(["date_format({a}, {b})"], ["micros", "date", "stamp6"], ["format", "'%x%v %X%V %j %D %W'"])
    yield from crossed(["makedate({a}, {b})"], ["small", "year", "i64"], ["small", "i64"])
    yield from crossed(
        ["maketime({a}, {b}, {c})"], ["small", *INTEGERS], ["small", "59"], ["small", "dec", "59.9999e0"]
    )
    yield from crossed(["from_days({a})", "from_days({a} % 4000000)", "from_days({a} + 365)"], ["small", "u32"])
    yield from crossed(["datediff(sysdate(), {a}) > 0", "datediff(sysdate(3), {a}) > 0"], ["datetime"])


def json() -> Iterator[Case]:
    yield from crossed(calls("json_type json_unquote json_length json_valid"), ["json", "document"])
    yield from crossed(calls("json_valid json_array"), SCALARS)
    yield from crossed(["json_object({a}, {b}, 'a', 1)"], ["ascii", "'k'"], EVALUATED)
    yield from crossed(calls("json_extract json_length json_remove", "{a}, {b}"), ["json"], ["path", "'$.b'"])
    yield from crossed(calls("json_extract json_remove", "{a}, {b}, '$[0]'"), ["json"], ["path"])
    edits = calls("json_set json_insert json_replace json_array_append", "{a}, {b}, {c}")
    yield from crossed(edits, ["json"], ["path"], ["json"])
    yield from crossed(edits, ["json"], ["'$.a'", "'$[1]'"], ["dec", "utf8", "null"])
    yield from alike(calls("json_merge json_merge_patch json_contains", "{a}, {b}"), ["json"])
    yield from alike(calls("json_merge json_merge_patch", "{a}, {b}, {c}"), ["json"])
    yield from crossed(["json_contains({a}, '1', {b})", "{a} ->> '$[1]' = {b}"], ["json"], ["path"])
    yield from crossed(["{a} member of ({b})"], ["json", "small", "utf8", "f64"], ["json"])


def vectors() -> Iterator[Case]:
    yield from crossed(calls("vec_dims vec_as_text vec_l2_norm"), ["vector"])
    distances = calls("vec_l1_distance vec_l2_distance vec_cosine_distance vec_negative_inner_product", "{a}, {b}")
    yield from crossed(distances, ["vector"], ["vector", "'[1,2,3]'"])


def other() -> Iterator[Case]:
    yield from crossed(calls("crc32 md5 sha1 uncompressed_length"), ["utf8", "bytes", "gbk", "text", "i64"])
    yield from crossed(["length(concat(uuid(), {a}))", "concat(uuid(), {a}) like '________-____-1___-%'"], ["small"])


def writes() -> Iterator[Case]:
    conversions = crossed(casts_to("signed|unsigned|double|decimal(10,2)|char(2)|datetime|time"), ["number", "i64"])
    divisions = crossed(["1 / {a}", "1 div {a}", "1 % {a}"], ["small", "dec", "f32"])
    dates = crossed(["date_add({a}, interval 1 day)", "dayofyear({a})"], ["datetime", "moment"])
    for case in under(["", f"sql_mode = '{LAX_MODE}'"], [*conversions, *divisions, *dates]):
        yield replace(case, is_write=True)


FAMILIES = {
    family.__name__: family
    for family in (
        *(casts, comparison, choice, logic, arithmetic, mathematics, strings, patterns),
        *(date_arithmetic, times, date_operands, date_conversions, json, vectors, other, writes),
    )
}

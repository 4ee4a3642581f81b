"""The scalar signatures that TiDB pushes, and those that the stores have evaluated."""

import re
from collections.abc import Iterator

# Braces multiply out, as in a shell. N and T stand for the numeric types and for all but vectors.
PUSHED = """
    Cast{T}As{T} CastVectorFloat32As{String,VectorFloat32}
    {LT,LE,GT,GE,EQ,NE,NullEQ}{T,VectorFloat32}
    {In,If,IfNull,CaseWhen,Coalesce}{T}
    Logical{And,Or,Xor} UnaryNot{N,JSON} {N,String,Time,Duration,VectorFloat32}IsNull {N}Is{True,TrueWithNull,False}
    Bit{And,Or,Xor,Neg}Sig {Left,Right}Shift
    {Plus,Minus,Multiply,UnaryMinus}{N} MultiplyIntUnsigned {Divide,Mod}{Real,Decimal} IntDivide{Int,Decimal}
    ModInt{Signed,Unsigned}{Signed,Unsigned}
    Abs{N,UInt} {Ceil,Floor}{Int,Dec}To{Int,Dec} {Ceil,Floor}Real Round{Int,Dec,Real} Log{1Arg,2Args,2,10}
    Atan{1Arg,2Args} Sqrt Sign Exp Pow Sin Asin Cos Acos Cot Radians Degrees PI Conv RandWithSeedFirstGen
    {Upper,Lower,Reverse,Right,CharLength,Substring2Args,Substring3Args}{,UTF8} Length BitLength Concat ConcatWS
    Replace ASCII Hex{Str,Int}Arg LTrim RTrim Strcmp Space Elt Field{Int,Real,String} {To,From}Binary LikeSig
    Regexp{Like,Substr,InStr,Replace}Sig
    {Add,Sub}Date{N,String,Datetime,Duration}{N,String} {Add,Sub}DateDuration{N,String}Datetime
    Date DateDiff DateFormatSig Year Month MonthName DayOf{Month,Week,Year} Week{WithMode,WithoutMode,OfYear}
    Hour Minute Second MicroSecond MakeDate MakeTime TimeToSec FromDays SysDate{With,Without}Fsp
    UnixTimestamp{Int,Dec} FromUnixTime{1,2}Arg TimestampDiff StrToDate{Date,Datetime,Duration}
    Json{Type,Extract,Unquote,Object,Array,ArrayAppend,Merge,MergePatch,Set,Insert,Replace,Remove,Length}Sig
    Json{Contains,MemberOf}Sig JsonValid{Json,String,Others}Sig
    Vec{Dims,AsText,L2Norm,L1Distance,L2Distance,CosineDistance,NegativeInnerProduct}Sig
    CRC32 MD5 SHA1 UncompressedLength UUID
"""
ABBREVIATIONS = {"N": "Int,Real,Decimal", "T": "Int,Real,Decimal,String,Time,Duration,Json"}
# TiDB folds PI() to a constant, and gives CEIL and FLOOR of an integer an integer type.
UNREACHABLE = {"PI", "CeilIntToDec", "FloorIntToDec"}


def _expand(pattern: str) -> Iterator[str]:
    braces = re.search(r"\{(.*?)\}", pattern)
    if not braces:
        yield pattern
        return
    for choice in ",".join(ABBREVIATIONS.get(word, word) for word in braces[1].split(",")).split(","):
        yield from _expand(pattern[: braces.start()] + choice + pattern[braces.end() :])


SIGNATURES = {signature for pattern in PUSHED.split() for signature in _expand(pattern)}


def evaluated(metrics: str) -> set[str]:
    counters = re.findall(
        r'^basalt_coprocessor_signatures_total\{.*?signature="(\w+)".*\} [1-9]', metrics, re.MULTILINE
    )
    return SIGNATURES.intersection(counters)

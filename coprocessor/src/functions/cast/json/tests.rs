use super::*;
use crate::column::Value;
use crate::functions::testing::{call, decimal, field, int, real, string, uint, unsigned};
use crate::types::SqlType::{Date, DateTime, Decimal, Double, LongLong};

fn sized(tp: SqlType, flen: i32, decimal: i32) -> FieldType {
    FieldType { flen, decimal, ..field(tp) }
}

fn from_json(sig: Sig, result: FieldType, value: &Json) -> String {
    call(sig, result, &[(field(SqlType::Json), Value::Json(value.as_ref()))])
}

/// 2020-01-02 03:04:05.678
fn time() -> Time {
    Time::from_bits(2020 << 50 | 1 << 46 | 2 << 41 | 3 << 36 | 4 << 30 | 5 << 24 | 678_000 << 4 | 6).expect("a time")
}

#[test]
fn casts_from_json_match_tidb() {
    let cases = [
        (Sig::CastJsonAsInt, field(LongLong), "true", "1"),
        (Sig::CastJsonAsInt, field(LongLong), "null", "0 (warning 1292)"),
        (Sig::CastJsonAsInt, field(LongLong), "2.5", "2"),
        (Sig::CastJsonAsInt, field(LongLong), "18446744073709551615", "9223372036854775807 (warning 1690)"),
        (Sig::CastJsonAsInt, field(LongLong), r#""-1.5x""#, "-2 (warning 1292)"),
        (Sig::CastJsonAsInt, field(LongLong), "1e30", "9223372036854775807 (warning 1690)"),
        (Sig::CastJsonAsInt, unsigned(), "-1", "18446744073709551615"),
        (Sig::CastJsonAsInt, unsigned(), "-1.5", "18446744073709551614 (warning 1690)"),
        (Sig::CastJsonAsInt, unsigned(), r#""18446744073709551615""#, "18446744073709551615"),
        (Sig::CastJsonAsReal, field(Double), r#""1.5x""#, "1.5 (warning 1292)"),
        (Sig::CastJsonAsReal, field(Double), "[1]", "0 (warning 1292)"),
        (Sig::CastJsonAsReal, field(Double), "false", "0"),
        (Sig::CastJsonAsDecimal, sized(Decimal, 5, 1), "1.25", "1.3 (warning 1292)"),
        (Sig::CastJsonAsDecimal, sized(Decimal, 5, 1), "1e100", "9999.9 (warning 1690) (warning 1690)"),
        (Sig::CastJsonAsDecimal, sized(Decimal, 5, 1), r#""1x""#, "1.0 (warning 1265)"),
        (Sig::CastJsonAsDecimal, sized(Decimal, 5, 1), "{}", "0.0 (warning 1292)"),
        (Sig::CastJsonAsString, sized(SqlType::String, 3, 0), "1", "1"),
        (Sig::CastJsonAsString, sized(SqlType::String, 3, 0), "[1,2]", "[1, (warning 1406)"),
        (Sig::CastJsonAsTime, sized(Date, 10, 0), r#""2020-01-02 03:04:05""#, "2020-01-02"),
        (Sig::CastJsonAsTime, sized(Date, 10, 0), r#""x""#, "NULL (warning 1292)"),
        (Sig::CastJsonAsTime, sized(Date, 10, 0), "20200102", "NULL (warning 1292)"),
        (Sig::CastJsonAsTime, sized(DateTime, 21, 1), r#""2020-01-02 03:04:05.67""#, "2020-01-02 03:04:05.7"),
        (Sig::CastJsonAsDuration, sized(SqlType::Duration, 12, 1), r#""1:2:3.45""#, "01:02:03.5"),
        (Sig::CastJsonAsDuration, sized(SqlType::Duration, 12, 1), r#""900:00:00""#, "838:59:59.0 (warning 1292)"),
        (Sig::CastJsonAsDuration, sized(SqlType::Duration, 12, 1), "1", "NULL (warning 1292)"),
    ];
    for (sig, result, text, expected) in cases {
        assert_eq!(from_json(sig, result, &Json::parse(text.as_bytes()).expect("JSON")), expected, "{sig:?} {text}");
    }
}

#[test]
fn temporal_json_values_convert() {
    let cases: [(Sig, FieldType, Json, &str); 4] = [
        (Sig::CastJsonAsTime, sized(DateTime, 21, 1), time().into(), "2020-01-02 03:04:05.6"),
        (Sig::CastJsonAsTime, sized(Date, 10, 0), time().into(), "2020-01-02"),
        (Sig::CastJsonAsDuration, sized(SqlType::Duration, 12, 1), time().into(), "03:04:05.6"),
        (Sig::CastJsonAsTime, sized(DateTime, 21, 1), time().to_duration().into(), "2024-01-02 03:04:05.7"),
    ];
    for (sig, result, value, expected) in cases {
        assert_eq!(from_json(sig, result, &value), expected);
    }
}

#[test]
fn casts_to_json_depend_on_the_declared_types() {
    let boolean = FieldType { flags: FieldFlags::BOOLEAN, ..field(LongLong) };
    let cases = [
        (Sig::CastIntAsJson, int(-1), "-1"),
        (Sig::CastIntAsJson, uint(u64::MAX), "18446744073709551615"),
        (Sig::CastIntAsJson, (boolean, Value::Int(1)), "true"),
        (Sig::CastRealAsJson, real(1e21), "1e+21"),
        (Sig::CastDecimalAsJson, decimal("1.50"), "1.5"),
        (Sig::CastStringAsJson, string("[1]"), r#""[1]""#),
        (Sig::CastStringAsJson, (sized(SqlType::String, 2, 0), Value::String(b"a")), r#""base64:type254:YQA=""#),
        (Sig::CastStringAsJson, (sized(SqlType::String, i32::MAX, 0), Value::String(b"a")), "error 1301"),
        (Sig::CastTimeAsJson, (field(DateTime), Value::Time(time())), r#""2020-01-02 03:04:05.678000""#),
        (
            Sig::CastDurationAsJson,
            (field(SqlType::Duration), Value::Duration(time().to_duration())),
            r#""03:04:05.678000""#,
        ),
    ];
    for (sig, arg, expected) in cases {
        assert_eq!(call(sig, field(SqlType::Json), &[arg]), expected);
    }
    let parsing = FieldType { flags: FieldFlags::PARSE_TO_JSON, ..field(SqlType::Json) };
    assert_eq!(call(Sig::CastStringAsJson, parsing.clone(), &[string("[1,2]")]), "[1, 2]");
    assert_eq!(call(Sig::CastStringAsJson, parsing, &[string("[1,")]), "error 3140");
}

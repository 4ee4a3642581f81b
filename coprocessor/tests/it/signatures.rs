//! Calls every scalar function with random field types and edge values.

use std::collections::BTreeSet;

use base::Prng;
use coprocessor::signatures;
use coprocessor::types::{Decimal, Json};
use proto::tipb::{DagRequest, EncodeType, Expr, ExprType, FieldType, ScalarFuncSig as Sig};
use test_plans::*;

use crate::support::{error_of, pick};

/// The MySQL type codes of each `EvalType`, under the name that errors use for it. A *kind* is an index into this
/// table.
const TYPES: [(&str, &[i32]); 8] = [
    ("Int", &[8, 8, 8, 1, 13, 16, 247]),
    ("Real", &[5, 4]),
    ("Decimal", &[246]),
    ("String", &[15, 253, 254, 252]),
    ("Time", &[12, 10, 7]),
    ("Duration", &[11]),
    ("Json", &[245]),
    ("Vector", &[225]),
];

#[rustfmt::skip]
const INTS: &[i64] = &[
    0, 1, -1, 2, 7, 10, 36, -36, 64, 92, 366, 9999, 3_652_424, 8_385_959, 20_240_229, 99_991_231_235_959, 1 << 31, -(1 << 31),
    1 << 32, i64::MAX, i64::MIN, i64::MIN + 1,
];
const REALS: &[f64] =
    &[0.0, -0.0, 0.5, -1.5, 59.999_999_9, 2e7, 9.3e18, -9.3e18, 1e65, 1e81, 5e-324, f64::MAX, f64::MIN];
#[rustfmt::skip]
const STRINGS: &[&[u8]] = &[
    b"", b" ", b"a", b"\xFF\xC3", b"\xC3\x9F\xF0\x9F\x98\x80 ", b"-", b"1e400", b"-1e-400", b"1e99999999999999999999", b".5x",
    b"99999999999999999999999", b"-9223372036854775808", b"0000-00-00", b"9999-12-31 23:59:59.9999999", b"2024-02-30",
    b"-838:59:59.9", b"1 2:3:4.5", b"9999999999999999999:1", b"2024-01-01T00:00:00+14:00", b"%a%b%D%j%U%V%X%x%v%W%M%r%f%",
    b"$", b"$[0]", b"$.a", b"$**.a", b"$[last-9]", b"$[4294967295]", b"(a*)*|\\", b"(a)|", b"\\1$9", b"i", b"[1,2]", b"\"\\u",
    b"%Y%m%d%@%.%#%r%p", b"%T.%f %h", b"ffffffff-ffff-1fff-ffff-ffffffffffff",
];
const UNITS: &[&str] =
    &["MICROSECOND", "SECOND", "HOUR", "DAY", "WEEK", "QUARTER", "YEAR", "YEAR_MONTH", "DAY_MICROSECOND"];

fn random_field(prng: &mut Prng, kind: usize) -> FieldType {
    let is_plain = prng.one_in(2);
    FieldType {
        tp: pick(prng, TYPES[kind].1),
        flag: prng.next_u64() as u32,
        flen: if is_plain { -1 } else { pick(prng, &[0, 1, 10, 65, 66, 255, 300, -2, i32::MAX, i32::MIN]) },
        decimal: if is_plain { -1 } else { pick(prng, &[0, 1, 6, 7, 30, 31, 82, 300, -2, i32::MAX, i32::MIN]) },
        // Supported collations of every order and most character sets. The positive id is of the old framework.
        collate: pick(prng, &[-63, -46, -45, -224, -255, -87, -28, -249, -248, -47, -65, 46]),
        elems: vec!["a".into(), "b".into()],
        ..Default::default()
    }
}

fn random_decimal(prng: &mut Prng) -> Vec<u8> {
    let (nines, mut bytes) = (|count| "9".repeat(count), Vec::new());
    let texts = ["0", "-0.5", "1.50", "20240229.5", "-9223372036854775808.5"].map(String::from);
    let long = [nines(65), format!("-{}.{}", nines(35), nines(30)), format!("0.{}1", "0".repeat(29))];
    let decimal: Decimal = pick(prng, &[&texts[..], &long].concat()).parse().expect("a decimal");
    decimal.encode(None, &mut bytes).expect("in range");
    bytes
}

fn random_time(prng: &mut Prng) -> u64 {
    let (year, month, day) =
        (pick(prng, &[0, 1, 1970, 2024, 9999]), pick(prng, &[0, 1, 2, 12]), pick(prng, &[0, 1, 31]));
    ((year * 13 + month) << 5 | day) << 41 | pick(prng, &[0, 23 << 36 | 59 << 30 | 59 << 24 | 999_999])
}

fn random_json(prng: &mut Prng) -> Vec<u8> {
    let texts = ["null", "true", "-1", "18446744073709551615", "1e308", "\"1\"", "[]", "{}", r#"[1,{"a":[2,null]}]"#];
    let mut bytes = Vec::new();
    Json::parse(pick(prng, &texts).as_bytes()).expect("JSON").as_ref().encode(&mut bytes);
    bytes
}

fn random_constant(prng: &mut Prng, kind: usize, is_unit: bool) -> Expr {
    let (tp, val) = match TYPES[kind].0 {
        _ if prng.one_in(20) => (ExprType::Null, Vec::new()),
        "Int" => (ExprType::Int64, ordered(pick(prng, INTS)).into()),
        "Real" => {
            let bits = pick(prng, REALS).to_bits();
            (ExprType::Float64, if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }.to_be_bytes().into())
        }
        "Decimal" => (ExprType::MysqlDecimal, random_decimal(prng)),
        "String" if is_unit => (ExprType::Bytes, pick(prng, UNITS).into()),
        "String" => (ExprType::Bytes, pick(prng, STRINGS).into()),
        "Time" => (ExprType::MysqlTime, random_time(prng).to_be_bytes().into()),
        "Duration" => {
            let nanos = pick(prng, &[0, -1000, 86_399_999_999_000, 3_020_399_000_000_000, -3_020_399_000_000_000]);
            (ExprType::MysqlDuration, ordered(nanos).into())
        }
        "Json" => (ExprType::MysqlJson, random_json(prng)),
        _ => {
            let (len, value) = (prng.below(3) as u32, pick(prng, &[0.0, -1.0, f32::MAX]));
            (ExprType::TiDbVectorFloat32, [&len.to_le_bytes()[..], &value.to_le_bytes().repeat(len as usize)].concat())
        }
    };
    leaf(tp, &val, random_field(prng, kind))
}

/// Calls a function with constants or columns of the `kinds`. Returns the error, if any.
fn call_randomly(prng: &mut Prng, store: &Store, sig: Sig, result: usize, kinds: &[usize]) -> String {
    let has_unit = sig.as_str_name().starts_with("AddDate") || sig.as_str_name().starts_with("SubDate");
    let is_unit = |at| has_unit && at == 2 || sig == Sig::TimestampDiff && at == 0;
    let constants: Vec<Expr> =
        kinds.iter().enumerate().map(|(at, kind)| random_constant(prng, *kind, is_unit(at))).collect();
    let arg = |(constant, at): (&Expr, i64)| if prng.one_in(2) { input(at) } else { constant.clone() };
    let args: Vec<Expr> = constants.iter().zip(0..).map(arg).collect();
    let function = Expr { field_type: Some(random_field(prng, result)), ..call(sig, INT, &args) };
    let plan = DagRequest {
        // 0 is a strict statement, 1 ignores truncation, and 8 is an INSERT.
        flags: pick(prng, &[SELECT, SELECT, 0, 1, 8]),
        time_zone_offset: pick(prng, &[0, -43_200, 50_400]),
        encode_type: pick(prng, &[EncodeType::TypeDefault, EncodeType::TypeChunk]).into(),
        max_allowed_packet: Some(4096),
        ..dag(vec![table_scan(&[], &[], false), projection(constants), projection(vec![function])], 1)
    };
    std::panic::catch_unwind(|| error_of(store, &plan)).unwrap_or_else(|_| format!("panic: {:?}", plan.executors))
}

/// Searches for a result kind and `arity` argument kinds that a function accepts. Each type error names the expected
/// kind, which the next attempt uses.
fn accepted_types(prng: &mut Prng, store: &Store, sig: Sig, arity: usize) -> Option<(usize, Vec<usize>)> {
    let (mut result, mut kinds) = (0, vec![0; arity]);
    let kind_after =
        |error: &str, text: &str| TYPES.iter().position(|(name, _)| error.contains(&format!("{text} {name}")));
    for _ in 0..200 {
        let error = call_randomly(prng, store, sig, result, &kinds);
        let is_in_arguments = error.starts_with(sig.as_str_name());
        match (kind_after(&error, "operand of type"), kind_after(&error, ", got")) {
            (Some(wanted), Some(found)) if is_in_arguments => {
                let suspects: Vec<usize> = (0..arity).filter(|at| kinds[*at] == found).collect();
                kinds[*prng.pick(&suspects)?] = wanted;
            }
            (Some(_), Some(found)) => result = found,
            _ if error.is_empty()
                && (0..3).all(|_| !call_randomly(prng, store, sig, result, &kinds).contains("operand")) =>
            {
                return Some((result, kinds));
            }
            _ if is_in_arguments && error.contains("argument") => return None,
            _ => {}
        }
    }
    None
}

#[test]
fn the_386_signatures_of_tidb_are_declared_once_each() {
    assert_eq!((signatures().count(), signatures().collect::<BTreeSet<_>>().len()), (386, 386));
}

#[test]
fn no_function_panics() {
    let store = Store::from_iter((0..2).map(|id| (row_key(id), row_v1(&[]))));
    let mut failures = Vec::new();
    for sig in signatures() {
        let prng = &mut Prng::new(sig as u64);
        let shapes: Vec<_> = (0..=6).filter_map(|arity| accepted_types(prng, &store, sig, arity)).collect();
        if shapes.is_empty() {
            failures.push(format!("{sig:?} accepted no call"));
            continue;
        }
        let call = |round: u32| {
            let (result, mut kinds) = pick(prng, &shapes);
            if round.is_multiple_of(10) {
                kinds = (0..prng.below(5)).map(|_| prng.below(8) as usize).collect();
            }
            call_randomly(prng, &store, sig, result, &kinds)
        };
        failures.extend(
            (0..300).map(call).find(|error| error.starts_with("panic")).map(|error| format!("{sig:?} {error}")),
        );
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

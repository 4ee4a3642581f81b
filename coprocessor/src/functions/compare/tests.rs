use base::Prng;

use super::Sig;
use crate::column::Value;
use crate::functions::testing::{Arg, call, decimal, field, int, null, real, string, uint};
use crate::types::{Collation, FieldType, Json, SqlType};

fn test(sig: Sig, args: &[Arg<'_>]) -> String {
    call(sig, field(SqlType::LongLong), args)
}

#[test]
fn integers_compare_by_value_whatever_their_signedness() {
    let signed = [i64::MIN, -1, 0, 1, i64::MAX].map(|value| (int(value), i128::from(value)));
    let unsigned = [0, 1, 1 << 63, u64::MAX].map(|value| (uint(value), i128::from(value)));
    let values = [&signed[..], &unsigned].concat();
    for ((left, a), (right, b)) in values.iter().flat_map(|left| values.iter().map(move |right| (left, right))) {
        let sigs = [Sig::LtInt, Sig::LeInt, Sig::GtInt, Sig::GeInt, Sig::EqInt, Sig::NeInt, Sig::NullEqInt, Sig::InInt];
        for (sig, expected) in sigs.into_iter().zip([a < b, a <= b, a > b, a >= b, a == b, a != b, a == b, a == b]) {
            assert_eq!(test(sig, &[left.clone(), right.clone()]), u8::from(expected).to_string(), "{sig:?} {a} {b}");
        }
    }
}

#[test]
fn other_types_and_null() {
    let cases = [
        (Sig::EqInt, vec![int(1), null()], "NULL"),
        (Sig::NullEqInt, vec![int(1), null()], "0"),
        (Sig::NullEqTime, vec![null(), null()], "1"),
        (Sig::EqReal, vec![real(0.0), real(-0.0)], "1"),
        (Sig::LtReal, vec![real(-1.5), real(1e-300)], "1"),
        (Sig::EqDecimal, vec![decimal("1.50"), decimal("1.5")], "1"),
        (Sig::InDecimal, vec![decimal("2"), decimal("3"), decimal("2.00"), decimal("-1")], "1"),
        (Sig::InReal, vec![real(-0.0), real(f64::NAN), real(3.0), real(0.0)], "1"),
        (Sig::EqInt, vec![int(1)], "plan error: EQInt: argument 2 is missing"),
        (Sig::InInt, vec![], "plan error: InInt: argument 1 is missing"),
    ];
    for (sig, args, expected) in cases {
        assert_eq!(test(sig, &args), expected, "{sig:?} {args:?}");
    }
}

#[test]
fn json_numbers_are_equal_within_a_tolerance() {
    let documents = ["1", "1.000000001", "[1]"].map(|text| Json::parse(text.as_bytes()).expect("JSON"));
    let json = |index: usize| (field(SqlType::Json), Value::Json(documents[index].as_ref()));
    assert_eq!(test(Sig::EqJson, &[0, 1].map(json)), "1");
    assert_eq!(test(Sig::LtJson, &[0, 2].map(json)), "1");
    assert_eq!(test(Sig::InJson, &[0, 2, 2, 1].map(json)), "1");
}

#[test]
fn strings_use_the_collation_of_the_function() {
    // The collations are `binary`, `utf8mb4_bin` and `utf8mb4_general_ci`. `padded` says whether one ignores trailing
    // spaces, and `folded` whether it ignores case.
    for (id, padded, folded) in [(-63, "0", "0"), (-46, "1", "0"), (-45, "1", "1")] {
        let result = FieldType { collation: Collation::from_id(id).expect("a collation"), ..field(SqlType::LongLong) };
        assert_eq!(call(Sig::EqString, result.clone(), &[string("a "), string("a")]), padded);
        assert_eq!(call(Sig::InString, result, &["a", "b", "C", "B", "A"].map(string)), folded);
    }
}

#[test]
fn in_agrees_with_a_linear_search() {
    let mut prng = Prng::new(1);
    for _ in 0..500 {
        let count = prng.range(2, 12);
        let values: Vec<_> = (0..count).map(|_| (!prng.one_in(8)).then(|| prng.below(16) as i64 - 8)).collect();
        let expected = match &values[..] {
            [needle @ Some(_), items @ ..] if items.contains(needle) => "1",
            _ if values.contains(&None) => "NULL",
            _ => "0",
        };
        let args: Vec<_> = values.iter().map(|value| value.map_or_else(null, int)).collect();
        assert_eq!(test(Sig::InInt, &args), expected, "{values:?}");
    }
}

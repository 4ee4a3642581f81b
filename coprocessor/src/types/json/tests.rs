use base::Prng;

use super::binary::tag;
use super::{Json, JsonRef, Modification, Path, code};
use crate::types::{Duration, Time};

fn json(text: &str) -> Json {
    Json::parse(text.as_bytes()).expect("valid JSON")
}

fn random_document(prng: &mut Prng, depth: u64) -> Json {
    let children = |prng: &mut Prng| (0..prng.below(4)).map(|_| random_document(prng, depth - 1)).collect::<Vec<_>>();
    match prng.below(if depth == 0 { 8 } else { 16 }) {
        0 => JsonRef::NULL.into(),
        1 => prng.one_in(2).into(),
        2 => (prng.next_u64() as i64 >> prng.below(64)).into(),
        3 => (prng.unit() * 10f64.powi(prng.below(60) as i32 - 30)).into(),
        4 => Json::string(["", "a\"\\", "\0\n\u{2028}é😀"][prng.below(3) as usize].as_bytes()),
        5 => Json::opaque(15, &[0xff, 0]),
        6 => Time::from_bits(2020 << 50 | 1 << 46 | 2 << 41).expect("a time").into(),
        7 => Duration::new(-1000, 6).expect("a duration").into(),
        8..12 => Json::array(children(prng).iter().map(Json::as_ref)).expect("an array"),
        _ => Json::object([&b""[..], b"a", b"b"].into_iter().zip(children(prng).iter().map(Json::as_ref)))
            .expect("an object"),
    }
}

#[test]
fn the_binary_form_is_tidbs() {
    let expected = "01010000002100000013000000010003140000006b010000000d0000000401000000";
    assert_eq!(hex::encode(json(r#"{"k":[true]}"#).0), expected);
}

#[test]
fn text_is_normalized() {
    let cases: [(&[u8], &str); 5] = [
        (b" [1.0,1e20, 1E21,1e-7,-0,-0.0]\n", "[1, 100000000000000000000, 1e+21, 1e-7, 0, -0]"),
        (br#"{"b":1,"aa":{},"b":[ ]}"#, r#"{"aa": {}, "b": []}"#),
        (br#""\b\/\t\u00e9\ud83d\ude00\ud83dx\u2028""#, "\"\\u0008/\\té😀\u{fffd}x\\u2028\""),
        (b"\"\xe2\x82\"", "\"\u{fffd}\u{fffd}\""),
        (b"[18446744073709551615,18446744073709551616]", "[18446744073709551615, 18446744073709552000]"),
    ];
    for (text, expected) in cases {
        assert_eq!(Json::parse(text).expect("valid JSON").as_ref().to_string(), expected);
    }
}

#[test]
fn bad_text_is_refused() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let code_of = |text: &str| Json::parse(text.as_bytes()).err().and_then(|error| error.code());
    for text in ["", "01", "1.", "[1,]", "{1:2}", "1 2", "\"\n\"", "\"\\x\"", "TRUE", "1e999", "["] {
        assert_eq!(code_of(text), Some(code::INVALID_TEXT), "{text}");
    }
    assert_eq!(code_of(&nested(101)), None);
    assert_eq!(code_of(&nested(102)), Some(code::TOO_DEEP));
    assert_eq!(code_of(&nested(100_000)), Some(code::TOO_DEEP));
    assert_eq!(code_of(&format!("{{\"{}\":1}}", "k".repeat(1 << 16))), Some(code::KEY_TOO_LONG));
}

#[test]
fn documents_survive_both_forms_and_mutations_never_panic() {
    let paths = ["$**[0]", "$.a[last]", "$[1]"].map(|text| Path::parse(text.as_bytes()).expect("a path"));
    for seed in 0..3000 {
        let mut prng = Prng::new(seed);
        let document = random_document(&mut prng, 3);
        assert!(JsonRef::decode(&mut &document.0[..]).expect("well formed").compare(document.as_ref()).is_eq());
        let text = document.as_ref().to_string();
        assert_eq!(json(&text).as_ref().to_string(), text, "seed {seed}");

        let (mut bytes, mut text) = (document.0.clone(), text.into_bytes());
        let position = prng.below(bytes.len() as u64) as usize;
        bytes[position] = prng.next_u64() as u8 >> prng.below(8);
        if let Ok(value) = JsonRef::decode(&mut &bytes[..]) {
            assert!(super::is_valid(value.to_string().as_bytes()) || value.to_string().contains("NaN"), "seed {seed}");
            let derived = [
                value.extract(&paths).map(|found| found.unwrap_or(value.into())),
                value.modify(&paths[1], value, Modification::Set),
                value.remove(&paths[2]),
                value.merge_patch(document.as_ref()),
                Json::merge(&[value, document.as_ref()]),
            ];
            assert!(derived.into_iter().all(|result| JsonRef::decode(&mut &result.expect("no error").0[..]).is_ok()));
        }
        let position = prng.below(text.len() as u64) as usize;
        text[position] = *prng.pick(b"[]{}\",:\\ue0- \xff").expect("not empty");
        assert!(Json::parse(&text).is_err() || super::is_valid(&text), "seed {seed}");
    }
}

#[test]
fn overlapping_and_deep_values_are_refused() {
    let mut shared = json("[[1], [1]]").0;
    shared.copy_within(9..14, 14);
    assert!(JsonRef::decode(&mut &shared[..]).is_err());
    let cyclic = [tag::ARRAY, 1, 0, 0, 0, 13, 0, 0, 0, tag::ARRAY, 0, 0, 0, 0];
    assert!(JsonRef::decode(&mut &cyclic[..]).is_err());
    let deep = (0..300).fold(json("1"), |inner, _| Json::array([inner.as_ref()]).expect("an array"));
    assert!(JsonRef::decode(&mut &deep.0[..]).is_err());
}

#[test]
fn values_are_ordered_by_kind_and_then_by_contents() {
    let texts = r#"null -1 1 1.000000001 9007199254740992.0 9007199254740993 18446744073709551615 "" "a" {"b":9}
        {"a":1,"b":1} {"a":2,"b":0} [] [1] [1,0] [2] false true"#;
    let values: Vec<_> = texts.split_whitespace().map(json).collect();
    let group_key = |value: &Json| {
        let mut key = Vec::new();
        value.as_ref().write_group_key(&mut key);
        key
    };
    for (i, left) in values.iter().enumerate() {
        for (j, right) in values.iter().enumerate() {
            assert_eq!(left.as_ref().compare(right.as_ref()), i.cmp(&j), "{i} {j}");
            assert_eq!(group_key(left) == group_key(right), i == j, "{i} {j}");
        }
    }
    assert_eq!(group_key(&json(r#"{"a":[3]}"#)), group_key(&json(r#"{"a":[3.0]}"#)));
}

#[test]
fn long_paths_need_neither_a_deep_stack_nor_exponential_time() {
    let extract = |document: &Json, legs: String| {
        let path = Path::parse(format!("${legs}").as_bytes()).expect("a path");
        document.as_ref().extract(&[path]).expect("no error").map(|found| found.as_ref().to_string())
    };
    assert_eq!(extract(&json("1"), "[0 to 0]".repeat(100_000)).as_deref(), Some("[1]"));
    let nested = json(&("[".repeat(100) + "1" + &"]".repeat(100)));
    assert_eq!(extract(&nested, "**[0]".repeat(50) + ".a"), None);
}

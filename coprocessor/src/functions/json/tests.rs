use super::Sig;
use crate::column::Value;
use crate::functions::testing::{call, field, int, string};
use crate::types::{Json, SqlType};

const DOC: &str = r#"{"a": [1, {"a": 2}], "b": null}"#;

/// An argument is `NULL`, a path, a string after an apostrophe, or JSON text.
fn run(sig: Sig, args: &[&str]) -> String {
    let documents: Vec<_> = args.iter().map(|text| Json::parse(text.as_bytes())).collect();
    let args = args.iter().zip(&documents).map(|(text, document)| match document {
        Ok(document) => (field(SqlType::Json), Value::Json(document.as_ref())),
        Err(_) if *text == "NULL" => (field(SqlType::Null), Value::Null),
        Err(_) => string(text.trim_prefix('\'')),
    });
    call(sig, field(SqlType::Json), &args.collect::<Vec<_>>())
}

#[test]
fn functions_match_tidb() {
    let cases: &[(Sig, &[&str], &str)] = &[
        (Sig::JsonExtractSig, &[DOC, "$.a[last].a"], "2"),
        (Sig::JsonExtractSig, &[DOC, r#"$ . "\u0061" [ 0 ]"#], "1"),
        (Sig::JsonExtractSig, &[DOC, "$.b[0]"], "null"),
        (Sig::JsonExtractSig, &[DOC, "$.b[last]"], "NULL"),
        (Sig::JsonExtractSig, &[DOC, "$.c"], "NULL"),
        (Sig::JsonExtractSig, &[DOC, "$.*"], r#"[[1, {"a": 2}], null]"#),
        (Sig::JsonExtractSig, &[DOC, "$**.a"], r#"[[1, {"a": 2}], 2]"#),
        (Sig::JsonExtractSig, &[DOC, "$.a**[0]"], r#"[1, {"a": 2}, 2]"#),
        (Sig::JsonExtractSig, &[DOC, "$.a[0 to 9]"], r#"[1, {"a": 2}]"#),
        (Sig::JsonExtractSig, &[DOC, "$.a[last-5 to 1]"], "NULL"),
        (Sig::JsonExtractSig, &[DOC, "$.a[1 to 0]"], "error 3143"),
        (Sig::JsonExtractSig, &[DOC, "$**"], "error 3143"),
        (Sig::JsonExtractSig, &[DOC, "$.1"], "error 3143"),
        (Sig::JsonExtractSig, &[DOC, "$[4294967296]"], "error 3143"),
        (Sig::JsonExtractSig, &[DOC, "'a"], "error 3143"),
        (Sig::JsonExtractSig, &[DOC, "NULL"], "NULL"),
        (Sig::JsonExtractSig, &[DOC, "$.b", "$.c"], "[null]"),
        (Sig::JsonUnquoteSig, &[r#"'"a\n\u00e9""#], "a\né"),
        (Sig::JsonUnquoteSig, &[r#"'"a"#], r#""a"#),
        (Sig::JsonUnquoteSig, &[r#"'"\x""#], "error 3140"),
        (Sig::JsonTypeSig, &["18446744073709551615"], "UNSIGNED INTEGER"),
        (Sig::JsonTypeSig, &["1e0"], "DOUBLE"),
        (Sig::JsonTypeSig, &["null"], "NULL"),
        (Sig::JsonLengthSig, &[DOC], "2"),
        (Sig::JsonLengthSig, &[DOC, "$.b"], "1"),
        (Sig::JsonLengthSig, &[DOC, "$.c"], "NULL"),
        (Sig::JsonLengthSig, &[DOC, "$.*"], "error 3149"),
        (Sig::JsonContainsSig, &[DOC, r#"{"a": [{"a": 2.0}]}"#], "1"),
        (Sig::JsonContainsSig, &[DOC, "1", "$.a"], "1"),
        (Sig::JsonContainsSig, &["1", "[1]"], "0"),
        (Sig::JsonContainsSig, &[DOC, "NULL", "$["], "NULL"),
        (Sig::JsonMemberOfSig, &["[1]", "[[1], 2]"], "1"),
        (Sig::JsonMemberOfSig, &["1", "[[1], 2]"], "0"),
        (Sig::JsonMemberOfSig, &["1", "1"], "1"),
        (Sig::JsonArraySig, &[], "[]"),
        (Sig::JsonArraySig, &["NULL", "[1]"], "[null, [1]]"),
        (Sig::JsonObjectSig, &["'b", "1", "'a", "NULL", "'b", "2"], r#"{"a": null, "b": 2}"#),
        (Sig::JsonObjectSig, &["NULL", "1"], "error 3158"),
        (
            Sig::JsonSetSig,
            &[DOC, "$.a[1].a", "true", "$.aa", "NULL"],
            r#"{"a": [1, {"a": true}], "aa": null, "b": null}"#,
        ),
        (Sig::JsonSetSig, &[DOC, "$.b[3]", "4"], r#"{"a": [1, {"a": 2}], "b": [null, 4]}"#),
        (Sig::JsonSetSig, &[DOC, "$.c.d", "4"], DOC),
        (Sig::JsonSetSig, &[DOC, "$[*]", "4"], "error 3149"),
        (Sig::JsonInsertSig, &["[1]", "$[0]", "2", "$[5]", "3"], "[1, 3]"),
        (Sig::JsonReplaceSig, &["[1]", "$[0]", "2", "$[5]", "3"], "[2]"),
        (Sig::JsonArrayAppendSig, &[DOC, "$.b", "[2, 3]"], r#"{"a": [1, {"a": 2}], "b": [null, 2, 3]}"#),
        (Sig::JsonArrayAppendSig, &[DOC, "NULL", "1"], "NULL"),
        (Sig::JsonRemoveSig, &[DOC, "$.a[0]", "$.b"], r#"{"a": [{"a": 2}]}"#),
        (Sig::JsonRemoveSig, &[DOC, "$.b[0]"], DOC),
        (Sig::JsonRemoveSig, &[DOC, "$"], "error 3153"),
        (Sig::JsonMergeSig, &[r#"{"a": 1}"#, r#"{"a": [2]}"#, "3", "[4]"], r#"[{"a": [1, 2]}, 3, 4] (warning 1681)"#),
        (Sig::JsonMergeSig, &["1", "NULL"], "NULL"),
        (Sig::JsonMergePatchSig, &[DOC, r#"{"b": null, "a": {"c": null}}"#], r#"{"a": {}}"#),
        (Sig::JsonMergePatchSig, &["NULL", "{}"], "NULL"),
        (Sig::JsonMergePatchSig, &["NULL", "1", r#"{"a": 1}"#], r#"{"a": 1}"#),
        (Sig::JsonValidStringSig, &["'1e999"], "1"),
        (Sig::JsonValidStringSig, &["'{"], "0"),
        (Sig::JsonValidJsonSig, &["{}"], "1"),
    ];
    for (sig, args, expected) in cases {
        assert_eq!(run(*sig, args), *expected, "{sig:?} {args:?}");
    }
    assert_eq!(call(Sig::JsonValidOthersSig, field(SqlType::LongLong), &[int(1)]), "0");
}

#[test]
fn results_are_limited_in_depth() {
    let deepest = "[".repeat(101) + &"]".repeat(101);
    assert_eq!(run(Sig::JsonArraySig, &[&deepest]), "error 3157");
    assert_eq!(run(Sig::JsonObjectSig, &["'a", &deepest]), "error 3157");
    assert_eq!(run(Sig::JsonSetSig, &["{}", "$.a", &deepest]), "error 3157");
}

#[test]
fn wrong_argument_counts_are_plan_errors() {
    let cases: [(Sig, &[&str]); 5] = [
        (Sig::JsonSetSig, &["1", "$", "1", "$"]),
        (Sig::JsonObjectSig, &["'a"]),
        (Sig::JsonExtractSig, &[]),
        (Sig::JsonLengthSig, &["1", "$", "$"]),
        (Sig::JsonMergePatchSig, &[]),
    ];
    for (sig, args) in cases {
        assert!(run(sig, args).starts_with("plan error"), "{sig:?}");
    }
}

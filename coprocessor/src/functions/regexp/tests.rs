use base::Prng;

use super::*;
use crate::column::Value;
use crate::functions::testing::{Arg, call, call_in, context, field, int, null, string};
use crate::types::{Collation, FieldType, SqlType};

const ERROR: &str = "error 1139";

fn run(sig: Sig, args: &[Arg<'_>]) -> String {
    call(sig, string("").0, args)
}

#[test]
fn patterns_have_the_syntax_of_re2() {
    let cases = [
        (r"\d+", "٣12", "12"),
        (r"\w+", "éa_1", "a_1"),
        (r"\S+", " \u{a0}\x0b ", "\u{a0}\x0b"),
        (r"\ba", "éa", "a"),
        (r"\B.", "ab", "b"),
        (r"[^\d\s]+", "1 ab", "ab"),
        (r"[\d-x]+", "a1-x", "1-x"),
        (r"[]a[]+", "x][a", "][a"),
        (r"[a&&b~~]+", "a&b~", "a&b~"),
        (r"[+--]+", "a+,-", "+,-"),
        (r"[:alpha:]+", "b:al", ":al"),
        (r"[[:^alpha:]]+", "a12", "12"),
        (r"\p{Han}\PL\p{^Greek}", "a中1b", "中1b"),
        (r"a{,2}{x}", "a{,2}{x}", "a{,2}{x}"),
        (r"a{01}", "a{01}", "a{01}"),
        (r"a{2,}?", "aaa", "aa"),
        (r"\Qa.*\E+", "a.**", "a.**"),
        (r"\<\101\x42\x{4e2d}\ ", "<AB中 ", "<AB中 "),
        (r"(?P<n>a)(?i:b)(?s).", "aB\n", "aB\n"),
        (r"a$", "a\n", "NULL"),
        ("", "a", ERROR),
    ];
    for (pattern, text, expected) in cases {
        assert_eq!(run(Sig::RegexpSubstrSig, &[string(text), string(pattern)]), expected, "{pattern}");
    }
    for pattern in
        r"( ) [a a** a++ *a a{1001} a{2,1} \1 \e \é \x4 a\ (?x)a (?=a) [b-a] [a-\d] [[:word1:]] \p{No_such}".split(' ')
    {
        assert_eq!(run(Sig::RegexpSubstrSig, &[string("a"), string(pattern)]), ERROR, "{pattern}");
    }
}

#[test]
fn the_match_type_overrides_the_collation() {
    // The collation -46 is `utf8mb4_bin`, and -45 is `utf8mb4_general_ci`.
    let cases = [
        (-46, "A", "a", "", "0"),
        (-45, "A", "a", "", "1"),
        (-45, "A", "a", "c", "0"),
        (-46, "É", "é", "ci", "1"),
        (-46, "a\nb", "^b", "", "0"),
        (-46, "a\nb", "^b", "m", "1"),
        (-46, "a\nb", "a.b", "s", "1"),
        (-46, "a", "a", "n", ERROR),
    ];
    for (id, text, pattern, match_type, expected) in cases {
        let result = FieldType { collation: Collation::from_id(id).expect("a collation"), ..field(SqlType::LongLong) };
        let args = [text, pattern, match_type].map(string);
        assert_eq!(call(Sig::RegexpLikeSig, result, &args), expected, "{pattern} with {match_type:?} in {id}");
    }
}

#[test]
fn positions_and_occurrences_count_from_one() {
    let cases: &[(Sig, &[&str], &[i64], &str)] = &[
        (Sig::RegexpSubstrSig, &["中a1文a2", "a."], &[3], "a2"),
        (Sig::RegexpSubstrSig, &["a1a2", "^a."], &[3], "a2"),
        (Sig::RegexpSubstrSig, &["a1a2", "a."], &[1, -5], "a1"),
        (Sig::RegexpSubstrSig, &["a1a2", "a."], &[1, i64::MAX], "NULL"),
        (Sig::RegexpSubstrSig, &["a", "a"], &[2], ERROR),
        (Sig::RegexpSubstrSig, &["a", "a"], &[i64::MIN], ERROR),
        (Sig::RegexpSubstrSig, &["", "a*"], &[1], ""),
        (Sig::RegexpSubstrSig, &["", "a*"], &[2], ERROR),
        (Sig::RegexpInStrSig, &["中a1文a2", "a."], &[2, 2], "5"),
        (Sig::RegexpInStrSig, &["中a1文a2", "a."], &[1, 1, 1], "4"),
        (Sig::RegexpInStrSig, &["a", "b"], &[], "0"),
        (Sig::RegexpInStrSig, &["", "a*"], &[7], "7"),
        (Sig::RegexpInStrSig, &["a", "a"], &[1, 1, 2], ERROR),
        (Sig::RegexpReplaceSig, &["中a1a2", "a(.)", r"<\1\0\\\x>$1\"], &[], r"中<1a1\x>$1<2a2\x>$1"),
        (Sig::RegexpReplaceSig, &["中aaa", "a", "b"], &[3], "中abb"),
        (Sig::RegexpReplaceSig, &["aaa", "a", "b"], &[1, 2], "aba"),
        (Sig::RegexpReplaceSig, &["aaa", "a", "b"], &[1, -1], "baa"),
        (Sig::RegexpReplaceSig, &["中ab", "a*", "-"], &[], "-中-b-"),
        (Sig::RegexpReplaceSig, &["a", "a", r"\1"], &[], ERROR),
        (Sig::RegexpReplaceSig, &["b", "a", r"\1"], &[], "b"),
    ];
    for (sig, texts, numbers, expected) in cases {
        let args: Vec<_> = texts.iter().copied().map(string).chain(numbers.iter().copied().map(int)).collect();
        assert_eq!(run(*sig, &args), *expected, "{sig:?} of {texts:?} and {numbers:?}");
    }
}

#[test]
fn any_null_gives_null_and_hides_an_invalid_pattern() {
    for position in 0..6 {
        let mut args = [string("a"), string("("), string("b"), int(1), int(0), string("c")];
        args[position] = null();
        assert_eq!(run(Sig::RegexpReplaceSig, &args), "NULL");
    }
}

#[test]
fn invalid_bytes_match_as_one_character_and_are_kept() {
    let bytes = b"\xffa\xe4\xb8b";
    let subject = Subject::new(bytes);
    let found = build_regex(b"a..b", 0).expect("a valid pattern").find(subject.as_str()).expect("a match").range();
    assert_eq!(subject.original(found), &bytes[1..]);
    assert_eq!(run(Sig::RegexpInStrSig, &[(string("").0, Value::String(bytes)), string("b")]), "5");
}

#[test]
fn a_replacement_is_bounded() {
    let mut cx = context();
    cx.max_allowed_packet = 8;
    let args = ["aaaaa", "a", r"\0\0"].map(string);
    assert_eq!(call_in(&mut cx, Sig::RegexpReplaceSig, string("").0, &args), "NULL (warning 1301)");
}

#[test]
fn arbitrary_patterns_compile_or_fail_with_the_regexp_error() {
    let pieces: Vec<_> = r"\ [ ] [: :] ( (? ) { } , 1 0 * ? - ^ p x Q E < > d a é".split(' ').collect();
    let mut prng = Prng::new(1);
    for _ in 0..3000 {
        let pattern: String = (0..prng.range(1, 8)).filter_map(|_| prng.pick(&pieces).copied()).collect();
        if let Err(error) = build_regex(pattern.as_bytes(), 0) {
            assert_eq!(error.code(), Some(code::REGEXP), "{pattern}");
        }
        let quoted = build_regex(format!(r"^\Q{}\E$", pattern.replace('E', "")).as_bytes(), 0);
        assert!(quoted.is_ok_and(|regex| regex.is_match(&pattern.replace('E', ""))), "{pattern}");
    }
}

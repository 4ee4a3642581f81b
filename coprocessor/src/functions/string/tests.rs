use base::Prng;

use super::*;
use crate::functions::testing::{self, Arg, call, call_in, context, int, null, real, string, uint};
use crate::types::{Collation, FieldType, SqlType};

/// Returns a string type in a collation: -46 `utf8mb4_bin`, -45 `utf8mb4_general_ci`, -255 `utf8mb4_0900_ai_ci`, -63
/// `binary`, -28 `gbk_chinese_ci`, -65 `ascii_bin` or -47 `latin1_bin`.
fn text_in(id: i32) -> FieldType {
    FieldType { collation: Collation::from_id(id).expect("a collation"), ..testing::field(SqlType::VarString) }
}

fn bytes(bytes: &[u8]) -> Arg<'_> {
    (text_in(-63), Value::String(bytes))
}

fn check(cases: &[(Sig, &[Arg<'_>], &str)]) {
    for (sig, args, expected) in cases {
        assert_eq!(call(*sig, text_in(-46), args), *expected, "{sig:?} of {args:?}");
    }
}

#[test]
fn functions_of_one_argument() {
    check(&[
        (Sig::Length, &[string("a中")], "4"),
        (Sig::BitLength, &[string("a中")], "32"),
        (Sig::CharLength, &[string("a中")], "4"),
        (Sig::CharLengthUtf8, &[string("a中😀")], "3"),
        (Sig::CharLengthUtf8, &[bytes(b"a\xe4\xb8")], "3"),
        (Sig::Ascii, &[string("中")], "228"),
        (Sig::Ascii, &[string("")], "0"),
        (Sig::Upper, &[bytes(b"a")], "a"),
        (Sig::Lower, &[bytes(b"A")], "A"),
        (Sig::UpperUtf8, &[string("aßéᾳ")], "AßÉᾼ"),
        (Sig::UpperUtf8, &[(text_in(-28), Value::String("aéα".as_bytes()))], "AéΑ"),
        (Sig::LowerUtf8, &[string("İΣ")], "iσ"),
        (Sig::Reverse, &[bytes(b"abc")], "cba"),
        (Sig::ReverseUtf8, &[string("a中😀")], "😀中a"),
        (Sig::LTrim, &[string("  \ta ")], "\ta "),
        (Sig::LTrim, &[string("  ")], ""),
        (Sig::RTrim, &[string(" a\t  ")], " a\t"),
        (Sig::HexStrArg, &[string("\n中")], "0AE4B8AD"),
        (Sig::HexIntArg, &[int(-2)], "FFFFFFFFFFFFFFFE"),
        (Sig::HexIntArg, &[int(10)], "A"),
        (Sig::Space, &[int(2)], "  "),
        (Sig::Space, &[uint(u64::MAX)], ""),
        (Sig::Space, &[int((1 << 24) + 1)], "NULL"),
        (Sig::Space, &[int(i64::MAX)], "NULL (warning 1301)"),
    ]);
}

#[test]
fn substrings() {
    let text = || string("a中b文");
    check(&[
        (Sig::Right, &[text(), int(4)], "b文"),
        (Sig::RightUtf8, &[text(), int(3)], "中b文"),
        (Sig::RightUtf8, &[text(), int(9)], "a中b文"),
        (Sig::RightUtf8, &[text(), int(-1)], ""),
        (Sig::Substring2Args, &[text(), int(5)], "b文"),
        (Sig::Substring2ArgsUtf8, &[text(), int(-2)], "b文"),
        (Sig::Substring2ArgsUtf8, &[text(), int(0)], ""),
        (Sig::Substring2ArgsUtf8, &[text(), int(-5)], ""),
        (Sig::Substring2ArgsUtf8, &[text(), int(i64::MIN)], ""),
        (Sig::Substring3Args, &[text(), int(2), int(3)], "中"),
        (Sig::Substring3Args, &[text(), int(5), int(-1)], ""),
        (Sig::Substring3ArgsUtf8, &[text(), int(2), int(2)], "中b"),
        (Sig::Substring3ArgsUtf8, &[text(), int(1), int(i64::MAX)], "a中b文"),
        (Sig::Substring3ArgsUtf8, &[text(), int(2), int(i64::MAX)], ""),
        (Sig::Substring3ArgsUtf8, &[text(), int(1), null()], "NULL"),
    ]);
}

#[test]
fn functions_of_lists() {
    check(&[
        (Sig::Concat, &[string("a"), string(""), string("中")], "a中"),
        (Sig::Concat, &[string("a"), null()], "NULL"),
        (Sig::ConcatWs, &[string(", "), null(), string(""), string("a"), null(), string("b")], ", a, b"),
        (Sig::ConcatWs, &[string(","), null()], ""),
        (Sig::ConcatWs, &[null(), string("a")], "NULL"),
        (Sig::Replace, &[string("aaaA"), string("aa"), string("bcd")], "bcdaA"),
        (Sig::Replace, &[string("ab"), string(""), string("x")], "ab"),
        (Sig::Replace, &[string("ab"), string("c"), null()], "NULL"),
        (Sig::Elt, &[int(2), null(), string("b")], "b"),
        (Sig::Elt, &[int(0), string("a")], "NULL"),
        (Sig::Elt, &[int(2), string("a")], "NULL"),
        (Sig::FieldInt, &[int(-1), null(), uint(u64::MAX), int(-1)], "2"),
        (Sig::FieldInt, &[null(), null()], "0"),
        (Sig::FieldReal, &[real(0.0), real(1.0), real(-0.0)], "2"),
        (Sig::FieldString, &[string("a"), string("A"), string("a ")], "2"),
    ]);
}

#[test]
fn comparisons_use_the_collation_of_the_call() {
    for (id, order, position) in [(-46, "1", "0"), (-45, "0", "1"), (-255, "-1", "0")] {
        let args = [string("a"), string("A ")];
        assert_eq!(call(Sig::Strcmp, text_in(id), &args), order);
        assert_eq!(call(Sig::FieldString, text_in(id), &args), position);
    }
}

#[test]
fn results_are_bounded_by_max_allowed_packet() {
    for sig in [Sig::Concat, Sig::ConcatWs, Sig::Replace] {
        for (flags, expected) in [(Flags::SELECT, "NULL (warning 1301)"), (Flags::IN_INSERT, "error 1301")] {
            let mut cx = context();
            (cx.flags, cx.max_allowed_packet) = (flags, 5);
            assert_eq!(call_in(&mut cx, sig, text_in(-46), &["aaa", "a", "bb"].map(string)), expected, "{sig:?}");
        }
    }
}

#[test]
fn transcoding() {
    let gbk = |text: &'static str| [(text_in(-28), Value::String(text.as_bytes()))];
    assert_eq!(call(Sig::ToBinary, text_in(-63), &gbk("a猫")), "aè");
    assert_eq!(call(Sig::ToBinary, text_in(-63), &gbk("€")), "error 1300");
    let cases: [(i32, &[u8], &str); 6] = [
        (-28, b"a\xd6\xd0", "a中"),
        (-28, b"\xd6", "error 3854"),
        (-28, b"\x81\x30\x84\x36", "error 3854"),
        (-46, b"\xff", "error 3854"),
        (-65, "é".as_bytes(), "error 3854"),
        (-47, "é".as_bytes(), "é"),
    ];
    for (id, input, expected) in cases {
        assert_eq!(call(Sig::FromBinary, text_in(id), &[bytes(input)]), expected, "{input:?} in {id}");
    }
    let error = cannot_convert(b"a\xffbcdefg", Charset::Gbk);
    assert_eq!(error.message(), r"Cannot convert string 'a\xFFbcde...' from binary to gbk");
}

#[test]
fn every_function_needs_an_argument() {
    for (sig, _) in FUNCTIONS {
        assert!(call(*sig, text_in(-46), &[]).starts_with("plan error"), "{sig:?}");
    }
}

#[test]
fn substrings_of_arbitrary_bytes_add_up() {
    let mut prng = Prng::new(1);
    for _ in 0..500 {
        let text: Vec<u8> = (0..prng.below(8)).filter_map(|_| prng.pick(b"a\xe4\xb8\xad\xff").copied()).collect();
        let count = prng.below(9) as i64;
        let int = |value| (testing::field(SqlType::LongLong), Value::Int(value));
        let head = call(Sig::Substring3ArgsUtf8, text_in(-46), &[bytes(&text), int(1), int(count)]);
        let tail = call(Sig::Substring2ArgsUtf8, text_in(-46), &[bytes(&text), int(count + 1)]);
        let tail_len = utf8::char_count(&text) as i64 - count;
        assert_eq!(call(Sig::RightUtf8, text_in(-46), &[bytes(&text), int(tail_len)]), tail);
        assert_eq!(head + &tail, utf8::repair(&text));
    }
}

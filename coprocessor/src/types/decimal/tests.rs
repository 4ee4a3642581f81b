use std::num::NonZeroU64;

use base::Prng;
use bigdecimal::{BigDecimal, RoundingMode, Signed, Zero};

use super::*;

const ROUNDS: usize = 2000;

fn decimal(text: &str) -> Decimal {
    text.parse().expect("a decimal")
}

fn model(value: Decimal) -> BigDecimal {
    value.unrounded().to_string().parse().expect("a number")
}

/// Returns the text of a number of up to nine words, often with runs of nines or zeros, or near a binary limit.
fn arbitrary_text(prng: &mut Prng, scale_max: u64) -> String {
    let sign = if prng.one_in(2) { "-" } else { "" };
    let scale = prng.below(scale_max + 1) as usize;
    let room = u64::from(DIGITS_MAX - padded(scale as u8));
    let int_digits = if prng.one_in(2) { prng.below(room + 1) } else { prng.below(room.min(14) + 1) } as usize;
    let alphabet = *prng.pick(&[&b"0123456789"[..], b"0123456789", b"9", b"0", b"00005", b"99994"]).expect("a set");
    let mut digits: String =
        (0..int_digits + scale).map(|_| char::from(*prng.pick(alphabet).expect("a digit"))).collect();
    if scale <= 36 && prng.one_in(8) {
        let limit = 1u128 << if prng.one_in(2) { 63 } else { 127 };
        digits = format!("{:0>scale$}", limit - 1 + u128::from(prng.below(3)));
    }
    let (int, fraction) = digits.split_at(digits.len() - scale);
    if digits.is_empty() { "0".into() } else { format!("{sign}{int}.{fraction}") }
}

fn arbitrary(prng: &mut Prng) -> Decimal {
    let scale_max = *prng.pick(&[0, 4, 30, 81]).expect("a scale");
    decimal(&arbitrary_text(prng, scale_max))
}

fn for_pairs(seed: u64, check: impl Fn(Decimal, Decimal)) {
    let mut prng = Prng::new(seed);
    (0..ROUNDS).for_each(|_| check(arbitrary(&mut prng), arbitrary(&mut prng)));
}

fn cut(value: &BigDecimal, scale: u8) -> BigDecimal {
    value.with_scale_round(scale.into(), RoundingMode::Down)
}

fn overflows(value: &BigDecimal) -> bool {
    value.abs() >= "1e81".parse::<BigDecimal>().expect("a number")
}

fn group_key(value: Decimal) -> Vec<u8> {
    let mut key = Vec::new();
    value.write_group_key(&mut key);
    key
}

#[test]
fn a_nullable_value_takes_40_bytes() {
    assert_eq!(size_of::<Option<Decimal>>(), 40);
}

#[test]
fn text_round_trips() {
    let mut prng = Prng::new(1);
    for _ in 0..ROUNDS {
        let text = arbitrary_text(&mut prng, 81);
        let (value, expected) = (decimal(&text), text.parse::<BigDecimal>().expect("a number"));
        assert_eq!(value.to_string(), expected.to_plain_string(), "{text}");
        assert_eq!((value.is_negative(), value.is_zero()), (expected.is_negative(), expected.is_zero()), "{text}");
        assert_eq!(value.to_f64(), text.parse::<f64>().expect("a float"), "{text}");
    }
}

#[test]
fn parsing_keeps_what_it_can() {
    use ParseError::*;
    let nines = "9".repeat(81);
    for (text, value, error) in [
        (" \t+01.50 ", "1.50", None),
        ("-0.00", "0.00", None),
        ("1.50e1", "15", None),
        ("1.50e0", "1.50", None),
        ("-.25E-2", "-0.0025", None),
        ("12e3x", "12000", Some(Truncated)),
        ("1.5e", "1.5", Some(Truncated)),
        ("1.5.2", "1.5", Some(Truncated)),
        ("1e-82", "0", Some(Truncated)),
        ("1e81", &nines, Some(Overflow)),
        ("0e9999999999", &nines, Some(Overflow)),
        ("1e99999999999999999999", "0", Some(BadExponent)),
        ("-.", "0", Some(NoDigits)),
        ("", "0", Some(NoDigits)),
    ] {
        let parsed = Decimal::parse(text.as_bytes());
        assert_eq!((parsed.0.to_string().as_str(), parsed.1), (value, error), "{text}");
    }
}

#[test]
fn floats_convert_by_their_shortest_digits() {
    for (value, text) in [(0.1, "0.1"), (-1200.0, "-1200"), (-0.0, "0"), (1.5e-7, "0.00000015"), (1e-300, "0")] {
        assert_eq!(Decimal::from_f64(value).expect("it fits").to_string(), text);
    }
    assert_eq!([1e81, f64::INFINITY, f64::NAN].map(Decimal::from_f64), [None; 3]);
}

#[test]
fn order_and_group_keys_ignore_the_scale() {
    for_pairs(2, |a, b| {
        assert_eq!(a.cmp(&b), model(a).cmp(&model(b)), "{a} {b}");
        assert_eq!(group_key(a) == group_key(b), a == b, "{a} {b}");
        let longer = a.truncate(a.scale().max(b.scale()).into());
        assert_eq!((longer, group_key(longer)), (a, group_key(a)));
    });
}

#[test]
fn sums_match_the_model() {
    for_pairs(3, |a, b| {
        let exact = model(a) - model(b);
        match a.try_add(-b) {
            Ok(sum) => assert_eq!((model(sum), sum.scale()), (exact, a.scale().max(b.scale()))),
            Err(Inexact::Truncated(sum)) => {
                assert_eq!((model(sum), padded(sum.int_digits()) + sum.scale()), (cut(&exact, sum.scale()), 81));
            }
            Err(Inexact::Overflow) => assert!(overflows(&exact), "{a} {b}"),
        }
    });
}

#[test]
fn products_match_the_model_unless_the_factors_are_shortened() {
    for_pairs(4, |a, b| {
        let (exact, int_digits) = (model(a) * model(b), padded(a.int_digits()) + padded(b.int_digits()));
        let product = a.checked_mul(b);
        if int_digits + padded(a.scale()) + padded(b.scale()) <= 81 {
            let (product, scale) = (product.expect("it fits"), (a.scale() + b.scale()).min(31));
            assert_eq!((model(product), product.scale()), (cut(&exact, scale), scale), "{a} {b}");
        } else if let Some(product) = product {
            assert!(model(product).abs() <= exact.abs() && padded(product.int_digits()) + product.scale() <= 81);
        } else {
            assert!(int_digits > 81, "{a} {b}");
        }
    });
}

#[test]
fn quotients_and_remainders_match_the_model() {
    for_pairs(5, |a, b| {
        let Some(quotient) = a.try_div(b, 4) else { return assert!(b.is_zero() && a.checked_rem(b).is_none()) };
        assert_eq!(a.checked_rem(b).map(model), Some(model(a) % model(b)), "{a} {b}");
        let Some(quotient) = quotient.map_or_else(Inexact::truncated, Some) else {
            let precision = NonZeroU64::new(90).expect("not zero");
            return assert!(overflows(&(model(a) / model(b)).with_precision_round(precision, RoundingMode::Down)));
        };
        let rest = model(a).abs() - (model(quotient) * model(b)).abs();
        assert!(!rest.is_negative() && rest < model(b).abs() * model(Decimal::new(1, quotient.scale())), "{a} {b}");
        assert!(quotient.is_zero() || quotient.is_negative() == (a.is_negative() != b.is_negative()));
    });
}

#[test]
fn a_quotient_carries_more_digits_than_it_displays() {
    let third = decimal("2").try_div(decimal("3"), 4).expect("a divisor").expect("it fits");
    assert_eq!((third.to_string(), third.unrounded().to_string()), ("0.6667".into(), "0.666666666".into()));
    assert_eq!(third.checked_mul(decimal("3")).expect("it fits").to_string(), "2.0000");
    assert_eq!((third.to_f64(), &third.to_chunk()[..8]), (0.6667, &[0, 9, 4, 0, 0xaa, 0x86, 0xbc, 0x27][..]));
}

#[test]
fn rounding_matches_the_model() {
    let mut prng = Prng::new(6);
    for _ in 0..ROUNDS {
        let (value, scale) = (arbitrary(&mut prng), prng.below(130) as i32 - 90);
        let scale = if prng.one_in(2) { scale.rem_euclid(6) } else { scale };
        let kept = scale.min(i32::from(81 - padded(value.int_digits()))).into();
        let expected = model(value).with_scale_round(kept, RoundingMode::HalfUp);
        assert_eq!(value.round(scale).map(model), Some(expected).filter(|value| !overflows(value)), "{value} {scale}");
        let truncated = value.truncate(scale);
        assert_eq!(model(truncated), model(value).with_scale_round(kept, RoundingMode::Down), "{value} {scale}");
        assert_eq!(i64::from(truncated.scale()), kept.max(0));
    }
    assert_eq!(Decimal::largest(81, 0).round(-1), None);
    assert_eq!([i32::MIN, i32::MAX].map(|scale| decimal("1").truncate(scale).scale()), [0, 72]);
}

#[test]
fn payloads_and_chunks_have_tidbs_layout() {
    let value = Decimal::decode(&mut &[6, 2, 0x7f, 0xf3, 0xcd][..]).expect("a payload");
    assert_eq!(value.to_string(), "-12.50");
    assert_eq!(hex::encode(value.to_chunk()), format!("040202010c0000000065cd1d{}", "00".repeat(28)));
    assert!(value.encode(Some((3, 2)), &mut Vec::new()).is_err());
}

#[test]
fn payloads_round_trip_and_sort_as_numbers() {
    let encode = |value: Decimal, shape| {
        let mut payload = Vec::new();
        value.encode(shape, &mut payload).expect("it fits");
        let mut rest = &[&payload[..], b"rest"].concat()[..];
        assert_eq!((Decimal::decode(&mut rest), rest), (Ok(value), &b"rest"[..]));
        payload
    };
    for_pairs(7, |a, b| {
        assert_eq!(encode(a, None)[1], a.scale());
        let (int_digits, scale) = (a.int_digits().max(b.int_digits()).max(1), a.scale().max(b.scale()));
        if padded(int_digits) + scale <= 81 {
            let shape = Some((int_digits + scale, scale));
            assert_eq!(encode(a, shape).cmp(&encode(b, shape)), a.cmp(&b), "{a} {b}");
        }
    });
}

#[test]
fn the_words_of_a_chunk_spell_the_value() {
    for_pairs(8, |a, b| {
        let value = a.checked_add(b).unwrap_or(a);
        let chunk = value.to_chunk();
        let words = chunk[4..].as_chunks().0.iter().map(|word| format!("{:09}", u32::from_le_bytes(*word)));
        let text = format!("{}e{}", words.collect::<String>(), i32::from(padded(chunk[0])) - 81);
        assert_eq!(text.parse(), Ok(model(value).abs()), "{value}");
        assert_eq!((chunk[1], chunk[3] == 1), (value.scale(), value.is_negative()));
    });
}

#[test]
fn arbitrary_bytes_are_refused_or_decode_to_what_they_encode() {
    let mut prng = Prng::new(9);
    for _ in 0..10 * ROUNDS {
        let mut bytes = vec![0; prng.below(45) as usize];
        prng.fill(&mut bytes);
        let limit = *prng.pick(&[20, 90, 255]).expect("a limit");
        bytes.iter_mut().take(2).for_each(|byte| *byte %= limit);
        if let Ok(value) = Decimal::decode(&mut &bytes[..])
            && !value.is_zero()
            && value.scale() == bytes[1]
        {
            let mut payload = Vec::new();
            value.encode(Some((bytes[0], bytes[1])), &mut payload).expect("it fits");
            assert!(bytes.starts_with(&payload), "{bytes:?}");
        }
    }
}

#[test]
fn arbitrary_text_parses_to_a_value_that_fits() {
    let mut prng = Prng::new(10);
    let pieces =
        ["9", "0", "5", "999999999999999999", "000000000", "12345678901234567890123456", ".", "e", "e-", "-", "x"];
    for _ in 0..10 * ROUNDS {
        let text: String = (0..prng.below(12)).map(|_| *prng.pick(&pieces).expect("a piece")).collect();
        let (value, error) = Decimal::parse(text.as_bytes());
        assert!(padded(value.int_digits()) + value.scale() <= 81, "{text}");
        if error.is_none() {
            assert_eq!(Ok(value.to_f64()), text.parse(), "{text}");
        }
    }
}

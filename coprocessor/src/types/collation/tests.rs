use base::Prng;

use super::*;

/// The collation ids of these tests. TiDB negates an id under the new collation framework.
///
/// - -63 `binary`, -309 `utf8mb4_0900_bin`, -46 `utf8mb4_bin`, -47 `latin1_bin`
/// - -45 `utf8mb4_general_ci`, -224 `utf8mb4_unicode_ci`, -255 `utf8mb4_0900_ai_ci`
/// - -87 `gbk_bin`, -28 `gbk_chinese_ci`, -249 `gb18030_bin`, -248 `gb18030_chinese_ci`
/// - 45 `utf8mb4_general_ci` under the old framework, which compares bytes
const IDS: [i32; 12] = [-63, -309, -46, -47, -45, -224, -255, -87, -28, -249, -248, 45];

fn collation(id: i32) -> Collation {
    Collation::from_id(id).expect("a collation")
}

fn sort_key(id: i32, text: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    collation(id).write_sort_key(text, &mut key);
    key
}

fn text_of(codes: impl Iterator<Item = u32>) -> String {
    codes.filter_map(char::from_u32).collect()
}

fn random_text(prng: &mut Prng, pieces: &[&[u8]]) -> Vec<u8> {
    (0..prng.below(6)).filter_map(|_| prng.pick(pieces).copied()).collect::<Vec<_>>().concat()
}

#[test]
fn sort_keys() {
    let cases = [
        (-63, "61c39f20"),
        (-309, "61c39f20"),
        (45, "61c39f20"),
        (-46, "61c39f"),
        (-45, "00410053"),
        (-224, "0e330fea0fea"),
        (-255, "1c471e711e710209"),
        (-87, "613f"),
        (-28, "413f"),
        (-249, "6181308938"),
        (-248, "41ff000058"),
    ];
    for (id, expected) in cases {
        assert_eq!(hex::encode(sort_key(id, "aß ".as_bytes())), expected, "collation {id}");
    }
}

#[test]
fn unknown_collations_are_refused() {
    // -8 is `latin1_swedish_ci` and -250 is `gb18030_unicode_520_ci`. The others are not collations.
    for id in [-8, -250, -2048, i32::MIN] {
        assert_eq!(Collation::from_id(id).map_err(|error| error.code()), Err(None));
    }
}

/// The checksums in this and the next two tests are those of TiDB's results for the same input.
#[test]
fn weights_match_tidb() {
    let text = text_of((0..0x2cea1).chain((0x2cea2..0x11_0000).step_by(97)));
    for (id, checksum) in
        [(-45, 0xc3a2b60b), (-224, 0x5028604f), (-255, 0xe7eb6ee7), (-87, 0xf5e8964f), (-28, 0x1eeef358)]
    {
        assert_eq!(crc32fast::hash(&sort_key(id, text.as_bytes())), checksum, "collation {id}");
    }
}

#[test]
fn letter_case_matches_tidb() {
    let all = text_of(0..0x20000);
    let in_gbk = all.replace(|character: char| Charset::Gbk.encode(character.to_string().as_bytes()).is_err(), "?");
    for (charset, text, checksums) in
        [(Charset::Utf8Mb4, &all, [0x08fc6903, 0xc8ee4be6]), (Charset::Gbk, &in_gbk, [0xaa977ea6, 0xbbf04be0])]
    {
        let mapped = [charset.to_upper(text.as_bytes()), charset.to_lower(text.as_bytes())];
        assert_eq!(mapped.map(|text| crc32fast::hash(&text)), checksums, "{charset:?}");
    }
}

/// The checksum is that of MySQL 8.4's `WEIGHT_STRING` of the same text.
#[test]
fn gb18030_chinese_weights_match_mysql() {
    assert_eq!(crc32fast::hash(&sort_key(-248, text_of(0..0x11_0000).as_bytes())), 0xb0b8d108);
}

#[test]
fn gb18030_has_its_own_letter_case() {
    let text = "éÉ µς ǅ ɜꞫ აᲐ".as_bytes();
    assert_eq!(Charset::Gb18030.to_upper(text), "ÉÉ µς ǅ ɜꞫ აᲐ".as_bytes());
    assert_eq!(Charset::Gb18030.to_lower(text), "éé μσ ǆ ɜꞫ აᲐ".as_bytes());
}

#[test]
fn gbk_decoding_matches_tidb() {
    let pairs = (0x80..=0xff).flat_map(|high| (0x30..=0xff).map(move |low| [high, low]));
    let decoded: Vec<u8> = pairs.flat_map(|pair| Charset::Gbk.decode(&pair).unwrap_or_else(|| b"?".into())).collect();
    assert_eq!(crc32fast::hash(&decoded), 0x7ed96285);
}

#[test]
fn comparison_agrees_with_sort_keys() {
    let valid = ["a", "A", "s", " ", "\0", "\t", "ß", "\u{301}", "中", "한", "ﷺ", "😀"].map(str::as_bytes);
    let pieces = [&valid[..], &[b"\x80", b"\xe4", b"\xff"]].concat();
    let mut prng = Prng::new(1);
    for _ in 0..3000 {
        let (a, b) = (random_text(&mut prng, &pieces), random_text(&mut prng, &pieces));
        for id in IDS {
            assert_eq!(collation(id).compare(&a, &b), sort_key(id, &a).cmp(&sort_key(id, &b)), "{a:?}, {b:?} in {id}");
        }
        assert_eq!(utf8::char_count(&a), utf8::repair(&a).chars().count());
        assert_eq!(utf8::prefix_len(&a, utf8::char_count(&a)), a.len());
    }
}

/// Matches by trying every choice.
fn model_like(pattern: &[char], text: &[char]) -> bool {
    match pattern {
        [] => text.is_empty(),
        ['%', rest @ ..] => (0..=text.len()).any(|skipped| model_like(rest, &text[skipped..])),
        ['_', rest @ ..] => !text.is_empty() && model_like(rest, &text[1..]),
        ['\\', literal, rest @ ..] | [literal, rest @ ..] => {
            text.first() == Some(literal) && model_like(rest, &text[1..])
        }
    }
}

#[test]
fn patterns_agree_with_a_model() {
    let pieces: [&[u8]; 9] = [b"a", b"a", b"A", b"%", b"%", b"_", b"\\", "中".as_bytes(), b"\xe4"];
    let mut prng = Prng::new(2);
    for _ in 0..20_000 {
        let (pattern, text) = (random_text(&mut prng, &pieces), random_text(&mut prng, &pieces));
        for id in [-63, -46, -45, -248] {
            let characters = |bytes: &[u8]| -> Vec<char> {
                match id {
                    -63 => bytes.iter().copied().map(char::from).collect(),
                    -46 => utf8::repair(bytes).chars().collect(),
                    _ => utf8::repair(bytes).to_ascii_uppercase().chars().collect(),
                }
            };
            let expected = model_like(&characters(&pattern), &characters(&text));
            let matches = Pattern::new(&pattern, b'\\', collation(id)).matches(&text, &Default::default());
            assert_eq!(matches, expected, "{text:?} LIKE {pattern:?} in {id}");
        }
    }
}

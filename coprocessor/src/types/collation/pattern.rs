//! The patterns of LIKE.

use memchr::memmem::Finder;

use super::weights::Weighting;
use super::{Collation, Order, gb18030, utf8};
use crate::Interrupt;

/// A compiled LIKE pattern. Trailing spaces are significant in every collation.
#[derive(Debug)]
pub struct Pattern(Matcher);

#[derive(Debug)]
enum Matcher {
    /// A pattern without wildcards that compares bytes.
    Exact(Vec<u8>),
    /// Byte strings that are separated by `%`.
    Parts { prefix: Vec<u8>, middle: Vec<Finder<'static>>, suffix: Vec<u8> },
    /// Any pattern. Matching takes up to the product of the two lengths.
    Tokens { tokens: Vec<Token>, order: Order },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Literal(char),
    /// `_`
    One,
    /// `%`
    Any,
}

/// Each `%` costs a searcher of a few hundred bytes, so only patterns with few of them get searchers.
const PARTS_MAX: usize = 16;

impl Pattern {
    /// Compiles `pattern`, in which `escape` makes the next character literal.
    pub fn new(pattern: &[u8], escape: u8, collation: Collation) -> Pattern {
        let order = match collation.order {
            Order::Weights(Weighting::GbkCode) => Order::CodePoints,
            Order::Gb18030 => Order::Bytes,
            order => order,
        };
        let tokens = tokenize(pattern, escape.into(), order);
        Pattern(byte_matcher(&tokens, order).unwrap_or(Matcher::Tokens { tokens, order }))
    }

    /// Returns whether the whole of `text` matches. The result is meaningless once `interrupt` is set.
    #[inline]
    pub fn matches(&self, text: &[u8], interrupt: &Interrupt) -> bool {
        match &self.0 {
            Matcher::Exact(bytes) => text == bytes,
            Matcher::Parts { prefix, middle, suffix } => {
                text.strip_circumfix(&prefix[..], &suffix[..]).is_some_and(|inner| contains_in_order(inner, middle))
            }
            Matcher::Tokens { tokens, order } => match_tokens(tokens, *order, text, interrupt),
        }
    }
}

/// Removes the first character from `text`.
#[inline]
fn take_char(text: &mut &[u8], order: Order) -> Option<char> {
    let (character, len) =
        if order == Order::Bytes { (char::from(*text.first()?), 1) } else { utf8::first_char(text)? };
    *text = &text[len..];
    Some(character)
}

fn tokenize(mut pattern: &[u8], escape: char, order: Order) -> Vec<Token> {
    let mut tokens = Vec::new();
    while let Some(character) = take_char(&mut pattern, order) {
        tokens.push(match character {
            _ if character == escape => Token::Literal(take_char(&mut pattern, order).unwrap_or(escape)),
            '_' => Token::One,
            '%' if tokens.last() == Some(&Token::Any) => continue,
            '%' => Token::Any,
            _ => Token::Literal(character),
        });
    }
    tokens
}

/// Returns a matcher that needs no decoding, if the pattern has one.
fn byte_matcher(tokens: &[Token], order: Order) -> Option<Matcher> {
    let (mut parts, mut last) = (Vec::new(), Vec::new());
    for token in tokens {
        match (*token, order) {
            (Token::Any, _) if parts.len() < PARTS_MAX => parts.push(std::mem::take(&mut last)),
            (Token::Literal(byte), Order::Bytes) => last.push(byte as u8),
            // U+FFFD also matches an invalid byte.
            (Token::Literal(character), Order::CodePoints) if character != char::REPLACEMENT_CHARACTER => {
                last.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            }
            _ => return None,
        }
    }
    let mut parts = parts.into_iter();
    let Some(prefix) = parts.next() else { return Some(Matcher::Exact(last)) };
    Some(Matcher::Parts { prefix, middle: parts.map(|part| Finder::new(&part).into_owned()).collect(), suffix: last })
}

#[inline]
fn contains_in_order(text: &[u8], parts: &[Finder<'_>]) -> bool {
    parts.iter().try_fold(text, |rest, part| Some(&rest[part.find(rest)? + part.needle().len()..])).is_some()
}

fn match_tokens(mut tokens: &[Token], order: Order, mut text: &[u8], interrupt: &Interrupt) -> bool {
    let is_like = |a: char, b: char| match order {
        Order::Weights(weighting) => weighting.is_like(a.into(), b.into()),
        Order::Gb18030Chinese => gb18030::chinese_weight(a) == gb18030::chinese_weight(b),
        _ => a == b,
    };
    // The tokens after the latest `%`, and the text at which they are being tried. A mismatch backtracks only to that
    // `%`, because it can absorb whatever an earlier `%` could.
    let mut retry = None;
    loop {
        let matched = match tokens.split_off_first() {
            None if text.is_empty() => return true,
            None => false,
            Some(Token::Any) if tokens.is_empty() => return true,
            Some(Token::Any) => {
                retry = Some((tokens, text));
                true
            }
            Some(token) => match (token, take_char(&mut text, order)) {
                (_, None) => return false,
                (Token::Literal(wanted), Some(found)) => is_like(*wanted, found),
                _ => true,
            },
        };
        if !matched {
            let Some((behind, start)) = retry.as_mut().filter(|_| interrupt.check().is_ok()) else { return false };
            take_char(start, order);
            (tokens, text) = (*behind, *start);
        }
    }
}

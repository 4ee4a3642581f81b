//! The syntax of JSON path expressions.

use super::code;
use super::parse::{quoted_len, unquote};
use crate::{Error, Result};

/// A path expression, such as `$.a[last].*`.
#[derive(Clone, Debug)]
pub struct Path {
    pub(super) legs: Vec<Leg>,
}

/// One step of a path. A negative index counts from the end, where -1 is `last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Leg {
    /// `.key`
    Member(Vec<u8>),
    /// `.*`
    AllMembers,
    /// `[1]`
    Element(i64),
    /// `[1 to 2]`, inclusive.
    Range(i64, i64),
    /// `[*]`
    AllElements,
    /// `**`: a value and all values within it.
    Descendants,
}

impl Path {
    /// Parses a path.
    pub fn parse(text: &[u8]) -> Result<Path> {
        let mut parser = Parser { text, position: 0 };
        parser.skip_spaces();
        if parser.next() != Some(b'$') {
            return Err(invalid_path(1));
        }
        Ok(Path { legs: parser.legs().ok_or_else(|| invalid_path(parser.position))? })
    }

    /// Returns whether the path has a wildcard or a range.
    pub(super) fn selects_many(&self) -> bool {
        self.legs.iter().any(|leg| !matches!(leg, Leg::Member(_) | Leg::Element(_)))
    }
}

fn invalid_path(position: usize) -> Error {
    let message = format!("Invalid JSON path expression. The error is around character position {position}.");
    Error::sql(code::INVALID_PATH, message)
}

/// After a method has returned `None`, `position` is the one that the error reports.
struct Parser<'a> {
    text: &'a [u8],
    position: usize,
}

impl<'a> Parser<'a> {
    fn legs(&mut self) -> Option<Vec<Leg>> {
        let mut legs = Vec::new();
        self.skip_spaces();
        while !self.rest().is_empty() {
            legs.push(self.leg()?);
            self.skip_spaces();
        }
        (legs.last() != Some(&Leg::Descendants)).then_some(legs)
    }

    fn leg(&mut self) -> Option<Leg> {
        if self.accept(b".") {
            self.skip_spaces();
            self.member()
        } else if self.accept(b"[") {
            self.skip_spaces();
            let leg = self.elements()?;
            self.skip_spaces();
            (self.next()? == b']').then_some(leg)
        } else {
            (self.accept(b"*") && self.next()? == b'*' && *self.rest().first()? != b'*').then_some(Leg::Descendants)
        }
    }

    fn member(&mut self) -> Option<Leg> {
        if self.accept(b"*") {
            return Some(Leg::AllMembers);
        }
        let quoted = self.accept(b"\"");
        let name = if quoted {
            let name = self.take(quoted_len(self.rest()));
            self.next().and(Some(name))?
        } else {
            self.take_while(|byte| !is_space(byte) && !b".[*".contains(&byte))
        };
        let key = unquote(&[b"\"", name, b"\""].concat()).ok()?.into_owned();
        (quoted || is_identifier(&key)).then_some(Leg::Member(key))
    }

    fn elements(&mut self) -> Option<Leg> {
        if self.accept(b"*") {
            return Some(Leg::AllElements);
        }
        let first = self.index()?;
        if !(self.skip_spaces() && self.accept(b"to") && self.skip_spaces()) {
            return Some(Leg::Element(first));
        }
        let last = self.index()?;
        ((first < 0) != (last < 0) || first <= last).then_some(Leg::Range(first, last))
    }

    fn index(&mut self) -> Option<i64> {
        let start = self.position;
        let index = if self.accept(b"last") {
            self.skip_spaces();
            if self.accept(b"-") { self.number().map(|distance| -1 - distance) } else { Some(-1) }
        } else {
            self.number()
        };
        index.or_else(|| {
            self.position = start;
            None
        })
    }

    fn number(&mut self) -> Option<i64> {
        self.skip_spaces();
        let number: u32 = str::from_utf8(self.take_while(|byte| byte.is_ascii_digit())).ok()?.parse().ok()?;
        (!self.rest().is_empty()).then_some(number.into())
    }

    /// Skips white space, and returns whether there was any.
    fn skip_spaces(&mut self) -> bool {
        !self.take_while(is_space).is_empty()
    }

    fn accept(&mut self, expected: &[u8]) -> bool {
        self.rest().starts_with(expected) && !self.take(expected.len()).is_empty()
    }

    fn next(&mut self) -> Option<u8> {
        self.rest().first().copied().inspect(|_| self.position += 1)
    }

    fn take_while(&mut self, predicate: impl Fn(u8) -> bool) -> &'a [u8] {
        self.take(self.rest().iter().take_while(|byte| predicate(**byte)).count())
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let taken = &self.rest()[..len];
        self.position += len;
        taken
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.position..]
    }
}

/// TiDB tests single bytes as if they were Latin-1, so 0x85 and 0xA0 count even within a character.
fn is_space(byte: u8) -> bool {
    char::from(byte).is_whitespace()
}

fn is_identifier(key: &[u8]) -> bool {
    key.first().is_some_and(|byte| !byte.is_ascii_digit())
        && key.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..))
}

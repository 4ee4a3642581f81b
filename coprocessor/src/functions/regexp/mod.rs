//! REGEXP_LIKE, REGEXP_SUBSTR, REGEXP_INSTR and REGEXP_REPLACE.

mod subject;
mod syntax;
#[cfg(test)]
mod tests;

use std::cell::Ref;
use std::fmt::Display;

use regex::{Captures, Regex, RegexBuilder};
use subject::Subject;

use super::memo::Memo;
use super::string::fits_packet;
use super::{Sig, Table};
use crate::expr::{Call, Expr, Row};
use crate::types::EvalType::{self, Int, String as Text};
use crate::types::Str;
use crate::types::collation::utf8;
use crate::{Error, EvalContext, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::RegexpLikeSig, like),
    (Sig::RegexpSubstrSig, substr),
    (Sig::RegexpInStrSig, instr),
    (Sig::RegexpReplaceSig, replace),
];

const IGNORE_CASE: u8 = 1;
const MULTI_LINE: u8 = 2;
const DOT_MATCHES_NEWLINE: u8 = 4;

/// The memory that compiling a pattern takes is a multiple of its length.
const PATTERN_BYTES_MAX: usize = 256 << 10;

/// Unwraps an argument, or returns NULL from the function.
macro_rules! or_null {
    ($argument:expr) => {
        match $argument {
            Some(value) => value,
            None => return Ok(None),
        }
    };
}

/// `REGEXP_LIKE(text, pattern [, match_type])`
fn like(call: Call) -> Result<Expr> {
    let (compiler, types) = (Compiler::new(&call)?, given(&call, 2, &[Text, Text, Text]));
    call.rowwise::<i64>(types, move |_, row| {
        let (text, pattern) = or_null!(text_and_pattern(row)?);
        let regex = or_null!(compiler.compile(pattern, row, 2)?);
        Ok(Some(regex.is_match(&utf8::repair(text)).into()))
    })
}

/// `REGEXP_SUBSTR(text, pattern [, position [, occurrence [, match_type]]])`
fn substr(call: Call) -> Result<Expr> {
    let (compiler, types) = (Compiler::new(&call)?, given(&call, 2, &[Text, Text, Int, Int, Text]));
    call.rowwise::<Str>(types, move |_, row| {
        let (text, pattern) = or_null!(text_and_pattern(row)?);
        let subject = Subject::new(&text[offset_of(text, or_null!(int_or(row, 2, 1)))?..]);
        let skipped = skipped_before(or_null!(int_or(row, 3, 1)));
        let regex = or_null!(compiler.compile(pattern, row, 4)?);
        Ok(regex.find_iter(subject.as_str()).nth(skipped).map(|found| subject.original(found.range()).to_vec()))
    })
}

/// `REGEXP_INSTR(text, pattern [, position [, occurrence [, return_option [, match_type]]]])`
fn instr(call: Call) -> Result<Expr> {
    let (compiler, types) = (Compiler::new(&call)?, given(&call, 2, &[Text, Text, Int, Int, Int, Text]));
    call.rowwise::<i64>(types, move |_, row| {
        let (text, pattern) = or_null!(text_and_pattern(row)?);
        let position = or_null!(int_or(row, 2, 1));
        // Unlike its siblings, this function accepts any positive position in an empty text.
        let start = if text.is_empty() && position > 0 { 0 } else { offset_of(text, position)? };
        let skipped = skipped_before(or_null!(int_or(row, 3, 1)));
        let returns_end = match or_null!(int_or(row, 4, 0)) {
            option @ (0 | 1) => option == 1,
            _ => return Err(error("Incorrect arguments to regexp_instr: return_option must be 1 or 0")),
        };
        let regex = or_null!(compiler.compile(pattern, row, 5)?);
        let text = utf8::repair(&text[start..]);
        Ok(Some(regex.find_iter(&text).nth(skipped).map_or(0, |found| {
            let offset = if returns_end { found.end() } else { found.start() };
            position + text[..offset].chars().count() as i64
        })))
    })
}

/// `REGEXP_REPLACE(text, pattern, replacement [, position [, occurrence [, match_type]]])`. Occurrence 0 means all.
fn replace(call: Call) -> Result<Expr> {
    let (compiler, types) = (Compiler::new(&call)?, given(&call, 3, &[Text, Text, Text, Int, Int, Text]));
    call.rowwise::<Str>(types, move |cx, row| {
        let (text, pattern) = or_null!(text_and_pattern(row)?);
        let replacement = or_null!(row.get::<Str>(2));
        let (before, searched) = text.split_at(offset_of(text, or_null!(int_or(row, 3, 1)))?);
        let occurrence = or_null!(int_or(row, 4, 0));
        let regex = or_null!(compiler.compile(pattern, row, 5)?);
        let subject = Subject::new(searched);
        let matches = regex.captures_iter(subject.as_str()).skip(skipped_before(occurrence));
        let (mut result, mut copied) = (before.to_vec(), 0);
        for groups in matches.take(if occurrence == 0 { usize::MAX } else { 1 }) {
            cx.interrupt.check()?;
            let found = groups.get_match();
            result.extend_from_slice(subject.original(copied..found.start()));
            if !expand(cx, replacement, &groups, &subject, &mut result)? {
                return Ok(None);
            }
            copied = found.end();
        }
        result.extend_from_slice(subject.original(copied..subject.as_str().len()));
        Ok(Some(result))
    })
}

/// Appends a replacement, in which `\0` to `\9` are groups and any other escaped byte is itself. Returns `false` if the
/// result becomes too long.
fn expand(
    cx: &mut EvalContext,
    mut replacement: &[u8],
    groups: &Captures<'_>,
    subject: &Subject<'_>,
    result: &mut Str,
) -> Result<bool> {
    loop {
        let part;
        (part, replacement) = match replacement {
            [] | [b'\\'] => return Ok(true),
            [b'\\', digit @ b'0'..=b'9', rest @ ..] => match usize::from(digit - b'0') {
                number if number >= groups.len() => return Err(error("Substitution number is out of range")),
                number => (subject.original(groups.get(number).map_or(0..0, |group| group.range())), rest),
            },
            [b'\\', rest @ ..] => rest.split_at(1),
            _ => replacement.split_at(memchr::memchr(b'\\', replacement).unwrap_or(replacement.len())),
        };
        if !fits_packet(cx, "regexp_replace", result.len() + part.len())? {
            return Ok(false);
        }
        result.extend_from_slice(part);
    }
}

/// Compiles the patterns of one call.
struct Compiler {
    default_options: u8,
    memo: Memo<Result<Regex>>,
}

impl Compiler {
    fn new(call: &Call) -> Result<Compiler> {
        // Under the old collation framework, a function that returns an integer does not carry its collation.
        let collation =
            if call.field.collation.is_binary() { call.arg_field(0)?.collation } else { call.field.collation };
        let default_options = if collation.regexp_ignores_case() { IGNORE_CASE } else { 0 };
        Ok(Compiler { default_options, memo: Memo::default() })
    }

    /// Compiles `pattern` with the optional match type at `index`. Returns `None` if that is NULL.
    fn compile(&self, pattern: &[u8], row: Row<'_>, index: usize) -> Result<Option<Ref<'_, Regex>>> {
        let match_type = if index < row.len() { or_null!(row.get::<Str>(index)) } else { &[] };
        let options = match_type.iter().try_fold(self.default_options, |options, letter| match letter {
            b'i' => Ok(options | IGNORE_CASE),
            b'c' => Ok(options & !IGNORE_CASE),
            b'm' => Ok(options | MULTI_LINE),
            b's' => Ok(options | DOT_MATCHES_NEWLINE),
            _ => Err(error("Invalid match type")),
        })?;
        let compiled = self.memo.get(pattern, options, || build_regex(pattern, options));
        compiled.as_ref().map_err(Error::clone)?;
        Ok(Ref::filter_map(compiled, |compiled| compiled.as_ref().ok()).ok())
    }
}

fn build_regex(pattern: &[u8], options: u8) -> Result<Regex> {
    let invalid = |reason: &str| error(format_args!("error parsing regexp: {reason}"));
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(invalid("expression too large"));
    }
    let pattern = str::from_utf8(pattern).map_err(|_| invalid("invalid UTF-8"))?;
    RegexBuilder::new(&syntax::translate(pattern).map_err(invalid)?)
        .case_insensitive(options & IGNORE_CASE != 0)
        .multi_line(options & MULTI_LINE != 0)
        .dot_matches_new_line(options & DOT_MATCHES_NEWLINE != 0)
        .build()
        // The earlier lines of the message show the translated pattern.
        .map_err(|cause| invalid(cause.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ")))
}

fn error(reason: impl Display) -> Error {
    Error::sql(code::REGEXP, format!("Got error '{:.64}' from regexp", reason.to_string()))
}

/// Returns the types of the arguments that `call` should have, given that all but the first `required` are optional.
fn given(call: &Call, required: usize, types: &'static [EvalType]) -> &'static [EvalType] {
    &types[..call.args().len().clamp(required, types.len())]
}

fn text_and_pattern(row: Row<'_>) -> Result<Option<(&[u8], &[u8])>> {
    match row.get::<Str>(0).zip(row.get::<Str>(1)) {
        Some((_, [])) => Err(error("Empty pattern is invalid")),
        both => Ok(both),
    }
}

fn int_or(row: Row<'_>, index: usize, default: i64) -> Option<i64> {
    if index < row.len() { row.get::<i64>(index) } else { Some(default) }
}

/// Returns the offset of the character at `position`, which counts from 1.
fn offset_of(text: &[u8], position: i64) -> Result<usize> {
    let offset = (position > 0).then(|| utf8::prefix_len(text, position as usize - 1));
    offset
        .filter(|offset| *offset < text.len() || position == 1)
        .ok_or_else(|| error("Index out of bounds in regular expression search"))
}

/// Returns the number of matches before an occurrence. An occurrence below 1 counts as the first.
fn skipped_before(occurrence: i64) -> usize {
    occurrence.max(1) as usize - 1
}

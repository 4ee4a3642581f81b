//! String functions. The signatures named `Utf8` count characters, and their counterparts count bytes.

#[cfg(test)]
mod tests;

use std::fmt::Write;
use std::iter;
use std::ops::Range;

use bstr::ByteSlice;
use memchr::memmem;

use super::{Sig, Table};
use crate::column::Value;
use crate::expr::{Call, Expr};
use crate::types::collation::{Charset, utf8};
use crate::types::{EvalType, Str};
use crate::{Error, EvalContext, Flags, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::Length, |call| measure(call, <[u8]>::len)),
    (Sig::BitLength, |call| measure(call, |text| text.len() * 8)),
    (Sig::CharLength, |call| measure(call, <[u8]>::len)),
    (Sig::CharLengthUtf8, |call| measure(call, utf8::char_count)),
    (Sig::Ascii, |call| measure(call, |text| text.first().map_or(0, |byte| usize::from(*byte)))),
    // A binary string has no case.
    (Sig::Upper, |call| transform(call, <[u8]>::to_vec)),
    (Sig::Lower, |call| transform(call, <[u8]>::to_vec)),
    (Sig::UpperUtf8, |call| change_case(call, Charset::to_upper)),
    (Sig::LowerUtf8, |call| change_case(call, Charset::to_lower)),
    (Sig::Reverse, |call| transform(call, |text| text.iter().rev().copied().collect())),
    (Sig::ReverseUtf8, |call| transform(call, |text| utf8::repair(text).chars().rev().collect::<String>().into())),
    (Sig::LTrim, |call| transform(call, |text| text[text.find_not_byteset(" ").unwrap_or(text.len())..].to_vec())),
    (Sig::RTrim, |call| transform(call, |text| utf8::trim_end_spaces(text).to_vec())),
    (Sig::HexStrArg, |call| transform(call, |text| hex::encode_upper(text).into())),
    (Sig::HexIntArg, |call| call.unary::<i64, Str>(|_, number| Ok(Some(format!("{number:X}").into())))),
    (Sig::Right, |call| right(call, Unit::Byte)),
    (Sig::RightUtf8, |call| right(call, Unit::Character)),
    (Sig::Substring2Args, |call| substring_from(call, Unit::Byte)),
    (Sig::Substring2ArgsUtf8, |call| substring_from(call, Unit::Character)),
    (Sig::Substring3Args, |call| substring(call, Unit::Byte)),
    (Sig::Substring3ArgsUtf8, |call| substring(call, Unit::Character)),
    (Sig::Concat, concat),
    (Sig::ConcatWs, concat_ws),
    (Sig::Replace, replace),
    (Sig::Space, space),
    (Sig::Strcmp, strcmp),
    (Sig::Elt, elt),
    (Sig::FieldInt, |call| field(call, EvalType::Int)),
    (Sig::FieldReal, |call| field(call, EvalType::Real)),
    (Sig::FieldString, |call| field(call, EvalType::String)),
    (Sig::ToBinary, to_binary),
    (Sig::FromBinary, from_binary),
];

/// The longest result of SPACE, whatever `max_allowed_packet` is.
const SPACES_MAX: usize = 1 << 24;

/// Returns whether `function` may return `len` bytes. If not, its result is NULL with a warning, or an error.
pub(super) fn fits_packet(cx: &mut EvalContext, function: &str, len: usize) -> Result<bool> {
    let limit = cx.max_allowed_packet;
    if len <= limit {
        return Ok(true);
    }
    let message = format!("Result of {function}() was larger than max_allowed_packet ({limit}) - truncated");
    let error = Error::sql(code::ALLOWED_PACKET_OVERFLOWED, message);
    if !cx.flags.has(Flags::TRUNCATE_AS_WARNING) && !cx.flags.has(Flags::IGNORE_TRUNCATE) {
        return Err(error);
    }
    cx.warn(error);
    Ok(false)
}

/// A function from a string to a number.
pub(super) fn measure(call: Call, f: fn(&[u8]) -> usize) -> Result<Expr> {
    call.unary::<Str, i64>(move |_, text| Ok(Some(f(text) as i64)))
}

/// A function from a string to a string.
pub(super) fn transform(call: Call, f: fn(&[u8]) -> Str) -> Result<Expr> {
    call.unary::<Str, Str>(move |_, text| Ok(Some(f(text))))
}

fn change_case(call: Call, f: fn(Charset, &[u8]) -> Str) -> Result<Expr> {
    let charset = call.arg_field(0)?.collation.charset();
    call.unary::<Str, Str>(move |_, text| Ok(Some(f(charset, text))))
}

/// What positions and lengths count.
#[derive(Clone, Copy)]
enum Unit {
    Byte,
    Character,
}

impl Unit {
    /// Returns the part of `text` that `select` chooses, given its length. The range may end behind the text.
    fn slice(self, text: &[u8], select: impl FnOnce(usize) -> Range<usize>) -> Str {
        if matches!(self, Unit::Byte) || text.is_ascii() {
            let range = select(text.len());
            return text.get(range.start..range.end.min(text.len())).unwrap_or_default().to_vec();
        }
        let text = utf8::repair(text);
        let range = select(text.chars().count());
        text.chars().skip(range.start).take(range.len()).collect::<String>().into()
    }
}

/// Converts a count. A negative one is 0, and so is an unsigned one above `i64::MAX`.
fn count_of(count: i64) -> usize {
    usize::try_from(count).unwrap_or(0)
}

/// Converts a position that counts from 1, or backwards from -1. An invalid one gives the end.
fn start_of(position: i64, len: usize) -> usize {
    let start = if position > 0 { position - 1 } else { position + len as i64 };
    usize::try_from(start).map_or(len, |start| start.min(len))
}

fn right(call: Call, unit: Unit) -> Result<Expr> {
    call.binary::<Str, i64, Str>(move |_, text, count| {
        Ok(Some(unit.slice(text, |len| len.saturating_sub(count_of(count))..len)))
    })
}

fn substring_from(call: Call, unit: Unit) -> Result<Expr> {
    call.binary::<Str, i64, Str>(move |_, text, position| {
        Ok(Some(unit.slice(text, |len| start_of(position, len)..len)))
    })
}

fn substring(call: Call, unit: Unit) -> Result<Expr> {
    call.rowwise::<Str>(&[EvalType::String, EvalType::Int, EvalType::Int], move |_, row| {
        let (Some(text), Some(position), Some(count)) = (row.get::<Str>(0), row.get::<i64>(1), row.get::<i64>(2))
        else {
            return Ok(None);
        };
        Ok(Some(unit.slice(text, |len| {
            let start = start_of(position, len);
            // In TiDB an end that overflows selects nothing.
            start..count.checked_add(start as i64).map_or(0, count_of)
        })))
    })
}

/// Returns the argument types of a function that takes a `first` and any number of `others`.
fn variadic(call: &Call, first: EvalType, others: EvalType) -> Vec<EvalType> {
    iter::once(first).chain(call.args().iter().skip(1).map(|_| others)).collect()
}

fn concat(call: Call) -> Result<Expr> {
    let types = variadic(&call, EvalType::String, EvalType::String);
    call.rowwise::<Str>(&types, |cx, row| {
        let mut joined = Vec::new();
        for index in 0..row.len() {
            match row.get::<Str>(index) {
                Some(part) if fits_packet(cx, "concat", joined.len() + part.len())? => joined.extend_from_slice(part),
                _ => return Ok(None),
            }
        }
        Ok(Some(joined))
    })
}

fn concat_ws(call: Call) -> Result<Expr> {
    let types = variadic(&call, EvalType::String, EvalType::String);
    call.rowwise::<Str>(&types, |cx, row| {
        let Some(separator) = row.get::<Str>(0) else { return Ok(None) };
        let parts = (1..row.len()).filter_map(|index| row.get::<Str>(index));
        let len = parts.clone().map(|part| part.len() + separator.len()).sum::<usize>().saturating_sub(separator.len());
        Ok(fits_packet(cx, "concat_ws", len)?.then(|| bstr::join(separator, parts)))
    })
}

/// Matches bytes, whatever the collation.
fn replace(call: Call) -> Result<Expr> {
    call.rowwise::<Str>(&[EvalType::String; 3], |cx, row| {
        let [Some(text), Some(old), Some(new)] = [0, 1, 2].map(|index| row.get::<Str>(index)) else { return Ok(None) };
        if old.is_empty() {
            return Ok(Some(text.to_vec()));
        }
        let growth = match new.len().saturating_sub(old.len()) {
            0 => 0,
            each => memmem::find_iter(text, old).count().saturating_mul(each),
        };
        Ok(fits_packet(cx, "replace", text.len().saturating_add(growth))?.then(|| text.replace(old, new)))
    })
}

fn space(call: Call) -> Result<Expr> {
    call.unary::<i64, Str>(|cx, count| {
        let count = count_of(count);
        Ok((fits_packet(cx, "space", count)? && count <= SPACES_MAX).then(|| vec![b' '; count]))
    })
}

fn strcmp(call: Call) -> Result<Expr> {
    let collation = call.field.collation;
    call.binary::<Str, Str, i64>(move |_, left, right| Ok(Some(collation.compare(left, right) as i64)))
}

fn elt(call: Call) -> Result<Expr> {
    let types = variadic(&call, EvalType::Int, EvalType::String);
    call.rowwise::<Str>(&types, |_, row| {
        let index = row.get::<i64>(0).map(count_of).filter(|index| (1..row.len()).contains(index));
        Ok(index.and_then(|index| row.get::<Str>(index)).map(<[u8]>::to_vec))
    })
}

/// Returns the position of the first argument among the others, or 0. As in TiDB, integers compare by their bits.
fn field(call: Call, eval_type: EvalType) -> Result<Expr> {
    let (types, field) = (variadic(&call, eval_type, eval_type), call.field.clone());
    call.rowwise::<i64>(&types, move |_, row| {
        let position = match row.value(0) {
            Value::Null => None,
            wanted => (1..row.len()).find(|index| wanted.compare(row.value(*index), &field).is_eq()),
        };
        Ok(Some(position.unwrap_or(0) as i64))
    })
}

fn to_binary(call: Call) -> Result<Expr> {
    let charset = call.arg_field(0)?.collation.charset();
    call.unary::<Str, Str>(move |_, text| {
        charset.encode(text).map(Some).map_err(|invalid| {
            let message = format!("Invalid {} character string: '{}'", charset.name(), hex::encode_upper(invalid));
            Error::sql(code::INVALID_CHARACTER_STRING, message)
        })
    })
}

/// Malformed input is an error, as in TiKV. TiDB itself only warns in an explicit cast, but a plan does not mark one.
fn from_binary(call: Call) -> Result<Expr> {
    let charset = call.field.collation.charset();
    call.unary::<Str, Str>(move |_, bytes| {
        charset.decode(bytes).map(Some).ok_or_else(|| cannot_convert(bytes, charset))
    })
}

fn cannot_convert(bytes: &[u8], charset: Charset) -> Error {
    const SHOWN_MAX: usize = 6;
    let mut shown = String::new();
    for byte in bytes.iter().take(SHOWN_MAX) {
        let _ = if byte.is_ascii() { shown.write_char(char::from(*byte)) } else { write!(shown, "\\x{byte:X}") };
    }
    let more = if bytes.len() > SHOWN_MAX { "..." } else { "" };
    let message = format!("Cannot convert string '{shown}{more}' from binary to {}", charset.name());
    Error::sql(code::CANNOT_CONVERT_STRING, message)
}

//! Reads and validates binary JSON. All numbers are little-endian.
//!
//! ```text
//! object = count:u32 size:u32 (offset:u32 length:u16)* (tag:u8 offset:u32)* key* value*
//! array  = count:u32 size:u32                          (tag:u8 offset:u32)*      value*
//! ```
//!
//! Offsets and the size start at the count. A literal stands in place of its offset. Keys are sorted bytewise.

use base::codec::decode_varint;

use super::{JsonRef, Node};
use crate::types::{Duration, Time};
use crate::{Error, Result};

/// The type bytes.
pub(super) mod tag {
    pub(crate) const OBJECT: u8 = 1;
    pub(crate) const ARRAY: u8 = 3;
    pub(crate) const LITERAL: u8 = 4;
    pub(crate) const INT: u8 = 9;
    pub(crate) const UINT: u8 = 10;
    pub(crate) const DOUBLE: u8 = 11;
    pub(crate) const STRING: u8 = 12;
    pub(crate) const OPAQUE: u8 = 13;
    pub(crate) const DATE: u8 = 14;
    pub(crate) const DATETIME: u8 = 15;
    pub(crate) const TIMESTAMP: u8 = 16;
    pub(crate) const DURATION: u8 = 17;
}

pub(super) const HEADER_BYTES: usize = 8;
pub(super) const KEY_ENTRY_BYTES: usize = 6;
pub(super) const VALUE_ENTRY_BYTES: usize = 5;
/// The bits of a time that hold its kind and fsp. They are zero in JSON.
pub(super) const TIME_TYPE_BITS: u64 = 0xf;

/// The deepest nesting of a stored value. It exceeds the limit for new documents, which JSON_MERGE and the JSON
/// aggregates do not apply.
const STORED_DEPTH_MAX: usize = 256;

const WELL_FORMED: &str = "JSON is validated when it is decoded";

impl<'a> JsonRef<'a> {
    /// The JSON literal `null`.
    pub const NULL: JsonRef<'static> = JsonRef { tag: tag::LITERAL, body: &[0] };

    /// Decodes and validates a datum's payload in linear time, and advances `bytes`.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<JsonRef<'a>> {
        let (payload, rest) = bytes.split_at(JsonRef::encoded_len(bytes)?);
        let value = JsonRef::from_encoded(payload);
        value
            .validate(STORED_DEPTH_MAX)
            .ok_or_else(|| Error::corrupt("a JSON value is malformed or nested too deeply"))?;
        *bytes = rest;
        Ok(value)
    }

    /// Returns the length of the payload at the start of `bytes`, without validating its contents.
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        let value = bytes.split_first().and_then(|(tag, rest)| JsonRef::delimit(*tag, rest));
        Ok(1 + value.ok_or_else(|| Error::corrupt("a JSON value is truncated or has an unknown type"))?.body.len())
    }

    /// Wraps the output of [`encode`](Self::encode).
    #[inline]
    pub fn from_encoded(bytes: &'a [u8]) -> JsonRef<'a> {
        JsonRef { tag: bytes[0], body: &bytes[1..] }
    }

    /// Appends a datum's payload.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.push(self.tag);
        out.extend_from_slice(self.body);
    }

    /// Returns the top level of the value.
    pub fn node(self) -> Node<'a> {
        self.try_node().expect(WELL_FORMED)
    }

    /// Returns the contents of an array or an object.
    pub fn container(self) -> Option<Container<'a>> {
        matches!(self.tag, tag::ARRAY | tag::OBJECT).then(|| Container::new(self).expect(WELL_FORMED))
    }

    /// Returns whether the value is an object.
    pub fn is_object(self) -> bool {
        self.tag == tag::OBJECT
    }

    /// Returns the elements of an array, or else the value itself.
    pub fn elements_or_self(self) -> impl Iterator<Item = JsonRef<'a>> {
        let array = self.container().filter(|_| !self.is_object());
        (0..array.map_or(1, Container::count)).map(move |index| array.map_or(self, |array| array.value(index)))
    }

    /// Returns the address of the body, which identifies a value within its document.
    pub(super) fn address(self) -> usize {
        self.body.as_ptr().addr()
    }

    /// Returns the value whose body starts `bytes`.
    fn delimit(tag: u8, bytes: &'a [u8]) -> Option<JsonRef<'a>> {
        let len = match tag {
            tag::OBJECT | tag::ARRAY => read_u32(bytes, 4)?,
            tag::LITERAL => 1,
            tag::INT..=tag::DOUBLE | tag::DATE..=tag::TIMESTAMP => 8,
            tag::DURATION => 12,
            tag::STRING => bytes.len() - split_string(bytes)?.1.len(),
            tag::OPAQUE => bytes.len() - split_string(bytes.get(1..)?)?.1.len(),
            _ => return None,
        };
        Some(JsonRef { tag, body: bytes.get(..len)? })
    }

    fn try_node(self) -> Option<Node<'a>> {
        let bits = || self.body.first_chunk().copied().map(u64::from_le_bytes);
        let time = |type_bits| Time::from_bits(bits()? & !TIME_TYPE_BITS | type_bits).ok().map(Node::Time);
        Some(match self.tag {
            tag::OBJECT => Node::Object(Container::new(self)?),
            tag::ARRAY => Node::Array(Container::new(self)?),
            tag::LITERAL => *[Node::Null, Node::Bool(true), Node::Bool(false)].get(usize::from(*self.body.first()?))?,
            tag::INT => Node::Int(bits()? as i64),
            tag::UINT => Node::Uint(bits()?),
            tag::DOUBLE => Node::Double(f64::from_bits(bits()?)),
            tag::STRING => Node::String(split_string(self.body)?.0),
            tag::OPAQUE => Node::Opaque(*self.body.first()?, split_string(self.body.get(1..)?)?.0),
            // The argument is the low four bits of a `Time`: 14 for a DATE, and 12 or 13 for a DATETIME or a TIMESTAMP
            // with the fsp 6.
            tag::DATE => time(14)?,
            tag::DATETIME => time(12)?,
            tag::TIMESTAMP => time(13)?,
            tag::DURATION => Node::Duration(Duration::new(bits()? as i64, read_u32(self.body, 8)?.min(6) as u8).ok()?),
            _ => return None,
        })
    }

    /// Keys and values must follow one another without overlap, so that no walk reads a byte twice.
    fn validate(self, depth_left: usize) -> Option<()> {
        let (Node::Array(container) | Node::Object(container)) = self.try_node()? else { return Some(()) };
        let mut end = self.address() + container.value_entries + container.count * VALUE_ENTRY_BYTES;
        let mut claim = |part: &[u8]| {
            let start = part.as_ptr().addr();
            (start >= std::mem::replace(&mut end, start + part.len())).then_some(())
        };
        if self.is_object() {
            (0..container.count).try_for_each(|index| claim(container.try_key(index)?))?;
        }
        (0..container.count).try_for_each(|index| {
            let value = container.try_value(index)?;
            if value.tag != tag::LITERAL {
                claim(value.body)?;
            }
            value.validate(depth_left.checked_sub(1)?)
        })
    }
}

/// The contents of an array or an object.
#[derive(Clone, Copy, Debug)]
pub struct Container<'a> {
    body: &'a [u8],
    count: usize,
    /// The offset of the first value entry.
    value_entries: usize,
}

impl<'a> Container<'a> {
    fn new(value: JsonRef<'a>) -> Option<Container<'a>> {
        let count = read_u32(value.body, 0)?;
        let value_entries = HEADER_BYTES + if value.is_object() { count * KEY_ENTRY_BYTES } else { 0 };
        let fits = value_entries + count * VALUE_ENTRY_BYTES <= value.body.len();
        fits.then_some(Container { body: value.body, count, value_entries })
    }

    /// Returns the number of values.
    pub fn count(self) -> usize {
        self.count
    }

    /// Returns the values in order.
    pub fn values(self) -> impl Iterator<Item = JsonRef<'a>> {
        (0..self.count).map(move |index| self.value(index))
    }

    /// Returns the keys and values of an object.
    pub(super) fn members(self) -> impl Iterator<Item = (&'a [u8], JsonRef<'a>)> {
        (0..self.count).map(move |index| (self.key(index), self.value(index)))
    }

    /// Returns the value of an object's member.
    pub(super) fn get(self, key: &[u8]) -> Option<JsonRef<'a>> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low.midpoint(high);
            match key.cmp(self.key(middle)) {
                std::cmp::Ordering::Less => high = middle,
                std::cmp::Ordering::Equal => return Some(self.value(middle)),
                std::cmp::Ordering::Greater => low = middle + 1,
            }
        }
        None
    }

    pub(super) fn value(self, index: usize) -> JsonRef<'a> {
        self.try_value(index).expect(WELL_FORMED)
    }

    fn key(self, index: usize) -> &'a [u8] {
        self.try_key(index).expect(WELL_FORMED)
    }

    fn try_value(self, index: usize) -> Option<JsonRef<'a>> {
        let entry = self.value_entries + index * VALUE_ENTRY_BYTES;
        let tag = *self.body.get(entry)?;
        let offset = if tag == tag::LITERAL { entry + 1 } else { read_u32(self.body, entry + 1)? };
        JsonRef::delimit(tag, self.body.get(offset..)?)
    }

    fn try_key(self, index: usize) -> Option<&'a [u8]> {
        let entry = HEADER_BYTES + index * KEY_ENTRY_BYTES;
        let len = u16::from_le_bytes(*self.body.get(entry + 4..)?.first_chunk()?);
        self.body.get(read_u32(self.body, entry)?..)?.get(..len.into())
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?) as usize)
}

/// Splits `bytes` into a string, which is preceded by its length, and the rest.
fn split_string(mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = decode_varint(&mut bytes).ok()?;
    bytes.split_at_checked(usize::try_from(len).ok()?)
}

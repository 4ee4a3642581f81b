//! Zero-copy access to protobuf's wire format, one field at a time.
//!
//! Meant for the few messages that a core handles a million times per second. The generated structs are hundreds of
//! bytes large and update a reference count for each bytes field.

use super::ShallowError;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

const GROUP_DEPTH_MAX: u32 = 100;
const FIELD_MAX: u64 = (1 << 29) - 1;

/// The value of a field, by wire type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Wire type 0.
    Varint(u64),
    /// Wire type 2: bytes, text, a message, or packed numbers.
    Bytes(&'a [u8]),
    /// A fixed-size number or a group. Its content is skipped.
    Other,
}

impl<'a> Value<'a> {
    /// Returns the value as an integer. `field` is used for the error.
    ///
    /// # Errors
    /// [`ShallowError::WrongType`] if the value is not a varint.
    #[inline]
    pub fn varint(self, field: u32) -> Result<u64, ShallowError> {
        match self {
            Value::Varint(number) => Ok(number),
            _ => Err(ShallowError::WrongType { field }),
        }
    }

    /// Returns the bytes of a message, string or byte string. `field` is used for the error.
    ///
    /// # Errors
    /// [`ShallowError::WrongType`] if the value is not length-delimited.
    #[inline]
    pub fn message(self, field: u32) -> Result<&'a [u8], ShallowError> {
        match self {
            Value::Bytes(bytes) => Ok(bytes),
            _ => Err(ShallowError::WrongType { field }),
        }
    }
}

/// Iterates over the field numbers and values of a message, in wire order. Stops after an error.
pub struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Creates an iterator over an encoded message.
    #[inline]
    pub fn new(message: &'a [u8]) -> Fields<'a> {
        Fields { rest: message }
    }

    #[inline(always)]
    fn read(&mut self) -> Result<(u32, Value<'a>), ShallowError> {
        let (field, wire_type) = self.key()?;
        Ok((field, self.value(field, wire_type, 0)?))
    }

    #[inline(always)]
    fn key(&mut self) -> Result<(u32, u8), ShallowError> {
        let key = varint(&mut self.rest)?;
        match key >> 3 {
            field @ 1..=FIELD_MAX => Ok((field as u32, (key & 7) as u8)),
            _ => Err(ShallowError::BadKey(key)),
        }
    }

    #[inline(always)]
    fn value(&mut self, field: u32, wire_type: u8, depth: u32) -> Result<Value<'a>, ShallowError> {
        match wire_type {
            0 => Ok(Value::Varint(varint(&mut self.rest)?)),
            1 => self.take(8).map(|_| Value::Other),
            2 => {
                let len = varint(&mut self.rest)?;
                self.take(len).map(Value::Bytes)
            }
            3 => self.skip_group(field, depth).map(|()| Value::Other),
            4 => Err(ShallowError::BadGroup),
            5 => self.take(4).map(|_| Value::Other),
            _ => Err(ShallowError::BadKey(u64::from(field) << 3 | u64::from(wire_type))),
        }
    }

    #[inline]
    fn take(&mut self, len: u64) -> Result<&'a [u8], ShallowError> {
        let len = usize::try_from(len).map_err(|_| ShallowError::Truncated)?;
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(ShallowError::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    #[cold]
    fn skip_group(&mut self, group: u32, depth: u32) -> Result<(), ShallowError> {
        if depth == GROUP_DEPTH_MAX {
            return Err(ShallowError::BadGroup);
        }
        loop {
            match self.key()? {
                (field, 4) if field == group => return Ok(()),
                (field, wire_type) => self.value(field, wire_type, depth + 1)?,
            };
        }
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Value<'a>), ShallowError>;

    // PERF: inlined together with its callees, so that fields and errors stay in registers.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.rest = &[];
        }
        Some(field)
    }
}

/// Consumes a varint from the front of `bytes`.
#[inline(always)]
pub(super) fn varint(bytes: &mut &[u8]) -> Result<u64, ShallowError> {
    let (number, rest) = match **bytes {
        [low @ ..0x80, ref rest @ ..] => (u64::from(low), rest),
        [low, high @ ..0x80, ref rest @ ..] => (u64::from(low & 0x7f) | u64::from(high) << 7, rest),
        _ => long_varint(bytes)?,
    };
    *bytes = rest;
    Ok(number)
}

fn long_varint(bytes: &[u8]) -> Result<(u64, &[u8]), ShallowError> {
    let mut number = 0;
    for (at, &byte) in bytes.iter().enumerate().take(10) {
        if at == 9 && byte > 1 {
            return Err(ShallowError::VarintTooLong);
        }
        number |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Ok((number, &bytes[at + 1..]));
        }
    }
    Err(ShallowError::Truncated)
}

/// Returns the encoded size of a length-delimited `field` with `len` bytes of content.
#[inline]
pub fn delimited_len(field: u32, len: usize) -> usize {
    key_len(field) + encoded_len_varint(len as u64) + len
}

/// Writes the key and length of a length-delimited `field`.
#[inline]
pub fn put_prefix(field: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

/// Returns the number of bytes that [`put_bytes`] writes.
#[inline]
pub fn bytes_len(field: u32, bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { delimited_len(field, bytes.len()) }
}

/// Writes a string or byte string. An empty one is omitted, as in proto3.
#[inline]
pub fn put_bytes(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        put_prefix(field, bytes.len(), out);
        out.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(message: &[u8]) -> Result<Vec<(u32, Value<'_>)>, ShallowError> {
        Fields::new(message).collect()
    }

    #[test]
    fn each_wire_type_is_read_or_skipped() {
        let message = [
            0x08, 0x96, 0x01, // 1: varint 150
            0x11, 1, 2, 3, 4, 5, 6, 7, 8, // 2: 64 bits
            0x1a, 2, b'h', b'i', // 3: bytes
            0x23, 0x08, 1, 0x2b, 0x2c, 0x24, // 4: group with a varint and an empty group
            0x2d, 1, 2, 3, 4, // 5: 32 bits
        ];
        assert_eq!(
            fields(&message),
            Ok(vec![
                (1, Value::Varint(150)),
                (2, Value::Other),
                (3, Value::Bytes(b"hi")),
                (4, Value::Other),
                (5, Value::Other)
            ])
        );
    }

    #[test]
    fn malformed_input_returns_a_specific_error() {
        use ShallowError::*;
        for (message, error) in [
            (&[0x08][..], Truncated),
            (&[0x08, 0x80], Truncated),
            (&[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02], VarintTooLong),
            (&[0x0a, 3, 1, 2], Truncated),
            (&[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01], Truncated),
            (&[0x09, 1, 2, 3, 4, 5, 6, 7], Truncated),
            (&[0x0d, 1, 2, 3], Truncated),
            (&[0x00, 0x00], BadKey(0)),
            (&[0x0e], BadKey(0x0e)),
            (&[0x80, 0x80, 0x80, 0x80, 0x10, 0], BadKey(1 << 32)),
            (&[0x0c], BadGroup),
            (&[0x0b, 0x14], BadGroup),
            (&[0x0b, 0x08, 1], Truncated),
        ] {
            assert_eq!(fields(message), Err(error), "{message:x?}");
        }
        assert_eq!(
            fields(&[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01]),
            Ok(vec![(1, Value::Varint(u64::MAX))])
        );
    }

    #[test]
    fn group_nesting_is_limited_to_100() {
        let nested = |depth: usize| [vec![0x0b; depth], vec![0x0c; depth]].concat();
        assert_eq!(fields(&nested(100)), Ok(vec![(1, Value::Other)]));
        assert_eq!(fields(&nested(101)), Err(ShallowError::BadGroup));
        assert_eq!(fields(&vec![0x0b; 1 << 20]), Err(ShallowError::BadGroup));
    }
}

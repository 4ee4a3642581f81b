//! Writes binary JSON.

use base::codec::encode_varint;

use super::binary::{HEADER_BYTES, KEY_ENTRY_BYTES, TIME_TYPE_BITS, VALUE_ENTRY_BYTES, tag};
use super::{Json, JsonRef, code};
use crate::types::{Duration, Time, TimeKind};
use crate::{Error, Result};

/// The most containers that may enclose a value of a new document.
pub(super) const DEPTH_MAX: usize = 100;

/// The size of the largest new array or object. It exceeds that of the largest row.
const CONTAINER_BYTES_MAX: usize = 128 << 20;

impl Json {
    /// Returns a string.
    pub fn string(text: &[u8]) -> Json {
        Json::with_length(&[tag::STRING], text)
    }

    /// Returns a value of a MySQL type that JSON lacks.
    pub fn opaque(type_code: u8, bytes: &[u8]) -> Json {
        Json::with_length(&[tag::OPAQUE, type_code], bytes)
    }

    /// Returns an array.
    pub fn array<'a>(elements: impl IntoIterator<Item = JsonRef<'a>>) -> Result<Json> {
        let mut builder = Builder::default();
        elements.into_iter().try_for_each(|element| builder.push(element))?;
        Ok(builder.finish(tag::ARRAY))
    }

    /// Returns an object. The keys must be distinct and in ascending order.
    pub fn object<'a>(members: impl IntoIterator<Item = (&'a [u8], JsonRef<'a>)>) -> Result<Json> {
        let mut builder = Builder::default();
        for (key, value) in members {
            builder.push_key(key)?;
            builder.push(value)?;
        }
        Ok(builder.finish(tag::OBJECT))
    }

    /// Fails if the document is nested more deeply than a new one may be.
    pub fn check_depth(self) -> Result<Json> {
        fn fits(value: JsonRef<'_>, depth_left: usize) -> bool {
            value
                .container()
                .is_none_or(|values| values.values().all(|value| depth_left > 0 && fits(value, depth_left - 1)))
        }
        if fits(self.as_ref(), DEPTH_MAX) { Ok(self) } else { Err(too_deep()) }
    }

    fn with_length(prefix: &[u8], bytes: &[u8]) -> Json {
        let mut out = Vec::with_capacity(prefix.len() + 5 + bytes.len());
        out.extend_from_slice(prefix);
        encode_varint(bytes.len() as u64, &mut out);
        out.extend_from_slice(bytes);
        Json(out)
    }

    fn new(tag: u8, body: &[u8]) -> Json {
        Json([&[tag], body].concat())
    }
}

pub(super) fn too_deep() -> Error {
    Error::sql(code::TOO_DEEP, "The JSON document exceeds the maximum depth.")
}

impl From<JsonRef<'_>> for Json {
    fn from(value: JsonRef<'_>) -> Json {
        Json::new(value.tag, value.body)
    }
}

impl From<bool> for Json {
    fn from(value: bool) -> Json {
        Json::new(tag::LITERAL, &[if value { 1 } else { 2 }])
    }
}

impl From<i64> for Json {
    fn from(value: i64) -> Json {
        Json::new(tag::INT, &value.to_le_bytes())
    }
}

impl From<u64> for Json {
    fn from(value: u64) -> Json {
        Json::new(tag::UINT, &value.to_le_bytes())
    }
}

impl From<f64> for Json {
    fn from(value: f64) -> Json {
        Json::new(tag::DOUBLE, &value.to_le_bytes())
    }
}

impl From<Time> for Json {
    fn from(time: Time) -> Json {
        let tag = match time.kind() {
            TimeKind::Date => tag::DATE,
            TimeKind::DateTime => tag::DATETIME,
            TimeKind::Timestamp => tag::TIMESTAMP,
        };
        Json::new(tag, &(time.to_bits() & !TIME_TYPE_BITS).to_le_bytes())
    }
}

/// The result has the fsp 6.
impl From<Duration> for Json {
    fn from(duration: Duration) -> Json {
        Json::new(tag::DURATION, &[&duration.nanos().to_le_bytes()[..], &6u32.to_le_bytes()].concat())
    }
}

/// An array or an object under construction.
#[derive(Default)]
pub(super) struct Builder {
    keys: Vec<u8>,
    key_lens: Vec<u16>,
    values: Vec<u8>,
    /// Each value's tag, and its literal or its offset in `values`.
    entries: Vec<(u8, u32)>,
}

impl Builder {
    fn push_key(&mut self, key: &[u8]) -> Result<()> {
        let too_long =
            |_| Error::sql(code::KEY_TOO_LONG, "TiDB does not yet support JSON objects with the key length >= 65536");
        self.key_lens.push(key.len().try_into().map_err(too_long)?);
        self.keys.extend_from_slice(key);
        Ok(())
    }

    pub(super) fn push(&mut self, value: JsonRef<'_>) -> Result<()> {
        if self.size() + value.body.len() > CONTAINER_BYTES_MAX {
            return Err(Error::sql(crate::code::UNKNOWN, "a JSON result exceeds 128 MiB"));
        }
        if value.tag == tag::LITERAL {
            self.entries.push((value.tag, value.body[0].into()));
        } else {
            self.entries.push((value.tag, self.values.len() as u32));
            self.values.extend_from_slice(value.body);
        }
        Ok(())
    }

    pub(super) fn finish(self, tag: u8) -> Json {
        let size = self.size();
        let values_offset = (size - self.values.len()) as u32;
        let mut key_offset = values_offset - self.keys.len() as u32;
        let mut out = Vec::with_capacity(1 + size);
        out.push(tag);
        out.extend((self.entries.len() as u32).to_le_bytes());
        out.extend((size as u32).to_le_bytes());
        for len in self.key_lens {
            out.extend(key_offset.to_le_bytes());
            out.extend(len.to_le_bytes());
            key_offset += u32::from(len);
        }
        for (tag, entry) in self.entries {
            out.push(tag);
            out.extend(if tag == tag::LITERAL { entry } else { values_offset + entry }.to_le_bytes());
        }
        out.extend_from_slice(&self.keys);
        out.extend_from_slice(&self.values);
        Json(out)
    }

    fn size(&self) -> usize {
        let entries = self.key_lens.len() * KEY_ENTRY_BYTES + self.entries.len() * VALUE_ENTRY_BYTES;
        HEADER_BYTES + entries + self.keys.len() + self.values.len()
    }
}

//! The bytes of a part: keys and values, each after its length, compressed and then encrypted.

use std::io::Read as _;

use bytes::{Buf as _, Bytes};
use external_storage::sha256;
use proto::backup::{CompressionType, DataFileInfo};

use crate::{Error, Keys};

/// The largest part that is read. TiKV flushes at a quarter of this, unless it is configured otherwise.
pub const PART_BYTES_MAX: u64 = 1 << 30;
const ZSTD_LEVEL: i32 = 1;

fn is_compressed(info: &DataFileInfo) -> Result<bool, Error> {
    match CompressionType::try_from(info.compression_type) {
        Ok(CompressionType::Unknown) => Ok(false),
        Ok(CompressionType::Zstd) => Ok(true),
        _ => Err(Error::Unsupported("another compression than zstd")),
    }
}

/// Returns the stored form of a part with the compression of `info`, and adds to `info` what [`unpack`] needs.
pub fn pack(mut part: Vec<u8>, keys: &Keys, info: &mut DataFileInfo) -> Result<Vec<u8>, Error> {
    (info.length, info.sha256) = (part.len() as u64, sha256(&part));
    if is_compressed(info)? {
        part = zstd::bulk::compress(&part, ZSTD_LEVEL).map_err(external_storage::Error::from)?;
    }
    (info.range_length, info.file_encryption_info) = (part.len() as u64, keys.encrypt(&mut part)?);
    Ok(part)
}

/// Decrypts, decompresses and checks a part.
pub fn unpack(mut part: Bytes, keys: &Keys, info: &DataFileInfo) -> Result<Bytes, Error> {
    let mut failure = Error::Altered;
    if let Some(encryption) = &info.file_encryption_info {
        (part, failure) = (keys.decrypt(encryption, part)?, Error::WrongKey);
    }
    if is_compressed(info)? {
        let mut plain = Vec::with_capacity(info.length.min(PART_BYTES_MAX) as usize);
        // One call needs the right length, which a request may lack, but saves a copy.
        let at_once = zstd::bulk::Decompressor::new().and_then(|mut all| all.decompress_to_buffer(&part, &mut plain));
        let streamed = |_| zstd::Decoder::with_buffer(&part[..])?.take(PART_BYTES_MAX + 1).read_to_end(&mut plain);
        match at_once.or_else(streamed) {
            Ok(length) if length as u64 > PART_BYTES_MAX => {
                return Err(Error::Unsupported("a part of more than 1 GiB"));
            }
            Ok(_) => part = plain.into(),
            Err(_) => return Err(failure),
        }
    }
    if info.sha256.is_empty() || info.sha256 == sha256(&part) { Ok(part) } else { Err(failure) }
}

pub(crate) fn append(part: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for field in [key, value] {
        part.extend((field.len() as u32).to_le_bytes());
        part.extend_from_slice(field);
    }
}

/// The stored keys and values of an unpacked part. It must not be used after an error.
pub struct Entries(pub Bytes);

impl Entries {
    fn field(&mut self) -> Option<Bytes> {
        let length = self.0.try_get_u32_le().ok()? as usize;
        (length <= self.0.len()).then(|| self.0.split_to(length))
    }
}

impl Iterator for Entries {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.0.is_empty()).then(|| self.field().zip(self.field()).ok_or(Error::Altered))
    }
}

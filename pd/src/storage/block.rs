//! The on-disk format of journal files and images.
//!
//! A record starts at a multiple of 4096 bytes with this little-endian header. The payload follows and may span blocks.
//!
//! ```text
//!  0 magic "BPDJ"            4 version:u16 = 2   6 zero:u16
//!  8 journal:u64            number of the file
//! 16 incarnation:u64        random, new with each file
//! 24 sequence:u64           of this record; continues across files
//! 32 durable:u64            the highest sequence known durable when this one was written
//! 40 length:u32             of the payload
//! 44 previous:u32           CRC-32C of the previous record, 0 for the first
//! 48 crc:u32                CRC-32C of the header (this field as zero) and the payload
//! 52 zeros to 64
//! ```
//!
//! A file's first record has no payload. Any other record without a payload is a seal: it is written when the journal
//! goes idle and marks all earlier records as acknowledged.
//!
//! Version 1 differs only in the meaning of the payloads. It is read but never written. Version 3 is
//! version 2 with encrypted payloads. The CRC covers the stored bytes, so a missing key never looks like a torn record.

use bytes::{Buf, Bytes};

/// The alignment of records.
pub(super) const BLOCK: usize = 4096;
/// The header size in bytes.
pub(super) const HEADER: usize = 64;
const MAGIC: &[u8; 4] = b"BPDJ";
/// The version that is written in plain text.
pub(super) const PLAIN_VERSION: u16 = 2;
/// The version with encrypted payloads, and the newest that can be read.
pub(super) const ENCRYPTED_VERSION: u16 = 3;
/// The oldest version that can be read.
pub(super) const FIRST_VERSION: u16 = 1;
const CRC_OFFSET: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) journal: u64,
    pub(super) incarnation: u64,
    pub(super) sequence: u64,
    pub(super) durable: u64,
    pub(super) previous: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) header: Header,
    pub(super) payload: Bytes,
    pub(super) crc: u32,
    pub(super) version: u16,
}

/// Returns the padded size of a record with `len` bytes of payload.
pub(super) fn record_len(len: usize) -> usize {
    (HEADER + len).next_multiple_of(BLOCK)
}

/// Encodes a record at the start of `out`, which must be zeroed and at least [`record_len`] long. Returns its CRC.
pub(super) fn encode(version: u16, header: Header, payload: &[u8], out: &mut [u8]) -> u32 {
    out[..4].copy_from_slice(MAGIC);
    out[4..6].copy_from_slice(&version.to_le_bytes());
    out[8..16].copy_from_slice(&header.journal.to_le_bytes());
    out[16..24].copy_from_slice(&header.incarnation.to_le_bytes());
    out[24..32].copy_from_slice(&header.sequence.to_le_bytes());
    out[32..40].copy_from_slice(&header.durable.to_le_bytes());
    let len = u32::try_from(payload.len()).expect("records are bounded far below 4 GiB");
    out[40..44].copy_from_slice(&len.to_le_bytes());
    out[44..48].copy_from_slice(&header.previous.to_le_bytes());
    out[HEADER..HEADER + payload.len()].copy_from_slice(payload);
    let crc = crc32c::crc32c(&out[..HEADER + payload.len()]);
    out[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
    crc
}

/// Decodes the record at the start of `block`. Returns `None` if it is incomplete or invalid.
pub(super) fn decode(block: &[u8]) -> Option<Record> {
    let head = block.get(..HEADER)?;
    let mut fields = head.strip_prefix(MAGIC)?;
    let version = fields.get_u16_le();
    if !(FIRST_VERSION..=ENCRYPTED_VERSION).contains(&version) || fields.get_u16_le() != 0 {
        return None;
    }
    let (journal, incarnation) = (fields.get_u64_le(), fields.get_u64_le());
    let (sequence, durable) = (fields.get_u64_le(), fields.get_u64_le());
    let (len, previous, crc) = (fields.get_u32_le() as usize, fields.get_u32_le(), fields.get_u32_le());
    let header = Header { journal, incarnation, sequence, durable, previous };
    let payload = block.get(HEADER..HEADER.checked_add(len)?)?;
    (record_crc(head, payload) == crc).then(|| Record {
        header,
        payload: Bytes::copy_from_slice(payload),
        crc,
        version,
    })
}

/// Returns whether `block` starts with a journal record of an unknown version.
pub(super) fn has_unknown_version(block: &[u8]) -> bool {
    let version = block.strip_prefix(MAGIC).and_then(|mut fields| fields.try_get_u16_le().ok());
    version.is_some_and(|version| !(FIRST_VERSION..=ENCRYPTED_VERSION).contains(&version))
}

fn record_crc(head: &[u8], payload: &[u8]) -> u32 {
    let mut head: [u8; HEADER] = head.try_into().expect("the slice has the header's length");
    head[CRC_OFFSET..CRC_OFFSET + 4].fill(0);
    crc32c::crc32c_append(crc32c::crc32c(&head), payload)
}

/// A version byte follows the magic.
const IMAGE_MAGIC: &[u8; 7] = b"BPDIMG\0";
const IMAGE_HEADER: usize = 40;

/// Encodes an image of all records up to `sequence`. Later records are in the files numbered `journal` and above.
///
/// ```text
///  0 magic "BPDIMG" 0 2     8 sequence:u64     16 journal:u64     24 length:u64
/// 32 crc:u32 of the header (this field as zero) and the payload      36 zero:u32      40 payload
/// ```
pub(super) fn encode_image(version: u16, sequence: u64, journal: u64, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(IMAGE_HEADER + payload.len());
    out.extend_from_slice(IMAGE_MAGIC);
    out.push(version as u8);
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&journal.to_le_bytes());
    out.extend_from_slice(&(payload.len() as u64).to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(payload);
    let crc = crc32c::crc32c(&out);
    out[32..36].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes an image into version, sequence, first file number and payload. Returns `None` if it is invalid.
pub(super) fn decode_image(image: Bytes) -> Option<(u16, u64, u64, Bytes)> {
    let head = image.get(..IMAGE_HEADER)?;
    let mut fields = head.strip_prefix(IMAGE_MAGIC)?;
    let version = u16::from(fields.get_u8());
    if !(FIRST_VERSION..=ENCRYPTED_VERSION).contains(&version) {
        return None;
    }
    let (sequence, journal, len) = (fields.get_u64_le(), fields.get_u64_le(), fields.get_u64_le());
    let crc = fields.get_u32_le();
    let mut zeroed: [u8; IMAGE_HEADER] = head.try_into().expect("the slice has the header's length");
    zeroed[32..36].fill(0);
    let payload = image.slice(IMAGE_HEADER..);
    let is_intact = payload.len() as u64 == len && crc32c::crc32c_append(crc32c::crc32c(&zeroed), &payload) == crc;
    is_intact.then_some((version, sequence, journal, payload))
}

//! The block format, and the scan that finds blocks in a segment.
//!
//! A block starts at a multiple of [`UNIT`] and occupies whole units. Its first word is [`MAGIC`]. That word is escaped
//! at the start of every later unit, so client data is never mistaken for a block, even inside a torn block.
//!
//! Records are encrypted before the escapes and the CRC. Finding and linking blocks therefore needs no key, and a
//! missing key never looks like a torn block.

use base::ShardId;
use bytes::Bytes;
use encryption::{DecryptError, Encryption, KeyHold};

use super::COUNTER_MAX;

/// The unit of writing, in bytes.
pub(crate) const UNIT: usize = 4096;
/// Size of the block header.
pub(crate) const HEADER: usize = 96;
/// The first bytes of a block. Read as a little-endian number, it exceeds every unit number.
pub(crate) const MAGIC: [u8; 4] = *b"BRLG";
/// The format version of a block in plain text.
const PLAIN_VERSION: u16 = 1;
/// The version of a block whose records are encrypted, and the newest that this code reads.
pub(crate) const VERSION: u16 = 2;

/// The purpose of a block. Informational only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags(pub(crate) u16);

impl Flags {
    /// Holds records.
    pub(crate) const DATA: Flags = Flags(0);
    /// The first block after the log was opened.
    pub(crate) const OPEN: Flags = Flags(1);
    /// An empty block that proves the blocks before it durable.
    pub(crate) const SEAL: Flags = Flags(2);
    /// Written by a purge to make a new `Header::oldest` durable.
    pub(crate) const MARK: Flags = Flags(4);
}

/// A block header. See docs/reference/formats.md for the encoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) flags: Flags,
    pub(crate) is_encrypted: bool,
    /// CRC-32C over header and payload, without this field.
    pub(crate) crc: u32,
    /// Length of the stored records in bytes.
    pub(crate) length: u32,
    pub(crate) shard: u32,
    /// CRC of the previous block in the log.
    pub(crate) previous: u32,
    pub(crate) segment: u64,
    /// Offset in the segment, in units.
    pub(crate) unit: u32,
    /// Number of records.
    pub(crate) records: u32,
    /// Increases each time the log is opened.
    pub(crate) incarnation: u64,
    /// The block's number in the log: one above that of the previous block.
    pub(crate) sequence: u64,
    /// Every block up to this sequence was durable when this one was written.
    pub(crate) durable: u64,
    /// Segments below this one are obsolete.
    pub(crate) oldest: u64,
    /// Highest lifecycle event up to the end of this block.
    pub(crate) event: u64,
    /// Number of escaped words.
    pub(crate) escapes: u32,
}

impl Header {
    /// Returns the block's size in units.
    pub(crate) fn units(&self) -> u32 {
        units_of(body_len(self.length, self.escapes))
    }

    /// Returns whether the counters are in the range that a log can write. Recovery relies on this.
    pub(crate) fn is_valid(&self) -> bool {
        [self.segment, self.incarnation, self.sequence, self.event].iter().all(|counter| *counter <= COUNTER_MAX)
            && (1..=self.segment).contains(&self.oldest)
            && self.durable < self.sequence
    }
}

fn body_len(length: u32, escapes: u32) -> usize {
    (length as usize).next_multiple_of(4) + 4 * escapes as usize
}

fn units_of(body: usize) -> u32 {
    u32::try_from((HEADER + body).div_ceil(UNIT)).expect("a block is far below 16 TiB")
}

/// Returns an upper bound on the units of a block with `length` bytes of records, including escapes.
pub(crate) fn units_bound(length: usize) -> u32 {
    let body = length.next_multiple_of(4);
    units_of(body + 4 * units_of(body) as usize)
}

/// Pads `records` into a payload, escapes [`MAGIC`] at the start of each later unit, and returns the escape count.
pub(crate) fn escape(records: &mut Vec<u8>) -> u32 {
    records.resize(records.len().next_multiple_of(4), 0);
    let mut escaped: Vec<u32> = Vec::new();
    for (unit, at) in (1u32..).zip((UNIT - HEADER..records.len()).step_by(UNIT)) {
        let word = &mut records[at..at + 4];
        if word == MAGIC {
            word.fill(0);
            escaped.push(unit);
        }
    }
    escaped.iter().for_each(|unit| records.extend_from_slice(&unit.to_le_bytes()));
    escaped.len() as u32
}

/// Reverses [`escape`]. Returns `None` if the escapes are invalid.
pub(crate) fn unescape(payload: Bytes, length: u32, escapes: u32) -> Option<Bytes> {
    let end = length as usize;
    if escapes == 0 {
        return (payload.len() >= end).then(|| payload.slice(..end));
    }
    let trailer = payload.get(end.next_multiple_of(4)..body_len(length, escapes))?;
    let mut records = payload[..end].to_vec();
    for unit in trailer.as_chunks().0 {
        let unit = u32::from_le_bytes(*unit) as usize;
        let at = unit.checked_mul(UNIT)?.checked_sub(HEADER)?;
        records.get_mut(at..at + 4)?.copy_from_slice(&MAGIC);
    }
    Some(Bytes::from(records))
}

/// Writes the block to the start of the zeroed buffer `out`, and sets `header.crc`.
pub(crate) fn write(header: &mut Header, payload: &[u8], out: &mut [u8]) {
    assert_eq!(payload.len(), body_len(header.length, header.escapes));
    let mut at = 0;
    let mut put = |bytes: &[u8]| {
        out[at..at + bytes.len()].copy_from_slice(bytes);
        at += bytes.len();
    };
    put(&MAGIC);
    put(&if header.is_encrypted { VERSION } else { PLAIN_VERSION }.to_le_bytes());
    put(&header.flags.0.to_le_bytes());
    put(&[0; 4]);
    put(&header.length.to_le_bytes());
    put(&header.shard.to_le_bytes());
    put(&header.previous.to_le_bytes());
    put(&header.segment.to_le_bytes());
    put(&header.unit.to_le_bytes());
    put(&header.records.to_le_bytes());
    put(&header.incarnation.to_le_bytes());
    put(&header.sequence.to_le_bytes());
    put(&header.durable.to_le_bytes());
    put(&header.oldest.to_le_bytes());
    put(&header.event.to_le_bytes());
    put(&header.escapes.to_le_bytes());
    put(&[0; 12]);
    assert_eq!(at, HEADER);
    out[HEADER..HEADER + payload.len()].copy_from_slice(payload);
    header.crc = checksum(&out[..HEADER + payload.len()]);
    out[8..12].copy_from_slice(&header.crc.to_le_bytes());
}

fn checksum(block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&block[..8]), &block[12..])
}

/// The result of parsing at one unit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// No intact block of this shard that belongs at this offset.
    Nothing,
    /// An intact block.
    Block(Header),
    /// An intact block with an unknown format version.
    Newer(u16),
}

/// Parses the block at the start of `bytes`, which were read from `unit` of a segment.
pub(crate) fn parse(shard: ShardId, unit: u32, bytes: &[u8]) -> Parsed {
    if bytes.len() < UNIT || bytes[..4] != MAGIC {
        return Parsed::Nothing;
    }
    let u16_at = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    let header = Header {
        flags: Flags(u16_at(6)),
        is_encrypted: u16_at(4) == VERSION,
        crc: u32_at(8),
        length: u32_at(12),
        shard: u32_at(16),
        previous: u32_at(20),
        segment: u64_at(24),
        unit: u32_at(32),
        records: u32_at(36),
        incarnation: u64_at(40),
        sequence: u64_at(48),
        durable: u64_at(56),
        oldest: u64_at(64),
        event: u64_at(72),
        escapes: u32_at(80),
    };
    // The sum fits in 64 bits, so a corrupt header cannot overflow it.
    let end = HEADER as u64 + u64::from(header.length).next_multiple_of(4) + 4 * u64::from(header.escapes);
    if end > bytes.len() as u64 || header.crc != checksum(&bytes[..end as usize]) {
        return Parsed::Nothing;
    }
    if !(PLAIN_VERSION..=VERSION).contains(&u16_at(4)) {
        return Parsed::Newer(u16_at(4));
    }
    if header.shard != shard.0 || header.unit != unit {
        return Parsed::Nothing;
    }
    Parsed::Block(header)
}

/// Copies the stored records out of a block that [`parse`] accepted. Returns `None` if its escapes are invalid.
pub(crate) fn records(header: &Header, bytes: &[u8]) -> Option<Bytes> {
    let payload = bytes.get(HEADER..HEADER + body_len(header.length, header.escapes))?;
    unescape(Bytes::copy_from_slice(payload), header.length, header.escapes)
}

/// Holds the data key of a block that [`parse`] accepted.
pub(crate) fn hold_key(header: &Header, bytes: &[u8], encryption: &Encryption) -> Option<KeyHold> {
    match (header.is_encrypted, header.escapes) {
        (false, _) => None,
        (true, 0) => encryption.hold_record(bytes.get(HEADER..HEADER + header.length as usize)?),
        (true, _) => encryption.hold_record(&records(header, bytes)?),
    }
}

/// Returns the plain text of a block's stored records.
pub(crate) fn decrypt(stored: Bytes, is_encrypted: bool, encryption: &Encryption) -> Result<Bytes, DecryptError> {
    if !is_encrypted {
        return Ok(stored);
    }
    let mut records = Vec::from(stored);
    encryption.decrypt_record(&mut records).map(|()| records.into())
}

/// Calls `found` for each intact block in `bytes`, which hold a whole segment.
///
/// # Errors
/// Returns the version of a block whose format is unknown.
pub(crate) fn scan(shard: ShardId, bytes: &[u8], mut found: impl FnMut(Header)) -> Result<(), u16> {
    let mut unit = 0;
    while let Some(rest) = bytes.get(unit as usize * UNIT..).filter(|rest| !rest.is_empty()) {
        match parse(shard, unit, rest) {
            Parsed::Nothing => unit += 1,
            Parsed::Newer(version) => return Err(version),
            Parsed::Block(header) => {
                found(header);
                unit += header.units();
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    fn header(length: usize, escapes: u32) -> Header {
        Header {
            flags: Flags::SEAL,
            is_encrypted: length % 2 == 1,
            crc: 0,
            length: length as u32,
            shard: 3,
            previous: 0xDEAD_BEEF,
            segment: 1 << 33,
            unit: 2,
            records: 1,
            incarnation: 9,
            sequence: 1 << 40,
            durable: 77,
            oldest: 4,
            event: 5,
            escapes,
        }
    }

    /// Builds a block at unit 2 of its segment.
    fn block(mut records: Vec<u8>) -> (Header, Vec<u8>) {
        let length = records.len();
        let escapes = escape(&mut records);
        let mut header = header(length, escapes);
        assert!(header.units() <= units_bound(length));
        let mut out = vec![0; header.units() as usize * UNIT];
        write(&mut header, &records, &mut out);
        (header, out)
    }

    /// Scans a segment that has `bytes` at `first_unit`, and returns its blocks and their records.
    fn found(shard: u32, first_unit: usize, bytes: &[u8]) -> Vec<(Header, Option<Bytes>)> {
        let mut segment = vec![0; first_unit * UNIT];
        segment.extend_from_slice(bytes);
        let mut all = Vec::new();
        let found = |header: Header| all.push((header, records(&header, &segment[header.unit as usize * UNIT..])));
        scan(ShardId(shard), &segment, found).expect("known version");
        all
    }

    #[test]
    fn blocks_round_trip_only_at_their_offset_and_shard() {
        for size in [0, 1, 100, UNIT - HEADER, UNIT - HEADER + 1, 3 * UNIT, 70_001] {
            let records: Vec<u8> = (0..size).map(|i| i as u8).collect();
            let (header, bytes) = block(records.clone());
            let [one] = &found(3, 2, &bytes)[..] else {
                panic!("one block of {size}");
            };
            assert_eq!(one.0, header);
            assert_eq!(one.1.as_deref(), Some(&records[..]));
            assert!(found(3, 1, &bytes).is_empty(), "another offset");
            assert!(found(2, 2, &bytes).is_empty(), "another shard");
        }
    }

    #[test]
    fn a_changed_bit_or_a_missing_sector_makes_the_block_invalid() {
        let (_, bytes) = block(vec![7; 9000]);
        let mut prng = Prng::new(1);
        for _ in 0..2000 {
            let mut bytes = bytes.clone();
            let bit = prng.below((HEADER as u64 + 9000) * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(found(3, 2, &bytes).is_empty(), "bit {bit}");
        }
        for sector in 0..(HEADER + 9000).div_ceil(512) {
            let mut bytes = bytes.clone();
            bytes[sector * 512..(sector + 1) * 512].fill(0);
            assert!(found(3, 2, &bytes).is_empty(), "sector {sector}");
        }
    }

    #[test]
    fn a_block_image_inside_a_payload_is_never_found() {
        // Entry data in which every unit is a valid block of the same segment.
        let mut records = vec![0; UNIT - HEADER];
        let mut inner = header(0, 0);
        for unit in 3..20 {
            let mut image = vec![0; UNIT];
            inner.unit = unit;
            write(&mut inner, &[], &mut image);
            records.extend_from_slice(&image);
        }
        records.extend_from_slice(&MAGIC[..3]);
        let (outer, bytes) = block(records.clone());
        assert_eq!(outer.escapes, 17);
        let [whole] = &found(3, 2, &bytes)[..] else {
            panic!("expected only the outer block");
        };
        assert_eq!(whole.1.as_deref(), Some(&records[..]));
        let mut torn = bytes;
        torn[..UNIT].fill(0);
        assert!(found(3, 2, &torn).is_empty());
    }

    #[test]
    fn newer_version_is_reported_only_with_a_valid_checksum() {
        let (_, mut bytes) = block(vec![1; 10]);
        bytes[4..6].copy_from_slice(&3u16.to_le_bytes());
        assert_eq!(parse(ShardId(3), 2, &bytes), Parsed::Nothing);
        let crc = checksum(&bytes[..HEADER + 12]);
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(parse(ShardId(3), 2, &bytes), Parsed::Newer(3));
        assert_eq!(parse(ShardId(3), 2, &[0xFF; UNIT]), Parsed::Nothing);
        bytes[12..16].fill(0xFF);
        bytes[80..84].fill(0xFF);
        assert_eq!(parse(ShardId(3), 2, &bytes), Parsed::Nothing);
    }
}

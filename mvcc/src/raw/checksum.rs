//! The checksum of `RawChecksum`: the XOR of the CRC-64/XZ of each key and value.

use crc::{CRC_64_XZ, Crc, Table};

/// Slice-by-16: a 32 KiB table that processes 16 bytes per step.
static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// Checksum and totals of a set of pairs, independent of their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the pairs' CRCs.
    pub checksum: u64,
    /// The number of pairs.
    pub pairs: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

impl Checksum {
    /// Adds one pair.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        let mut digest = CRC64.digest();
        digest.update(key);
        digest.update(value);
        self.checksum ^= digest.finalize();
        self.pairs += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_known_vectors() {
        assert_eq!(CRC64.checksum(b"123456789"), 0x995D_C9BB_DF19_39FA);
        let mut sum = Checksum::default();
        sum.add(b"k", b"v");
        assert_eq!(sum, Checksum { checksum: 0x03DE_DF56_0E0C_C1C1, pairs: 1, bytes: 2 });
        let mut sum = Checksum::default();
        sum.add(b"k2", b"v2");
        sum.add(b"k1", b"v1");
        assert_eq!(sum.checksum, 0x06B6_5936_1859_4969);
    }
}

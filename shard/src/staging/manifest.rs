//! The manifest of a staged file: a version byte, a protobuf message, and the CRC-32C of both. A file is staged once
//! its manifest is complete. See docs/reference/formats.md.

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};
use proto::import_sstpb::SstMeta;

const VERSION: u8 = 1;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Manifest {
    /// The identity and contents, as a Raft entry names them: `range` holds the first and last key without the `z`
    /// prefix, `total_kvs` and `total_bytes` count them, and `crc32` is the CRC-32C of all encoded pairs.
    #[prost(message, required, tag = "1")]
    pub(super) meta: SstMeta,
    /// The SSTs, in key order. Replicas may cut the same pairs differently.
    #[prost(message, repeated, tag = "2")]
    pub(super) ssts: Vec<ManifestSst>,
    /// A copy of all encoded pairs if the file is small, and otherwise empty.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) pairs: Bytes,
    /// The Unix time in seconds from which the TTLs of the values count; 0 if the client sent none.
    #[prost(uint64, tag = "4")]
    pub(super) ttl_start: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct ManifestSst {
    /// The number in the SST's file name.
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    /// The CRC-32C of the whole SST.
    #[prost(fixed32, tag = "2")]
    pub(super) checksum: u32,
}

impl Manifest {
    pub(super) fn to_file(&self) -> Vec<u8> {
        let mut file = [&[VERSION], &self.encode_to_vec()[..]].concat();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        file
    }

    /// Returns `None` if the file is torn, corrupt or of another version.
    pub(super) fn from_file(file: &Bytes) -> Option<Manifest> {
        let (checked, checksum) = file.split_last_chunk()?;
        let (version, message) = checked.split_first()?;
        let is_valid = *version == VERSION && crc32c::crc32c(checked) == u32::from_le_bytes(*checksum);
        is_valid.then(|| Manifest::decode(file.slice_ref(message)).ok())?
    }
}

/// Appends a pair: its engine key and its value, each after its length as a varint.
pub(super) fn encode_pair(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    encode_varint(key.len() as u64 + 1, out);
    out.push(base::keys::DATA_PREFIX);
    out.extend_from_slice(key);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

/// Returns the engine keys and values in `encoded`.
pub(super) fn decode_pairs(mut encoded: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut next = move || {
        let len = usize::try_from(decode_varint(&mut encoded).ok()?).ok()?;
        encoded.split_off(..len)
    };
    std::iter::from_fn(move || Some((next()?, next()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let mut pairs = Vec::new();
        encode_pair(b"a", b"1", &mut pairs);
        encode_pair(b"b", b"", &mut pairs);
        let meta = SstMeta { cf_name: "write".into(), region_id: 7, total_kvs: 2, ..Default::default() };
        Manifest {
            meta,
            ssts: vec![ManifestSst { number: 3, checksum: 0x0403_0201 }],
            pairs: pairs.into(),
            ttl_start: 0,
        }
    }

    #[test]
    fn version_1_is_stable() {
        let stored = "010a0b2a057772697465300748021207080315010203041a09027a610131027a6200adb3abbc";
        let stored = Bytes::from(hex::decode(stored).expect("hex"));
        assert_eq!(hex::encode(manifest().to_file()), hex::encode(&stored));
        let decoded = Manifest::from_file(&stored).expect("a valid manifest");
        assert_eq!(decoded, manifest());
        let pairs: Vec<_> = decode_pairs(&decoded.pairs).collect();
        assert_eq!(pairs, [(&b"za"[..], &b"1"[..]), (b"zb", b"")]);
    }

    #[test]
    fn the_start_of_ttls_is_an_optional_field_of_version_1() {
        let stored = "010a0b2a057772697465300748021207080315010203041a09027a610131027a6200200962516913";
        let stored = Bytes::from(hex::decode(stored).expect("hex"));
        assert_eq!(Manifest::from_file(&stored), Some(Manifest { ttl_start: 9, ..manifest() }));
    }

    #[test]
    fn torn_and_corrupt_manifests_are_refused() {
        let file = manifest().to_file();
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 0x10;
            assert_eq!(Manifest::from_file(&flipped.into()), None, "byte {at} is flipped");
            assert_eq!(Manifest::from_file(&Bytes::copy_from_slice(&file[..at])), None, "cut at {at}");
        }
    }
}

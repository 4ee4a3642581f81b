//! Pair files, which hold the raw keys of the lock CF and the write CF.
//!
//! An import can put only write records into those CFs, so an SST with their raw keys could not be restored. The
//! command therefore reads and writes these keys like a raw client, and keeps them in a format that it can read itself.

use bytes::Bytes;
use mvcc::Cf;
use mvcc::raw::Checksum;
use prost::Message as _;
use proto::backup::File;

use crate::cluster::raw::Pair;
use crate::cluster::unique_id;
use crate::{Archive, Damage, Error, Result};

const SUFFIX: &str = ".pairs";
const ZSTD_LEVEL: i32 = 3;

#[derive(prost::Message)]
struct Contents {
    #[prost(message, repeated, tag = "1")]
    pairs: Vec<Pair>,
}

/// Returns whether `name` is that of a pair file in this storage location, and not in one below it.
pub(crate) fn is_file_name(name: &str) -> bool {
    let parts = name.strip_suffix(SUFFIX).and_then(|stem| stem.split_once('_'));
    parts.is_some_and(|(id, cf)| hex::decode(id).is_ok() && Cf::from_name(cf).is_some())
}

/// Stores ascending pairs in a new file, and describes it. Writes nothing if there are none.
pub(crate) async fn write(archive: &Archive, cf: Cf, pairs: Vec<Pair>) -> Result<Option<File>> {
    let [first, last] = match &pairs[..] {
        [] => return Ok(None),
        [only] => [only, only],
        [first, .., last] => [first, last],
    };
    let (start_key, end_key) = (first.key.clone(), Bytes::from([&last.key[..], &[0]].concat()));
    let mut sum = Checksum::default();
    pairs.iter().for_each(|pair| sum.add(&pair.key, &pair.value));
    let compressed = zstd::bulk::compress(&Contents { pairs }.encode_to_vec(), ZSTD_LEVEL);
    let stored = archive.seal(compressed.expect("the level is valid, and the buffer fits any result"))?;
    let name = format!("{}_{}{SUFFIX}", hex::encode(unique_id()?), cf.name());
    archive.storage.put(&name, stored.clone()).await?;
    Ok(Some(File {
        name,
        cf: cf.name().into(),
        start_key,
        end_key,
        size: stored.len() as u64,
        sha256: external_storage::sha256(&stored),
        crc64xor: sum.checksum,
        total_kvs: sum.pairs,
        total_bytes: sum.bytes,
        ..Default::default()
    }))
}

/// Reverses [`write()`].
///
/// # Errors
/// [`Error::Damaged`] if the file differs from its description.
pub(crate) async fn read(archive: &Archive, file: &File) -> Result<Vec<Pair>> {
    let name = file.name.clone();
    let Some(stored) = archive.read(&name).await? else { return Err(Error::Damaged(vec![Damage::Missing { name }])) };
    let compressed = archive.unseal(&stored).filter(|_| external_storage::sha256(&stored) == file.sha256);
    let plain = compressed.and_then(|compressed| zstd::decode_all(&compressed[..]).ok());
    let contents = plain.and_then(|plain| Contents::decode(Bytes::from(plain)).ok());
    contents.map(|contents| contents.pairs).ok_or_else(|| Error::Damaged(vec![Damage::Altered { name }]))
}

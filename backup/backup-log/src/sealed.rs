//! Protobuf files that end with a format version and a checksum, in fields that `br` skips.

use bytes::Bytes;
use external_storage::sha256;
use prost::Message;

use crate::Error;

pub(crate) const FORMAT: u32 = 1;
/// Metadata with range deletes, which a reader must not skip.
pub(crate) const FORMAT_WITH_DELETES: u32 = 2;
const TRAILER_BYTES: usize = 38;

#[derive(Message)]
struct Trailer {
    #[prost(uint32, tag = "1000")]
    format: u32,
    /// Covers the file's path and the bytes before the trailer.
    #[prost(bytes = "bytes", tag = "1001")]
    sha256: Bytes,
}

fn digest(path: &str, body: &[u8]) -> Bytes {
    sha256(&[path.as_bytes(), body].concat())
}

/// Returns the contents of the file `path`.
pub fn seal(path: &str, message: &impl Message) -> Bytes {
    seal_as(FORMAT, path, message.encode_to_vec())
}

pub(crate) fn seal_as(format: u32, path: &str, mut contents: Vec<u8>) -> Bytes {
    contents.extend(Trailer { format, sha256: digest(path, &contents) }.encode_to_vec());
    contents.into()
}

/// Reverses [`seal`].
pub fn unseal<M: Message + Default>(path: &str, contents: &[u8]) -> Result<M, Error> {
    let (body, trailer) = contents.split_last_chunk::<TRAILER_BYTES>().ok_or(Error::Altered)?;
    match Trailer::decode(&trailer[..]).ok().filter(|trailer| trailer.sha256 == digest(path, body)) {
        Some(Trailer { format: FORMAT | FORMAT_WITH_DELETES, .. }) => M::decode(body).map_err(|_| Error::Altered),
        Some(_) => Err(Error::Unsupported("the log's newer format")),
        None => Err(Error::Altered),
    }
}

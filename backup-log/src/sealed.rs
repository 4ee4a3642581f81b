//! Protobuf files that end with a format version and a checksum, in fields that `br` skips.

use bytes::Bytes;
use external_storage::sha256;
use prost::Message;

use crate::Error;

const FORMAT: u32 = 1;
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
    let mut contents = message.encode_to_vec();
    contents.extend(Trailer { format: FORMAT, sha256: digest(path, &contents) }.encode_to_vec());
    contents.into()
}

/// Reverses [`seal`].
pub fn unseal<M: Message + Default>(path: &str, contents: &[u8]) -> Result<M, Error> {
    let (body, trailer) = contents.split_last_chunk::<TRAILER_BYTES>().ok_or(Error::Altered)?;
    match Trailer::decode(&trailer[..]).ok().filter(|trailer| trailer.sha256 == digest(path, body)) {
        Some(Trailer { format: FORMAT, .. }) => M::decode(body).map_err(|_| Error::Altered),
        Some(_) => Err(Error::Unsupported("the log's newer format")),
        None => Err(Error::Altered),
    }
}

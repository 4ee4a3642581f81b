//! The bytes of `backupmeta`, which the checkpoint shares.
//!
//! The file is a `BackupMeta` message. br's has no checksum. Ours ends with the field `backup_result`, which br does
//! not read, and which holds the SHA-256 of the bytes before it. Fields that br does not know precede it, with the
//! names of the keyspaces and the backup's [`Period`].

use bytes::Bytes;
use prost::Message as _;
use proto::backup::BackupMeta;

use super::{Keyspaces, Period, unsupported};
use crate::{Archive, Error, Result};

/// The start of `br_version` in the backups that this crate writes.
pub(super) const WRITER: &str = "Basalt";
const DIGEST_PREFIX: &str = "sha256:";
const KEYSPACES_VERSION: u32 = 1;

/// The fields that Basalt adds to `BackupMeta`. Their numbers are far above br's.
#[derive(prost::Message)]
struct Extension {
    /// 0 if the backup does not record keyspaces.
    #[prost(uint32, tag = "1000")]
    keyspaces_version: u32,
    #[prost(btree_map = "uint32, string", tag = "1001")]
    keyspaces: Keyspaces,
}

/// Returns the stored form of `meta`, whose `backup_result` must be empty.
pub(crate) fn encode(
    archive: &Archive,
    meta: &BackupMeta,
    keyspaces: Option<Keyspaces>,
    period: Period,
) -> Result<Bytes> {
    let mut plain = meta.encode_to_vec();
    if let Some(keyspaces) = keyspaces {
        plain.extend(Extension { keyspaces_version: KEYSPACES_VERSION, keyspaces }.encode_to_vec());
    }
    plain.extend(period.encode_to_vec());
    plain.extend(trailer(&plain));
    let stored = archive.seal(plain)?;
    if stored.len() > crate::archive::METADATA_BYTES_MAX {
        return Err(Error::Invalid(
            "the list of files exceeds 4 GiB; raise backup.sst-max-size, or back up smaller ranges".into(),
        ));
    }
    Ok(stored)
}

/// Decrypts, decodes and checks the file `name`.
pub(crate) fn decode(archive: &Archive, name: &'static str, stored: &Bytes) -> Result<BackupMeta> {
    archive.unseal(stored).as_ref().and_then(parse).ok_or_else(|| match archive.is_encrypted() {
        true if parse(stored).is_some() => Error::NotEncrypted(name),
        true => Error::WrongKey(name),
        false => Error::Undecodable(name),
    })
}

/// Returns the keyspaces of a file that [`decode`] has accepted, if it records them.
pub(super) fn decode_keyspaces(archive: &Archive, stored: &Bytes) -> Result<Option<Keyspaces>> {
    match archive.unseal(stored).and_then(|plain| Extension::decode(plain).ok()) {
        Some(Extension { keyspaces_version: 0, .. }) => Ok(None),
        Some(Extension { keyspaces_version: KEYSPACES_VERSION, keyspaces }) => Ok(Some(keyspaces)),
        _ => Err(unsupported("its list of keyspaces has a newer version")),
    }
}

pub(crate) fn decode_period(archive: &Archive, stored: &Bytes) -> Period {
    archive.unseal(stored).and_then(|plain| Period::decode(plain).ok()).unwrap_or_default()
}

fn trailer(body: &[u8]) -> Vec<u8> {
    let backup_result = format!("{DIGEST_PREFIX}{}", hex::encode(external_storage::sha256(body)));
    BackupMeta { backup_result, ..Default::default() }.encode_to_vec()
}

fn parse(plain: &Bytes) -> Option<BackupMeta> {
    let mut meta = BackupMeta::decode(plain.clone()).ok()?;
    if meta.br_version.starts_with(WRITER) || meta.backup_result.starts_with(DIGEST_PREFIX) {
        let (body, found) = plain.split_at_checked(plain.len().checked_sub(trailer(&[]).len())?)?;
        meta.backup_result.clear();
        return (found == trailer(body)).then_some(meta);
    }
    // A message that was cut between two fields still decodes, but lacks the late fields that tell its kind.
    let has_tables = meta.backup_size != 0 || !meta.schemas.is_empty() || meta.schema_index.is_some();
    let is_whole = match meta.is_raw_kv {
        true => !meta.br_version.is_empty(),
        false => meta.end_version != 0 && (meta.is_txn_kv || has_tables),
    };
    is_whole.then_some(meta)
}

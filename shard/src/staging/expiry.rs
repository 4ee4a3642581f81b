//! Gives a staged raw file the expiry times of the leader's copy.
//!
//! Clients send TTLs, but values store expiry times. Each replica counts from the second in which its own stream began,
//! so the copies differ by a constant.

use std::sync::Arc;

use bytes::Bytes;
use engine::Engine;
use mvcc::raw::RawMode;
use proto::import_sstpb::SstMeta;
use proto::metapb;

use crate::staging::{FileId, ImportConfig, Staging, StagingError, StagingWriter};

/// Stages a copy of the file `wanted` whose TTLs count from `ttl_start`, if the node's own counts from another time.
/// The caller must still compare the checksums. Rewrites the whole file, and blocks.
pub(crate) fn align_expiry(
    staging: Arc<Staging>,
    engine: &Engine,
    config: ImportConfig,
    mode: RawMode,
    wanted: &SstMeta,
    ttl_start: u64,
) -> Result<(), StagingError> {
    let own = staging.latest(FileId::of(wanted)?).filter(|own| ![0, ttl_start].contains(&own.ttl_start));
    let Some(own) = own.filter(|_| staging.find(wanted, None).is_none()) else { return Ok(()) };
    base::rare::reached("import whose replicas count TTLs from different times");
    let region = metapb::Region { id: wanted.region_id, region_epoch: wanted.region_epoch, ..Default::default() };
    let mut writer = StagingWriter::new(staging, engine.clone(), config, Arc::new(region), &wanted.uuid)?;
    writer.set_ttl_start(ttl_start);
    let shift = ttl_start.wrapping_sub(own.ttl_start);
    for (cf, path) in own.ssts() {
        engine.scan_external_sst(&path, &mut |key, value| writer.put(cf, &key[1..], &shifted(mode, value, shift)))?;
    }
    writer.finish().map(drop)
}

/// Adds `shift` to the expiry time of a stored value, if it has one.
fn shifted(mode: RawMode, stored: &[u8], shift: u64) -> Bytes {
    let stored = Bytes::copy_from_slice(stored);
    match mode.decode_value(stored.clone()) {
        Ok(raw) if raw.expires != 0 => mode.encode_value(&raw.value, raw.expires.wrapping_add(shift)),
        _ => stored,
    }
}

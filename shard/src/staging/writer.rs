//! Writes the sorted pairs of one import stream to staged files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use engine::{Engine, ExternalSstInfo, SstBuilder};
use mvcc::Cf;
use proto::import_sstpb::{Range, SstMeta};
use proto::metapb;

use crate::staging::manifest::{Manifest, ManifestSst, decode_pairs, encode_pair};
use crate::staging::store::{MANIFEST, SST};
use crate::staging::{FileId, ImportConfig, StagedFile, Staging, StagingError, StagingPath};

/// Maximum open writers per node. Further ones are refused and do not wait. A client writes to all replicas at once, so
/// two clients could deadlock, each holding the last writer on a node where the other waits.
const WRITERS_MAX: usize = 256;

/// Bytes that the writers of a node buffer together. The filters of their open SSTs may take as much per CF.
const BUFFERED_BYTES_MAX: usize = 128 << 20;

/// The memory that an open SST's filter takes for each key.
const FILTER_BYTES_PER_KEY: u64 = 8;

/// An SST of incompressible data is written in this many batches.
const BATCHES_PER_SST: usize = 8;

/// Maximum length of a stored key. The longest key that any node accepts, 32 KiB, takes about 36 KiB when it is encoded.
const KEY_BYTES_MAX: usize = 40 << 10;

/// Stages the pairs for one region. All methods block. Dropping the writer deletes what it has not finished.
pub struct StagingWriter {
    place: WriterPlace,
    engine: Engine,
    config: ImportConfig,
    region: Arc<metapb::Region>,
    uuid: Bytes,
    ttl_start: u64,
    /// The default CF and the write CF.
    cfs: [CfWriter; 2],
}

/// Counts towards [`WRITERS_MAX`] until it is dropped.
struct WriterPlace(Arc<Staging>);

impl Drop for WriterPlace {
    fn drop(&mut self) {
        self.0.writers.fetch_sub(1, Ordering::Relaxed);
    }
}

struct CfWriter {
    cf: Cf,
    /// The encoded pairs that are not in an SST yet.
    buffer: Vec<u8>,
    /// The unfinished SST, which follows `ssts`.
    open: Option<(SstBuilder, StagingPath)>,
    ssts: Vec<(StagingPath, u32)>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    pairs: u64,
    bytes: u64,
    /// The CRC-32C of the encoded pairs that have left `buffer`.
    checksum: u32,
}

impl StagingWriter {
    /// Starts the files `uuid` for the current epoch of `region`. Any engine of the node can write them.
    ///
    /// # Errors
    /// [`StagingError::TooManyStreams`], [`StagingError::TooManyFiles`], or the error of creating the staging directory.
    pub fn new(
        staging: Arc<Staging>,
        engine: Engine,
        config: ImportConfig,
        region: Arc<metapb::Region>,
        uuid: &[u8],
    ) -> Result<StagingWriter, StagingError> {
        let others = staging.writers.fetch_add(1, Ordering::Relaxed);
        let place = WriterPlace(staging);
        if others >= WRITERS_MAX {
            return Err(StagingError::TooManyStreams);
        }
        if place.0.file_count() >= config.files_max {
            return Err(StagingError::TooManyFiles);
        }
        engine.create_external_dir(place.0.dir())?;
        let (uuid, cfs) = (Bytes::copy_from_slice(uuid), [Cf::Default, Cf::Write].map(CfWriter::new));
        Ok(StagingWriter { place, engine, config, region, uuid, ttl_start: 0, cfs })
    }

    /// Records that the values' expiry times were calculated from TTLs at this Unix time, in seconds.
    pub fn set_ttl_start(&mut self, seconds: u64) {
        self.ttl_start = seconds;
    }

    /// Returns the engine that writes the files.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns the region that the keys must lie in.
    pub fn region(&self) -> &metapb::Region {
        &self.region
    }

    /// Returns the first and the last key of `cf` so far, if it has any.
    pub fn range(&self, cf: Cf) -> Option<Range> {
        self.cfs.iter().find(|writer| writer.cf == cf && writer.pairs > 0).map(CfWriter::range)
    }

    /// Reserves a path for a file that is needed only while the pairs are written.
    pub fn temporary_path(&self) -> StagingPath {
        self.place.0.new_path("received")
    }

    /// Adds a pair. `key` has no `z` prefix.
    ///
    /// # Errors
    /// [`StagingError::Invalid`] if the key is too long, outside the region or not above the CF's previous key.
    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), StagingError> {
        let invalid = |why: &str| StagingError::Invalid(format!("key {} {why}", abbreviate(key)));
        let writer = self.cfs.iter_mut().find(|writer| writer.cf == cf);
        let writer = writer.ok_or_else(|| invalid("is in a column family that cannot be imported"))?;
        if key.len() > KEY_BYTES_MAX {
            return Err(invalid(&format!("has {} bytes; the limit is {KEY_BYTES_MAX}", key.len())));
        }
        if !base::keys::contains(&self.region.start_key, &self.region.end_key, key) {
            return Err(invalid(&format!("is not in region {}", self.region.id)));
        }
        if key <= &writer.last_key[..] {
            return Err(invalid("is empty or out of order; keys must ascend strictly"));
        }
        writer.put(key, value);
        let writers = self.place.0.writers.load(Ordering::Relaxed).max(1);
        let share = BUFFERED_BYTES_MAX / writers;
        let [default, write] = &mut self.cfs;
        let is_over_share = default.buffer.len() + write.buffer.len() > share;
        let larger = if default.buffer.len() > write.buffer.len() { default } else { write };
        let ImportConfig { sst_bytes, inline_bytes, .. } = self.config;
        if is_over_share || larger.buffer.len() > inline_bytes.max(sst_bytes / BATCHES_PER_SST) {
            let is_full = |sst: ExternalSstInfo| {
                sst.file_bytes >= sst_bytes as u64
                    || sst.entries * FILTER_BYTES_PER_KEY > share as u64
                    || engine::rocks::spare_descriptors() < 2 * writers as u64
            };
            let written = larger.write_buffer(&self.place.0, &self.engine, is_full)?;
            // A buffer that grows again copies its pairs. Under memory pressure it must shrink, though.
            if let (false, Ok(mut buffer)) = (is_over_share, written.try_into_mut()) {
                buffer.clear();
                larger.buffer = buffer.into();
            }
        }
        Ok(())
    }

    /// Makes the files durable and available for ingestion. Returns the CFs that have pairs, the default CF first.
    ///
    /// # Errors
    /// If the uuid is invalid or a file cannot be written.
    pub fn finish(self) -> Result<Vec<Cf>, StagingError> {
        let (staging, mut cfs) = (&self.place.0, Vec::new());
        for mut writer in self.cfs.into_iter().filter(|writer| writer.pairs > 0) {
            let is_small =
                writer.ssts.is_empty() && writer.open.is_none() && writer.buffer.len() <= self.config.inline_bytes;
            let rest = writer.write_buffer(staging, &self.engine, |_| true)?;
            let meta = writer.summary(&self.region, self.uuid.clone());
            let ssts =
                writer.ssts.iter().map(|(sst, checksum)| ManifestSst { number: sst.number, checksum: *checksum });
            let inline_bytes = is_small.then_some(rest.len());
            let (pairs, ttl_start) = (rest.slice(..inline_bytes.unwrap_or(0)), self.ttl_start);
            let contents = Manifest { meta, ssts: ssts.collect(), pairs, ttl_start };
            let (id, manifest) = (FileId::of(&contents.meta)?, staging.new_path(MANIFEST));
            self.engine.append_external_file(manifest.path(), &contents.to_file())?;
            let file = StagedFile { id, meta: contents.meta, inline_bytes, ttl_start, manifest, ssts: writer.ssts };
            staging.insert(file, None);
            cfs.push(writer.cf);
        }
        Ok(cfs)
    }
}

impl CfWriter {
    fn new(cf: Cf) -> CfWriter {
        let (buffer, ssts, first_key, last_key, pairs, bytes, checksum) = Default::default();
        CfWriter { cf, buffer, open: None, ssts, first_key, last_key, pairs, bytes, checksum }
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        if self.pairs == 0 {
            self.first_key = key.to_vec();
        }
        key.clone_into(&mut self.last_key);
        self.pairs += 1;
        self.bytes += (key.len() + value.len()) as u64;
        encode_pair(key, value, &mut self.buffer);
    }

    /// Moves the buffered pairs, if any, to an SST, and returns them. Finishes the SST if it `is_full`.
    fn write_buffer(
        &mut self,
        staging: &Staging,
        engine: &Engine,
        is_full: impl FnOnce(ExternalSstInfo) -> bool,
    ) -> Result<Bytes, StagingError> {
        let encoded = Bytes::from(std::mem::take(&mut self.buffer));
        let (mut builder, mut sst) = match self.open.take() {
            Some(open) => open,
            None if encoded.is_empty() => return Ok(encoded),
            None => {
                let sst = staging.new_path(SST);
                (engine.start_sst(self.cf, sst.path())?, sst)
            }
        };
        self.checksum = crc32c::crc32c_append(self.checksum, &encoded);
        let info = builder.append(decode_pairs(&encoded))?;
        sst.grow_to(info.file_bytes);
        if is_full(info) {
            builder.finish()?;
            let checksum = engine.external_checksum(sst.path())?;
            self.ssts.push((sst, checksum));
        } else {
            self.open = Some((builder, sst));
        }
        Ok(encoded)
    }

    fn range(&self) -> Range {
        Range { start: self.first_key.clone().into(), end: self.last_key.clone().into() }
    }

    fn summary(&self, region: &metapb::Region, uuid: Bytes) -> SstMeta {
        SstMeta {
            uuid,
            range: Some(self.range()),
            crc32: self.checksum,
            cf_name: self.cf.name().into(),
            region_id: region.id,
            region_epoch: region.region_epoch,
            total_kvs: self.pairs,
            total_bytes: self.bytes,
            ..Default::default()
        }
    }
}

/// Returns the start of `key` in hex. An error must fit into a gRPC trailer.
fn abbreviate(key: &[u8]) -> String {
    key.get(..64).map_or_else(|| hex::encode_upper(key), |start| hex::encode_upper(start) + "...")
}

//! The node's staged files, and the rules for when one may be deleted.
//!
//! Files are named by a number of the node's own, so no part of a request reaches a path. A file is deleted some time
//! after the last [`StagingPath`] for it is dropped, which covers cancelled requests and readers that still use it.

use std::collections::BTreeMap;
use std::collections::btree_map::RangeMut;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use engine::{Engine, EngineError};
use mvcc::Cf;
use proto::import_sstpb::SstMeta;

use crate::staging::manifest::{Manifest, decode_pairs};
use crate::staging::{FileId, Quota, StagingError};

pub(super) const MANIFEST: &str = "manifest";
pub(super) const SST: &str = "sst";

/// What a writer buffers by default.
const UNWRITTEN_BYTES: usize = 4 << 20;

/// The paths that wait to be deleted.
type Trash = Arc<Mutex<Vec<PathBuf>>>;

/// Owns a file in the staging directory.
#[derive(Debug)]
pub struct StagingPath {
    pub(super) number: u64,
    path: PathBuf,
    trash: Trash,
    quota: Arc<Quota>,
    /// What `quota` has counted for it.
    bytes: u64,
}

impl StagingPath {
    /// Records that the file has grown to `bytes`.
    pub(super) fn grow_to(&mut self, bytes: u64) {
        let added = bytes.saturating_sub(self.bytes);
        self.quota.take(added);
        self.bytes += added;
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for StagingPath {
    fn drop(&mut self) {
        self.quota.release(self.bytes);
        lock(&self.trash).push(std::mem::take(&mut self.path));
    }
}

/// The pairs of one CF that a client has sent for one region.
#[derive(Debug)]
pub(crate) struct StagedFile {
    pub(crate) id: FileId,
    /// The identity and a summary of the pairs, which is the same on all replicas that received the same pairs.
    pub(crate) meta: SstMeta,
    /// The size of the copy of the pairs in the manifest; `None` if the file is too large for one.
    pub(crate) inline_bytes: Option<usize>,
    /// The Unix time in seconds from which the TTLs of the values count; 0 if the client sent none.
    pub(crate) ttl_start: u64,
    pub(super) manifest: StagingPath,
    /// The SSTs, with their checksums. A manifest without any revokes the identity; see [`Staging::revoke`].
    pub(super) ssts: Vec<(StagingPath, u32)>,
}

impl StagedFile {
    /// Returns the SSTs in key order.
    pub(crate) fn ssts(&self) -> impl Iterator<Item = (Cf, PathBuf)> {
        self.ssts.iter().map(|(sst, _)| (self.id.cf, sst.path.clone()))
    }

    /// Checks that the file is intact on disk. Blocks.
    pub(crate) fn verify(&self, engine: &Engine) -> Result<(), EngineError> {
        read_manifest(engine, &self.manifest.path)?;
        self.ssts.iter().try_for_each(|(sst, checksum)| match engine.external_checksum(&sst.path)? == *checksum {
            true => Ok(()),
            false => Err(corrupt(&sst.path)),
        })
    }

    /// Reads the engine keys and values of a small file. Blocks.
    pub(crate) fn read_inline(&self, engine: &Engine) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let pairs = read_manifest(engine, &self.manifest.path)?.pairs;
        Ok(decode_pairs(&pairs).map(|(key, value)| (pairs.slice_ref(key), pairs.slice_ref(value))).collect())
    }
}

/// Files that were ingested, and that no request finds any more. They are deleted once this is dropped.
#[derive(Default)]
pub struct SpentFiles(Vec<Arc<StagedFile>>);

/// A staged file that no request has used for a while.
pub(crate) struct IdleFile {
    pub(crate) id: FileId,
    number: u64,
    since: Instant,
    /// It has been idle for so long that no client will use it.
    pub(crate) is_abandoned: bool,
    /// A Raft entry may name it.
    pub(crate) is_promised: bool,
}

struct Slot {
    file: Arc<StagedFile>,
    /// Set once this node has promised a leader to keep the file. The entry that names the file follows this index.
    promised_after: Option<u64>,
    /// When the collector first saw the file after its last use.
    idle_since: Option<Instant>,
}

/// The staged files by identity and manifest number. A client may send the same file again.
type Slots = BTreeMap<(FileId, u64), Slot>;

/// The staged files of a node.
#[derive(Default)]
pub struct Staging {
    dir: OnceLock<PathBuf>,
    last_number: AtomicU64,
    slots: Mutex<Slots>,
    trash: Trash,
    /// The space of the SSTs.
    pub quota: Arc<Quota>,
    /// The files that were ingested; `None` while nothing [takes](Self::take_spent) them.
    spent: Mutex<Option<SpentFiles>>,
    /// The number of open writers.
    pub(super) writers: AtomicUsize,
    /// When the collector may run next; `None` while it runs.
    next_collection: Mutex<Option<Instant>>,
}

impl Staging {
    /// Adopts the complete files in `dir`, and schedules all others for deletion. Call it once, before any shard
    /// applies entries. Blocks.
    ///
    /// # Errors
    /// If the directory exists and cannot be listed.
    pub fn load(&self, engine: &Engine, dir: PathBuf) -> Result<(), EngineError> {
        let number_of = |path: &Path| path.file_name()?.to_str()?.split('.').next()?.parse().ok();
        let own = |path: PathBuf| (path.clone(), self.own(number_of(&path).unwrap_or(0), path));
        let mut found: BTreeMap<PathBuf, StagingPath> = engine.external_ssts(&dir)?.into_iter().map(own).collect();
        self.last_number.store(found.values().map(|file| file.number).max().unwrap_or(0), Ordering::Relaxed);
        self.dir.get_or_init(|| dir);
        let is_manifest = |path: &PathBuf, _: &mut _| path.extension().is_some_and(|extension| extension == MANIFEST);
        for (path, manifest) in found.extract_if(.., is_manifest).collect::<Vec<_>>() {
            match self.adopt(engine, manifest, &mut found) {
                // The last run may have promised the file to a leader, so assume that any entry may name it.
                Some(file) => self.insert(file, Some(0)),
                None => tracing::warn!(path = %path.display(), "discarding an incomplete or corrupt import file"),
            }
        }
        self.finish_collection(Instant::default());
        Ok(())
    }

    fn adopt(
        &self,
        engine: &Engine,
        manifest: StagingPath,
        found: &mut BTreeMap<PathBuf, StagingPath>,
    ) -> Option<StagedFile> {
        let Manifest { mut meta, ssts, pairs, ttl_start } = read_manifest(engine, &manifest.path).ok()?;
        let ssts = ssts.iter().map(|sst| Some((found.remove(&self.path_of(sst.number, SST))?, sst.checksum)));
        // The decoded fields would keep the whole manifest in memory.
        let keys = meta.range.iter_mut().flat_map(|range| [&mut range.start, &mut range.end]);
        keys.chain([&mut meta.uuid]).for_each(|bytes| *bytes = Bytes::copy_from_slice(bytes));
        let (id, inline_bytes) = (FileId::of(&meta).ok()?, Some(pairs.len()).filter(|bytes| *bytes > 0));
        Some(StagedFile { id, meta, inline_bytes, ttl_start, manifest, ssts: ssts.collect::<Option<_>>()? })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.get().expect("the staged files are loaded before the node serves")
    }

    /// Reserves an unused path.
    pub(super) fn new_path(&self, extension: &str) -> StagingPath {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        self.own(number, self.path_of(number, extension))
    }

    fn path_of(&self, number: u64, extension: &str) -> PathBuf {
        self.dir().join(format!("{number}.{extension}"))
    }

    fn own(&self, number: u64, path: PathBuf) -> StagingPath {
        StagingPath { number, path, trash: self.trash.clone(), quota: self.quota.clone(), bytes: 0 }
    }

    pub(super) fn insert(&self, file: StagedFile, promised_after: Option<u64>) {
        let key = (file.id, file.manifest.number);
        lock(&self.slots).insert(key, Slot { file: Arc::new(file), promised_after, idle_since: None });
    }

    /// Returns the last file that was staged as `id`.
    pub(crate) fn latest(&self, id: FileId) -> Option<Arc<StagedFile>> {
        let mut slots = lock(&self.slots);
        let (_, slot) = usable_copies(&mut slots, id)?.next_back()?;
        slot.idle_since = None;
        Some(slot.file.clone())
    }

    /// Returns a file with the identity and the pairs that `meta` summarizes. With `promised_after`, also promises to
    /// keep it for an entry that follows this index.
    pub(crate) fn find(&self, meta: &SstMeta, promised_after: Option<u64>) -> Option<Arc<StagedFile>> {
        let mut slots = lock(&self.slots);
        let (_, slot) =
            usable_copies(&mut slots, FileId::of(meta).ok()?)?.rfind(|(_, slot)| slot.file.meta == *meta)?;
        (slot.promised_after, slot.idle_since) = (slot.promised_after.max(promised_after), None);
        Some(slot.file.clone())
    }

    /// Durably makes all files with the identity of `meta` unusable, including those that are staged later. The
    /// revocation is deleted under the same rules as a promised file. Blocks.
    pub(crate) fn revoke(&self, engine: &Engine, meta: SstMeta) -> Result<(), StagingError> {
        let id = FileId::of(&meta)?;
        if usable_copies(&mut lock(&self.slots), id).is_none() {
            return Ok(());
        }
        engine.create_external_dir(self.dir())?;
        let (manifest, contents) = (self.new_path(MANIFEST), Manifest { meta, ..Default::default() });
        engine.append_external_file(manifest.path(), &contents.to_file())?;
        let file = StagedFile { id, meta: contents.meta, inline_bytes: None, ttl_start: 0, manifest, ssts: Vec::new() };
        self.insert(file, Some(0));
        Ok(())
    }

    /// Deletes the files of `ssts`, except those that an entry after `applied` may name. With `None`, deletes only
    /// those that no entry can name.
    pub(crate) fn release(&self, ssts: &[SstMeta], applied: Option<u64>) {
        let is_unused = |slot: &Slot| slot.promised_after.is_none() || slot.promised_after < applied;
        let (mut slots, mut files) = (lock(&self.slots), Vec::new());
        for id in ssts.iter().filter_map(|meta| FileId::of(meta).ok()) {
            files.extend(slots.extract_if(copies(id), |_, slot| is_unused(slot)).map(|(_, slot)| slot.file));
        }
        drop(slots);
        if let Some(spent) = lock(&self.spent).as_mut().filter(|_| applied.is_some()) {
            spent.0.append(&mut files);
        }
    }

    /// Returns the files that were ingested since the last call, if there are any. The caller keeps them until a start
    /// would refuse an engine without them, because such an engine ingests them again.
    pub fn take_spent(&self) -> Option<SpentFiles> {
        lock(&self.spent).replace(SpentFiles::default()).filter(|spent| !spent.0.is_empty())
    }

    /// Returns whether the open writers may go on. Each may add a buffer that the disk has not seen yet.
    pub fn has_quota(&self) -> bool {
        self.quota.fits((self.writers.load(Ordering::Relaxed) * UNWRITTEN_BYTES) as u64)
    }

    /// Deletes the staged files of `ssts`, unless a Raft entry may name them.
    pub fn discard(&self, ssts: &[SstMeta]) {
        self.release(ssts, None);
    }

    /// Returns whether the collector should run now. If so, it must call [`Staging::finish_collection`].
    pub(crate) fn start_collection(&self, now: Instant) -> bool {
        let has_work = !lock(&self.slots).is_empty() || !lock(&self.trash).is_empty();
        has_work && lock(&self.next_collection).take_if(|next| *next <= now).is_some()
    }

    pub(crate) fn finish_collection(&self, next: Instant) {
        *lock(&self.next_collection) = Some(next);
    }

    /// Returns the files that were not used since the last call.
    pub(crate) fn idle_files(&self, now: Instant, abandon_after: Duration) -> Vec<IdleFile> {
        let describe = |(&(id, number), slot): (&(FileId, u64), &mut Slot)| {
            let since = *slot.idle_since.get_or_insert(now);
            let (is_abandoned, is_promised) = (now.since(since) >= abandon_after, slot.promised_after.is_some());
            (since < now).then_some(IdleFile { id, number, since, is_abandoned, is_promised })
        };
        lock(&self.slots).iter_mut().filter_map(describe).collect()
    }

    /// Deletes `file`, unless it was used meanwhile.
    pub(crate) fn remove_idle(&self, file: &IdleFile) {
        let (mut slots, key) = (lock(&self.slots), (file.id, file.number));
        if slots.get(&key).is_some_and(|slot| slot.idle_since == Some(file.since)) {
            slots.remove(&key);
        }
    }

    pub(crate) fn file_count(&self) -> usize {
        lock(&self.slots).len()
    }

    /// Takes the paths that nothing refers to any more.
    pub(crate) fn take_trash(&self) -> Vec<PathBuf> {
        std::mem::take(&mut lock(&self.trash))
    }
}

fn copies(id: FileId) -> std::ops::RangeInclusive<(FileId, u64)> {
    (id, 0)..=(id, u64::MAX)
}

/// Returns the files that were staged as `id`; `None` if that identity is revoked.
fn usable_copies(slots: &mut Slots, id: FileId) -> Option<RangeMut<'_, (FileId, u64), Slot>> {
    let is_revoked = slots.range(copies(id)).any(|(_, slot)| slot.file.ssts.is_empty());
    (!is_revoked).then(|| slots.range_mut(copies(id)))
}

fn read_manifest(engine: &Engine, path: &Path) -> Result<Manifest, EngineError> {
    Manifest::from_file(&engine.read_external_file(path)?).ok_or_else(|| corrupt(path))
}

fn corrupt(path: &Path) -> EngineError {
    EngineError::Corruption(format!("{} fails its checksum", path.display()))
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

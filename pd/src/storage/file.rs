//! The journal's files: `image` and `journal-<number>` in one directory.
//!
//! Each open and each [`FileJournal::replace`] starts a new, zero-filled file, so a file never holds stale bytes and a
//! truncated record cannot reappear. The steps are: create the file, write an image that names it, delete the old
//! files. A crash in between leaves either obsolete old files or a new file without records.
//!
//! A full file is followed by another. Once the files are as large as the image, a *checkpoint* writes a new image in
//! the background while records continue, and then deletes the files that it covers.
//!
//! Each record is synced before the next is written, so only the last record of a file can be torn. An unreadable
//! record followed by a readable one was acknowledged, and is reported as corruption.
//!
//! A lost file leaves a gap in the sequence numbers, unless it is the first or the last. The image names the first. The
//! file `mark` has a sequence number of the last, unless a checkpoint is about to make that the first.

use super::JournalError;
use super::block::{self, BLOCK, Header, Record};
use super::keys::JournalKeys;
use bytes::Bytes;
use encryption::{Encryption, TRAILER_BYTES};
use executor::{AlignedBuf, Class, LogFile, LogSync, Task};
use pd_core::state::Image;
use proto::rpc::LocalFuture;
use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;

const IMAGE: &str = "image";
const MARK: &str = "mark";
const MARK_VERSION: &str = "1 ";
const PREFIX: &str = "journal-";
/// The largest sequence or file number accepted. No journal gets this far, and adding to it cannot overflow.
const COUNTER_MAX: u64 = u64::MAX / 2;

/// Configuration of the journal.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct JournalConfig {
    /// The size of a journal file. Under load a TSO upper bound and its seal take
    /// 8 KiB every 1.5 s, so 4 MiB last about 13 minutes.
    #[default(4 << 20)]
    pub file_bytes: u64,
    /// How writes are made durable.
    #[default(LogSync::Fdatasync)]
    pub sync: LogSync,
    /// The member's data keys, which [`FileJournal::open`] loads.
    pub encryption: Encryption,
}

/// The contents of a journal, as read when it was opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The image, if there is one.
    pub image: Option<Bytes>,
    /// The records that follow the image, oldest first.
    pub records: Vec<Bytes>,
    /// The file and offset of a torn tail that was discarded.
    pub torn_tail: Option<(PathBuf, u64)>,
    /// Whether the payloads have format version 1: sequences of changes without Raft state.
    pub is_first_version: bool,
}

/// A durable, append-only journal.
///
/// Calls must not overlap. After an error the outcome of the last call is unknown, and no further write is allowed.
pub struct FileJournal {
    inner: Rc<Inner>,
    /// Rotates and removes data keys while the journal is open.
    key_rotation: Option<Task<()>>,
}

impl Drop for FileJournal {
    fn drop(&mut self) {
        self.key_rotation.take().into_iter().for_each(Task::cancel);
    }
}

struct Inner {
    dir: PathBuf,
    config: JournalConfig,
    keys: Rc<JournalKeys>,
    file: RefCell<Option<Rc<LogFile>>>,
    /// Number of the current file.
    number: Cell<u64>,
    incarnation: Cell<u64>,
    /// The offset of the next record.
    end: Cell<u64>,
    /// The sequence number of the newest record.
    sequence: Cell<u64>,
    /// The CRC of the newest record.
    crc: Cell<u32>,
    /// The newest record is a seal, or the file's first.
    sealed: Cell<bool>,
    /// The first file after the last image, and that image's size.
    last_image: Cell<(u64, u64)>,
    checkpoint: RefCell<Option<Task<()>>>,
}

impl FileJournal {
    /// Reads the journal in `dir`, which may be empty. Writes only data keys before the first
    /// [`FileJournal::replace`], which leaves no file of an earlier encryption method.
    ///
    /// # Errors
    /// [`JournalError`] when files cannot be read or decrypted, or acknowledged records are missing.
    pub async fn open(dir: &Path, config: JournalConfig) -> Result<(FileJournal, Recovered), JournalError> {
        executor::fs::create_dir_all(dir).await.map_err(io("create", dir))?;
        let names = executor::fs::read_dir(dir).await.map_err(io("list", dir))?;
        let encryption = &config.encryption;
        encryption.load(dir).await?;
        let image_path = dir.join(IMAGE);
        let mut recovered = Recovered::default();
        let (mut sequence, mut first) = (0, 0);
        if names.iter().any(|name| name == IMAGE) {
            let bytes = executor::fs::read(&image_path).await.map_err(io("read", &image_path))?;
            let corrupt = || JournalError::Corrupt { path: image_path.clone(), offset: 0, reason: "checksum mismatch" };
            let (version, upto, journal, payload) = block::decode_image(Bytes::from(bytes)).ok_or_else(corrupt)?;
            if upto.max(journal) > COUNTER_MAX {
                let reason = "its header has a number out of range";
                return Err(JournalError::Unsupported { path: image_path, reason });
            }
            (sequence, first, recovered.image) =
                (upto, journal, Some(decrypt(&image_path, version, payload, encryption)?));
            recovered.is_first_version = version == block::FIRST_VERSION;
        }
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        numbers.sort_unstable();
        let newest = numbers.last().copied().unwrap_or(0).max(first);
        if newest > COUNTER_MAX {
            let path = dir.join(name_of(newest));
            return Err(JournalError::Unsupported { path, reason: "the number in its name is out of range" });
        }
        numbers.retain(|number| *number >= first);
        if recovered.image.is_some() && numbers.first() != Some(&first) {
            return Err(JournalError::Missing { path: dir.join(name_of(first)) });
        }
        for number in &numbers {
            let path = dir.join(name_of(*number));
            // Read as a plain file, not as a `LogFile`: an interrupted creation may have left it with any length.
            let bytes = executor::fs::read(&path).await.map_err(io("read", &path))?;
            let scanned = scan(&path, *number, &bytes, sequence, encryption)?;
            // The first record of a file is durable before an image names it, and an image before any payload.
            if recovered.image.is_some() && *number == first && (bytes.is_empty() || scanned.torn == Some(0)) {
                return Err(JournalError::Missing { path });
            }
            if recovered.image.is_none() && !scanned.records.is_empty() {
                return Err(JournalError::Missing { path: image_path });
            }
            sequence = scanned.sequence;
            // Files of both versions coexist if an upgrade was interrupted. Only those of version 1 have payloads then.
            recovered.is_first_version |= scanned.is_first_version && !scanned.records.is_empty();
            recovered.records.extend(scanned.records);
            if let Some(offset) = scanned.torn.filter(|offset| *offset > 0) {
                recovered.torn_tail = Some((path, offset));
            }
        }
        let mark = if names.iter().any(|name| name == MARK) { read_mark(&dir.join(MARK)).await? } else { 0 };
        if mark > 0 && recovered.image.is_none() {
            return Err(JournalError::Missing { path: image_path });
        }
        if sequence < mark {
            return Err(JournalError::Outdated { dir: dir.to_owned(), last: sequence, mark });
        }
        encryption.activate(dir).await?;
        let keys = Rc::<JournalKeys>::default();
        keys.hold(newest, encryption.hold_all());
        let rotate =
            || executor::spawn_local(Class::Background, keys.clone().maintain(encryption.clone(), dir.to_owned()));
        let key_rotation = encryption.has_keys().then(rotate);
        let inner = Inner {
            dir: dir.to_owned(),
            config,
            keys,
            file: RefCell::new(None),
            number: Cell::new(newest),
            incarnation: Cell::new(0),
            end: Cell::new(0),
            sequence: Cell::new(sequence),
            crc: Cell::new(0),
            sealed: Cell::new(true),
            last_image: Cell::default(),
            checkpoint: RefCell::default(),
        };
        Ok((FileJournal { inner: Rc::new(inner), key_rotation }, recovered))
    }

    /// Appends `record` and makes it durable. Then starts a checkpoint if there is an `image`, which must include it.
    ///
    /// # Errors
    /// [`JournalError`]; the record may or may not be durable.
    pub fn append(&self, record: Bytes, image: Option<Image>) -> LocalFuture<Result<(), JournalError>> {
        let inner = Rc::clone(&self.inner);
        Box::pin(async move {
            assert!(!record.is_empty(), "an empty record would be a seal");
            if !inner.fits_in_a_file(record.len()) {
                return Err(JournalError::TooLarge { len: record.len() });
            }
            if !inner.has_space(record.len()) {
                inner.start_file().await?;
                if image.is_none() {
                    inner.save_mark().await;
                }
            }
            inner.write(&record).await?;
            inner.sealed.set(false);
            if let Some(image) = image {
                inner.start_checkpoint(image);
            }
            Ok(())
        })
    }

    /// Durably replaces the whole journal with `image`.
    ///
    /// # Errors
    /// [`JournalError`]; the image may or may not be durable.
    pub fn replace(&self, image: Image) -> LocalFuture<Result<(), JournalError>> {
        let inner = Rc::clone(&self.inner);
        Box::pin(async move {
            inner.wait_for_checkpoint().await;
            let sequence = inner.sequence.get();
            inner.start_file().await?;
            inner.write_image(sequence, inner.number.get(), image).await
        })
    }

    /// Returns whether a record of `len` bytes fits. If not, [`FileJournal::replace`] must be called first.
    pub fn has_space(&self, len: usize) -> bool {
        self.inner.fits_in_a_file(len)
    }

    /// Returns whether a record of `len` bytes would start a new file.
    pub fn needs_file(&self, len: usize) -> bool {
        !self.inner.has_space(len)
    }

    /// Returns whether a record of `len` bytes should come with an image for a checkpoint.
    pub fn wants_checkpoint(&self, len: usize) -> bool {
        let (inner, (first, image_bytes)) = (&self.inner, self.inner.last_image.get());
        self.needs_file(len)
            && (inner.number.get() + 1 - first).saturating_mul(inner.config.file_bytes) >= image_bytes
            && inner.checkpoint.borrow().as_ref().is_none_or(Task::is_done)
    }

    /// Waits until no checkpoint is being written.
    pub async fn wait_for_checkpoint(&self) {
        self.inner.wait_for_checkpoint().await;
    }

    /// Seals the journal of a member that stops, and records where it ends.
    ///
    /// # Errors
    /// As for [`FileJournal::seal`].
    pub async fn close(&self) -> Result<(), JournalError> {
        self.seal().await?;
        if self.inner.last_image.get() != (0, 0) {
            self.inner.save_mark().await;
        }
        Ok(())
    }

    /// Appends a seal, which marks all earlier records as acknowledged. Call it when the journal goes idle.
    ///
    /// # Errors
    /// [`JournalError`]; no further write is allowed.
    pub fn seal(&self) -> LocalFuture<Result<(), JournalError>> {
        let inner = Rc::clone(&self.inner);
        Box::pin(async move {
            // Keep the last block for a record: a seal must not force a new file.
            if inner.sealed.get() || !inner.has_space(BLOCK) {
                return Ok(());
            }
            inner.write(&[]).await?;
            inner.sealed.set(true);
            Ok(())
        })
    }
}

impl Inner {
    fn version(&self) -> u16 {
        if self.config.encryption.is_enabled() { block::ENCRYPTED_VERSION } else { block::PLAIN_VERSION }
    }

    /// Returns the padded size of a record with `len` bytes of plain text.
    fn record_len(&self, len: usize) -> usize {
        block::record_len(len + if self.version() == block::ENCRYPTED_VERSION { TRAILER_BYTES } else { 0 })
    }

    fn fits_in_a_file(&self, len: usize) -> bool {
        self.file.borrow().is_some() && (BLOCK + self.record_len(len)) as u64 <= self.config.file_bytes
    }

    fn start_checkpoint(self: &Rc<Self>, image: Image) {
        let (inner, sequence, number) = (Rc::clone(self), self.sequence.get(), self.number.get());
        self.checkpoint.replace(Some(executor::spawn_local(Class::Background, async move {
            // Either image is complete with the files that remain.
            if let Err(error) = inner.write_image(sequence, number, image).await {
                tracing::warn!(%error, "failed to write an image; the journal grows until one succeeds");
            }
        })));
    }

    async fn wait_for_checkpoint(&self) {
        if let Some(checkpoint) = self.checkpoint.take() {
            checkpoint.await;
        }
    }

    fn has_space(&self, len: usize) -> bool {
        self.file.borrow().is_some() && self.end.get() + self.record_len(len) as u64 <= self.config.file_bytes
    }

    /// Writes one record and makes it durable.
    async fn write(&self, payload: &[u8]) -> Result<(), JournalError> {
        let path = self.dir.join(name_of(self.number.get()));
        let file = self.file.borrow().clone().expect("the caller checked for space");
        let mut payload = payload.to_vec();
        self.keys.hold(self.number.get(), self.config.encryption.encrypt_record(&mut payload));
        let mut buf = AlignedBuf::zeroed(block::record_len(payload.len()));
        let len = buf.len() as u64;
        let header = Header {
            journal: self.number.get(),
            incarnation: self.incarnation.get(),
            sequence: self.sequence.get() + 1,
            durable: self.sequence.get(),
            previous: self.crc.get(),
        };
        let crc = block::encode(self.version(), header, &payload, buf.as_mut_slice());
        file.write_durable(self.end.get(), buf).await.map_err(io("write and sync", &path))?;
        self.end.set(self.end.get() + len);
        self.sequence.set(header.sequence);
        self.crc.set(crc);
        Ok(())
    }

    async fn start_file(&self) -> Result<(), JournalError> {
        let number = self.number.get() + 1;
        let path = self.dir.join(name_of(number));
        // A file with this number can only be left over from a crash before an image named it.
        if executor::fs::exists(&path).await.map_err(io("stat", &path))? {
            executor::fs::remove_file(&path).await.map_err(io("remove", &path))?;
        }
        let file =
            LogFile::create(&path, self.config.file_bytes, self.config.sync).await.map_err(io("create", &path))?;
        *self.file.borrow_mut() = Some(Rc::new(file));
        self.number.set(number);
        let now_ns = executor::unix_time().0;
        self.incarnation.set(executor::with_rng(base::Prng::next_u64) ^ now_ns);
        self.end.set(0);
        self.crc.set(0);
        self.write(&[]).await?;
        self.sealed.set(true);
        Ok(())
    }

    /// Records the newest sequence number. After a failure, the earlier mark stays true.
    async fn save_mark(&self) {
        let text = format!("{MARK_VERSION}{}\n", self.sequence.get());
        if let Err(error) = executor::fs::write_atomic(self.dir.join(MARK), text.as_bytes()).await {
            tracing::warn!(%error, "failed to record the end of the journal");
        }
    }

    /// Stores an image of the records up to `sequence`, and deletes the files before `number`.
    async fn write_image(&self, sequence: u64, number: u64, image: Image) -> Result<(), JournalError> {
        let image_path = self.dir.join(IMAGE);
        let (version, encryption) = (self.version(), self.config.encryption.clone());
        let encode = move || {
            let mut payload = Vec::from(image.encode());
            let key = encryption.encrypt_record(&mut payload);
            (block::encode_image(version, sequence, number, &payload), key)
        };
        let (bytes, key) = executor::blocking(Class::Background, encode).await;
        self.keys.hold(number, key);
        let len = bytes.len() as u64;
        executor::fs::write_atomic_owned(&image_path, bytes).await.map_err(io("write", &image_path))?;
        self.last_image.set((number, len));
        let names = executor::fs::read_dir(&self.dir).await.map_err(io("list", &self.dir))?;
        for name in names.iter().filter(|name| number_of(name).is_some_and(|old| old < number)) {
            let path = self.dir.join(name);
            executor::fs::remove_file(&path).await.map_err(io("remove", &path))?;
        }
        self.keys.release_before(number);
        Ok(())
    }
}

/// Returns the sequence number that the journal is known to have reached.
async fn read_mark(path: &Path) -> Result<u64, JournalError> {
    let bytes = executor::fs::read(path).await.map_err(io("read", path))?;
    let mark = str::from_utf8(&bytes).ok().and_then(|text| text.strip_prefix(MARK_VERSION)?.trim_end().parse().ok());
    Ok(mark.unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "ignoring an unreadable mark");
        0
    }))
}

/// Returns a function that adds the failed action and its path to an I/O error.
fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> JournalError {
    move |source| JournalError::Io { action, path: path.to_owned(), source }
}

/// Returns the plain text of a payload of this `version`.
fn decrypt(path: &Path, version: u16, payload: Bytes, encryption: &Encryption) -> Result<Bytes, JournalError> {
    if version != block::ENCRYPTED_VERSION {
        return Ok(payload);
    }
    let mut payload = Vec::from(payload);
    encryption
        .decrypt_record(&mut payload)
        .map_err(|error| JournalError::Undecryptable { path: path.to_owned(), error })?;
    Ok(payload.into())
}

fn name_of(number: u64) -> String {
    format!("{PREFIX}{number:016}")
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

struct FileScan {
    records: Vec<Bytes>,
    /// Sequence of the newest record.
    sequence: u64,
    /// The offset of an unreadable last record; 0 if even the first record is unreadable.
    torn: Option<u64>,
    is_first_version: bool,
}

/// Reads a file's records that come after `sequence`.
fn scan(
    path: &Path,
    number: u64,
    bytes: &[u8],
    sequence: u64,
    encryption: &Encryption,
) -> Result<FileScan, JournalError> {
    let mut scanned = FileScan { records: Vec::new(), sequence, torn: None, is_first_version: false };
    let corrupt =
        |offset: usize, reason| JournalError::Corrupt { path: path.to_owned(), offset: offset as u64, reason };
    let (mut at, mut previous, mut incarnation) = (0, 0, None);
    while at < bytes.len() {
        let expected = |record: &Record| {
            record.header.journal == number
                && record.header.previous == previous
                && incarnation.is_none_or(|incarnation| incarnation == record.header.incarnation)
        };
        match block::decode(&bytes[at..]).filter(expected) {
            Some(record) => {
                if record.header.sequence > scanned.sequence + 1 {
                    return Err(corrupt(at, "earlier records are missing"));
                }
                if record.header.sequence == scanned.sequence + 1 {
                    scanned.sequence += 1;
                    let payload = decrypt(path, record.version, record.payload.clone(), encryption)?;
                    scanned.records.extend(Some(payload).filter(|payload| !payload.is_empty()));
                }
                scanned.is_first_version |= record.version == block::FIRST_VERSION;
                (previous, incarnation) = (record.crc, Some(record.header.incarnation));
                at += block::record_len(record.payload.len());
            }
            None => {
                if at == 0 && block::has_unknown_version(bytes) {
                    return Err(JournalError::Unsupported { path: path.to_owned(), reason: "its version is unknown" });
                }
                if is_followed(bytes, at, number, incarnation) {
                    return Err(corrupt(at, "a record is unreadable"));
                }
                let untouched = bytes[at..].iter().all(|byte| *byte == 0);
                scanned.torn = (!untouched || at == 0).then_some(at as u64);
                break;
            }
        }
    }
    Ok(scanned)
}

/// Returns whether a readable record of the same file follows offset `at`.
fn is_followed(bytes: &[u8], at: usize, number: u64, incarnation: Option<u64>) -> bool {
    (at + BLOCK..bytes.len()).step_by(BLOCK).filter_map(|at| block::decode(&bytes[at..])).any(|record| {
        record.header.journal == number
            && incarnation.is_none_or(|incarnation| incarnation == record.header.incarnation)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use executor::sim::{Sim, SimConfig};
    use std::time::Duration;

    fn file(payloads: &[&[u8]], from: u64) -> Vec<u8> {
        let (mut bytes, mut previous) = (Vec::new(), 0);
        for (at, payload) in payloads.iter().enumerate() {
            let mut block = vec![0; block::record_len(payload.len())];
            let sequence = from + at as u64 + 1;
            let header = Header { journal: 7, incarnation: 99, sequence, durable: sequence - 1, previous };
            previous = block::encode(2, header, payload, &mut block);
            bytes.extend(block);
        }
        bytes.resize(bytes.len() + 4 * BLOCK, 0);
        bytes
    }

    fn read(bytes: &[u8]) -> Result<FileScan, JournalError> {
        scan(Path::new("journal"), 7, bytes, 10, &Encryption::default())
    }

    #[test]
    fn scan_returns_records_in_order_without_seals() {
        let long = vec![7; 3 * BLOCK];
        let scanned = read(&file(&[b"", b"a", &long, b"", b"b"], 10)).expect("intact");
        assert_eq!(scanned.records, [&b"a"[..], &long, b"b"]);
        assert_eq!((scanned.sequence, scanned.torn), (15, None));
    }

    #[test]
    fn torn_tail_is_discarded_and_earlier_corruption_is_reported() {
        let intact = file(&[b"", b"a", b"b"], 10);
        for torn_at in [HEADER_CRC, block::HEADER] {
            let mut torn = intact.clone();
            torn[2 * BLOCK + torn_at] ^= 1;
            let scanned = read(&torn).expect("a torn tail is no error");
            assert_eq!((scanned.records, scanned.torn), (vec![Bytes::from_static(b"a")], Some(2 * BLOCK as u64)));
        }
        for corrupt_at in [0, BLOCK, BLOCK + block::HEADER] {
            let mut corrupt = intact.clone();
            corrupt[corrupt_at] ^= 1;
            assert!(matches!(read(&corrupt), Err(JournalError::Corrupt { .. })), "at {corrupt_at}");
        }
    }

    const HEADER_CRC: usize = 48;

    #[test]
    fn seal_reveals_corruption_of_the_last_record() {
        let mut sealed = file(&[b"", b"a", b""], 10);
        sealed[BLOCK + block::HEADER] ^= 1;
        assert!(matches!(read(&sealed), Err(JournalError::Corrupt { .. })));
    }

    #[test]
    fn missing_records_are_corruption_and_known_ones_are_skipped() {
        assert!(matches!(read(&file(&[b"", b"a"], 12)), Err(JournalError::Corrupt { .. })));
        let scanned = read(&file(&[b"", b"a", b"b", b"c"], 7)).expect("intact");
        assert_eq!((scanned.records, scanned.sequence), (vec![Bytes::from_static(b"c")], 11));
    }

    #[test]
    fn an_empty_file_holds_nothing() {
        let scanned = read(&vec![0; 8 * BLOCK]).expect("never written");
        assert_eq!((scanned.records.len(), scanned.sequence, scanned.torn), (0, 10, Some(0)));
    }

    #[test]
    fn numbers_that_would_overflow_are_refused() {
        for (name, bytes) in [
            (IMAGE.to_owned(), block::encode_image(2, u64::MAX, 1, b"")),
            (IMAGE.to_owned(), block::encode_image(2, 1, u64::MAX, b"")),
            (name_of(u64::MAX), Vec::new()),
        ] {
            let sim = Sim::new(0, SimConfig::default());
            let node = sim.add_node("pd", [10, 0, 0, 1].into());
            sim.start(node, 1, |_| Box::pin(std::future::pending()));
            let open = async move {
                let directory = Path::new("/pd");
                executor::fs::create_dir_all(directory).await.expect("created");
                executor::fs::write_atomic(directory.join(name), &bytes).await.expect("written");
                FileJournal::open(directory, JournalConfig::default()).await.map(|(_, recovered)| recovered)
            };
            let recovered = sim.block_on(node, open, Duration::from_secs(60)).expect("finishes");
            assert!(matches!(recovered, Err(JournalError::Unsupported { .. })), "{recovered:?}");
        }
    }

    #[test]
    fn an_image_with_a_flipped_bit_is_refused() {
        let image = block::encode_image(2, 5, 6, b"payload");
        assert_eq!(block::decode_image(Bytes::from(image.clone())), Some((2, 5, 6, Bytes::from_static(b"payload"))));
        for at in 0..image.len() {
            let mut flipped = image.clone();
            flipped[at] ^= 4;
            assert_eq!(block::decode_image(Bytes::from(flipped)), None, "at {at}");
        }
    }

    #[test]
    fn a_large_image_is_rewritten_only_after_as_many_bytes_of_records_and_needs_all_of_them() {
        let sim = Sim::new(0, SimConfig::default());
        let node = sim.add_node("pd", [10, 0, 0, 1].into());
        sim.start(node, 1, |_| Box::pin(std::future::pending()));
        let run = async move {
            let open = || {
                FileJournal::open(
                    Path::new("/pd"),
                    JournalConfig { file_bytes: 8 * BLOCK as u64, ..Default::default() },
                )
            };
            // Each image fills five files, and starts with the number of its last record.
            let image = |last: u8| Image::from(&vec![last; 39 * BLOCK][..]);
            let ((journal, _), mut checkpoints) = (open().await.expect("empty"), Vec::new());
            journal.replace(image(0)).await.expect("written");
            for number in 1..=100 {
                let is_due = journal.wants_checkpoint(1);
                checkpoints.extend(is_due.then_some(number));
                journal.append(vec![number].into(), is_due.then(|| image(number))).await.expect("written");
            }
            journal.wait_for_checkpoint().await;
            drop(journal);
            let (_, recovered) = open().await.expect("intact");
            assert_eq!((checkpoints, recovered.image.expect("an image")[0]), (vec![36, 71], 71));
            assert_eq!(recovered.records.concat(), Vec::from_iter(72..=100));

            assert_eq!(executor::fs::read("/pd/mark").await.expect("a mark"), b"1 113\n");
            for name in executor::fs::read_dir("/pd").await.expect("listed").iter().filter(|name| *name != MARK) {
                let path = Path::new("/pd").join(name);
                let bytes = executor::fs::read(&path).await.expect("read");
                executor::fs::remove_file(&path).await.expect("removed");
                assert!(open().await.is_err(), "the journal opens without {name}");
                executor::fs::write_atomic(&path, &bytes).await.expect("restored");
            }
        };
        sim.block_on(node, run, Duration::from_secs(60)).expect("finishes");
    }
}

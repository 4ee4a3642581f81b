//! Buffers records into blocks, assigns the blocks to segments and writes them. Offsets and sizes within a segment are
//! in 4 KiB *units*.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::DropGuard;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};

use base::{Instant, PeerId, RegionId};
use bytes::Bytes;
use encryption::{Encryption, KeyHold, TRAILER_BYTES};
use executor::{AlignedBuf, FillRate};

use super::block::{self, Flags, Header, UNIT};
use super::file_keys::FileKeys;
use super::purge::is_full;
use super::record::{self, Encoded, EntryData, LogEffect};
use super::runs::BlockAddr;
use super::{Disk, DiskFile, Index, LogConfig, LogError, RECORD_BYTES_MAX, RaftLog, Record};

const EXPECTED_BLOCK_BYTES_MAX: usize = 64 << 10;

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitStats {
    /// Every block up to this sequence is durable.
    pub sequence: u64,
    /// Bytes that this commit wrote; 0 if another commit had already written its records.
    pub bytes: u64,
    /// Writes that this commit issued, one per segment.
    pub writes: u64,
}

/// A segment file in use.
pub(crate) struct Segment<F> {
    pub(crate) name: String,
    pub(crate) file: Rc<F>,
    /// The file may hold plain text although new blocks are encrypted, or the reverse.
    pub(crate) has_other_kind: bool,
    /// The file has the other kind of blocks, or may hold data under a retired key. It gets no new block.
    pub(crate) is_foreign: bool,
    pub(crate) keys: FileKeys,
}

/// A block that still accepts records.
pub(crate) struct OpenBlock {
    pub(crate) at: BlockAddr,
    pub(crate) records: Vec<u8>,
    count: u32,
}

/// A complete block that is not durable yet.
pub(crate) struct ClosedBlock {
    pub(crate) at: BlockAddr,
    pub(crate) payload: Bytes,
    pub(crate) length: u32,
    pub(crate) escapes: u32,
    count: u32,
    event: u64,
    flags: Flags,
    /// Passes to the file before the write.
    key: Option<KeyHold>,
}

impl ClosedBlock {
    pub(crate) fn units(&self) -> u32 {
        let (length, escapes) = (self.length, self.escapes);
        Header { length, escapes, ..Header::default() }.units()
    }
}

/// The position of the next block.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail {
    pub(crate) segment: u64,
    pub(crate) unit: u32,
    /// Size of the segment in units; 0 before the first segment.
    pub(crate) units: u32,
}

/// The mutable state of a log.
pub(crate) struct State<F> {
    pub(crate) index: Index,
    pub(crate) segments: BTreeMap<u64, Segment<F>>,
    /// Sizes in units of the segments that have blocks but no file yet.
    pub(crate) planned: BTreeMap<u64, u32>,
    /// Unused files of the configured size.
    pub(crate) free: Vec<Segment<F>>,
    /// Unused files that are foreign or have another size, to be removed.
    pub(crate) discard: Vec<Segment<F>>,
    pub(crate) segment_units: u32,
    block_bytes: usize,
    /// The initial capacity of the next block, which is likely to be as large as the last one.
    expected_block_bytes: usize,
    encryption: Encryption,
    /// Whether new blocks are encrypted.
    pub(crate) is_encrypted: bool,
    /// No segment from this one on has a foreign file.
    pub(crate) foreign_below: u64,
    pub(crate) next_segment: u64,
    /// The number in the name of the next new file.
    pub(crate) next_name: u64,
    pub(crate) tail: Tail,
    pub(crate) open: Option<OpenBlock>,
    pub(crate) closed: VecDeque<ClosedBlock>,
    /// Sequence and CRC of the last block that was written.
    pub(crate) sequence: u64,
    pub(crate) previous: u32,
    /// Sequence of the last durable block.
    pub(crate) durable: u64,
    /// Segment of the last durable block.
    pub(crate) durable_segment: u64,
    pub(crate) incarnation: u64,
    /// Segments below this one are obsolete. New block headers record it.
    pub(crate) oldest: u64,
    pub(crate) error: Option<LogError>,
    /// Whether a later block proves that the last block with records is durable.
    pub(crate) sealed: bool,
    pub(crate) last_write: Instant,
    pub(crate) no_seal_until: Instant,
}

impl<F> State<F> {
    pub(crate) fn new(config: &LogConfig) -> State<F> {
        State {
            index: Index::default(),
            segments: BTreeMap::new(),
            planned: BTreeMap::new(),
            free: Vec::new(),
            discard: Vec::new(),
            segment_units: u32::try_from(config.segment_bytes / UNIT as u64).expect("a segment is below 16 TiB"),
            block_bytes: config.block_bytes,
            expected_block_bytes: 0,
            encryption: config.encryption.clone(),
            is_encrypted: config.encryption.is_enabled(),
            foreign_below: 0,
            next_segment: 1,
            next_name: 1,
            tail: Tail::default(),
            open: None,
            closed: VecDeque::new(),
            sequence: 0,
            previous: 0,
            durable: 0,
            durable_segment: 0,
            incarnation: 0,
            oldest: 1,
            error: None,
            sealed: true,
            last_write: Instant(0),
            no_seal_until: Instant(0),
        }
    }

    /// Puts the log into a permanent error state.
    pub(crate) fn fail(&mut self, message: String) -> LogError {
        self.error.insert(LogError::Failed(message)).clone()
    }

    pub(crate) fn check(&self) -> Result<(), LogError> {
        self.error.clone().map_or(Ok(()), Err)
    }

    /// Checks that the record's peer is not stale and that its entries leave no gap.
    pub(crate) fn check_record(&self, record: &Record) -> Result<(), LogError> {
        let stale = |region, peer| {
            if self.index.is_stale(region, peer) {
                return Err(LogError::StalePeer { region, peer });
            }
            Ok(())
        };
        match record {
            Record::HardState { region, peer, .. }
            | Record::Truncated { region, peer, .. }
            | Record::CorruptionMark { region, peer, .. } => stale(*region, *peer),
            Record::Entries { region, peer, first_index, .. } => self.check_entries(*region, *peer, *first_index),
            Record::Lifecycle(lifecycle) => {
                for effect in &lifecycle.effects {
                    if let LogEffect::Start { region, peer, .. } = effect {
                        stale(*region, *peer)?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Like [`check_record`](Self::check_record), for a [`Record::Entries`].
    pub(crate) fn check_entries(&self, region: RegionId, peer: PeerId, first_index: u64) -> Result<(), LogError> {
        let last_index = match self.index.peers.get(&region) {
            Some(log) if log.peer > peer => return Err(LogError::StalePeer { region, peer }),
            Some(log) if log.peer == peer => log.last().index,
            _ => 0,
        };
        if first_index > last_index + 1 {
            return Err(LogError::Gap { region, first_index, last_index });
        }
        Ok(())
    }

    /// Adds a record to the open block and to the index. `rewritten` marks a copy that a purge made.
    pub(crate) fn append(&mut self, mut record: Record, rewritten: bool) -> Result<(), LogError> {
        if let Record::Lifecycle(lifecycle) = &mut record
            && !rewritten
        {
            self.index.preserve_hard_states(lifecycle);
        }
        if let Record::Entries { region, peer, first_index, entries } = &record {
            return self.append_entries((*region, *peer), *first_index, entries, rewritten);
        }
        let bytes = record::encode(&record, rewritten);
        let at = self.put(&bytes)?;
        self.index.apply(&record, rewritten, bytes.len(), at);
        Ok(())
    }

    /// Like [`append`](Self::append), for entries. They become records of about one block each.
    pub(crate) fn append_entries(
        &mut self,
        owner: (RegionId, PeerId),
        mut first_index: u64,
        mut entries: &[impl EntryData],
        rewritten: bool,
    ) -> Result<(), LogError> {
        // 64 bytes leave room for the record's other fields. Checking first ensures that no part is appended on error.
        if let Some(len) = entries.iter().map(EntryData::encoded_len).find(|len| len + 64 > RECORD_BYTES_MAX) {
            return Err(LogError::TooLarge(len));
        }
        loop {
            let run;
            (run, entries) = entries.split_at(entries_per_record(entries, self.block_bytes));
            let at = self.put(&record::encode_run(owner, first_index, run, rewritten))?;
            self.index.apply_entries(owner, first_index, run, rewritten, at);
            if entries.is_empty() {
                return Ok(());
            }
            first_index += run.len() as u64;
        }
    }

    /// Copies a record into the open block, and returns that block's address.
    fn put(&mut self, bytes: &Encoded<'_, impl EntryData>) -> Result<BlockAddr, LogError> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(LogError::TooLarge(bytes.len()));
        }
        let full = self.open.as_ref().is_some_and(|open| {
            let length = open.records.len() + bytes.len();
            length > self.block_bytes || open.at.unit + self.units_bound(length) > self.tail.units
        });
        if full {
            self.close();
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => {
                let records = Vec::with_capacity(self.expected_block_bytes.max(bytes.len() + 3));
                OpenBlock { at: self.allocate_block(self.units_bound(bytes.len())), records, count: 0 }
            }
        };
        bytes.put(&mut open.records);
        open.count += 1;
        Ok(self.open.insert(open).at)
    }

    /// Returns an upper bound on the units of a new block with `length` bytes of records.
    fn units_bound(&self, length: usize) -> u32 {
        block::units_bound(length + if self.is_encrypted { TRAILER_BYTES } else { 0 })
    }

    /// Returns the address for a block of at most `units`: in the current segment, or at the start of a new one.
    fn allocate_block(&mut self, units: u32) -> BlockAddr {
        if self.tail.unit + units > self.tail.units {
            let length = units.max(self.segment_units);
            self.tail = Tail { segment: self.next_segment, unit: 0, units: length };
            self.planned.insert(self.next_segment, length);
            self.next_segment += 1;
        }
        BlockAddr { segment: self.tail.segment, unit: self.tail.unit }
    }

    /// Closes the open block, if any.
    fn close(&mut self) {
        if let Some(open) = self.open.take() {
            self.expected_block_bytes = open.records.len().next_power_of_two().min(EXPECTED_BLOCK_BYTES_MAX);
            self.push_closed(open.at, open.records, open.count, Flags::DATA);
        }
    }

    fn push_closed(&mut self, at: BlockAddr, mut records: Vec<u8>, count: u32, flags: Flags) {
        let key = if self.is_encrypted { self.encryption.encrypt_record(&mut records) } else { None };
        let length = records.len() as u32;
        let escapes = block::escape(&mut records);
        let (payload, event) = (Bytes::from(records), self.index.last_event);
        let closed = ClosedBlock { at, payload, length, escapes, count, event, flags, key };
        self.tail.unit = at.unit + closed.units();
        self.closed.push_back(closed);
    }

    pub(crate) fn pending_bytes(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |open| open.records.len());
        let closed: usize = self.closed.iter().map(|block| block.payload.len()).sum();
        (open + closed) as u64
    }

    fn header(&self, block: &ClosedBlock, shard: u32) -> Header {
        Header {
            flags: block.flags,
            is_encrypted: self.is_encrypted,
            crc: 0,
            length: block.length,
            shard,
            previous: self.previous,
            segment: block.at.segment,
            unit: block.at.unit,
            records: block.count,
            incarnation: self.incarnation,
            sequence: self.sequence + 1,
            durable: self.durable,
            oldest: self.oldest,
            event: block.event,
            escapes: block.escapes,
        }
    }
}

impl<F: DiskFile> State<F> {
    pub(crate) fn used_bytes(&self) -> u64 {
        let files: u64 = self.segments.values().map(|s| s.file.len_bytes()).sum();
        let planned_units: u64 = self.planned.values().map(|&units| u64::from(units)).sum();
        files + planned_units * UNIT as u64
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let files = self.free.iter().chain(&self.discard);
        files.map(|s| s.file.len_bytes()).sum()
    }

    /// Queues an unused file for reuse or removal.
    pub(crate) fn recycle(&mut self, segment: Segment<F>) {
        if !segment.is_foreign && segment.file.len_bytes() == u64::from(self.segment_units) * UNIT as u64 {
            self.free.push(segment);
        } else {
            self.discard.push(segment);
        }
    }

    /// Returns the writes for the closed blocks, the number of blocks, and the last sequence. Blocks whose segment has
    /// no file yet, because they were closed while another file was being created, wait for the next commit.
    fn plan(&mut self, shard: u32) -> (Vec<Write<F>>, usize, u64) {
        let ready = self.closed.iter().take_while(|block| self.segments.contains_key(&block.at.segment)).count();
        let later = self.closed.split_off(ready);
        for block in &mut self.closed {
            if let Some(key) = block.key.take() {
                self.segments.get_mut(&block.at.segment).expect("the block is ready").keys.add(key, block.at);
            }
        }
        let writes = self.build(shard);
        self.closed.extend(later);
        (writes, ready, self.sequence)
    }

    /// Releases the keys of the old blocks that the first `count` closed blocks have durably overwritten.
    fn release_overwritten_keys(&mut self, count: usize) {
        for block in self.closed.iter().take(count) {
            if let Some(segment) = self.segments.get_mut(&block.at.segment) {
                segment.keys.on_written(block.at.segment, block.at.unit + block.units());
            }
        }
    }

    /// Encodes all closed blocks into one buffer per segment.
    fn build(&mut self, shard: u32) -> Vec<Write<F>> {
        let mut writes = Vec::new();
        let closed = std::mem::take(&mut self.closed);
        for blocks in Vec::from_iter(&closed).chunk_by(|a, b| a.at.segment == b.at.segment) {
            let first = blocks[0].at;
            let units: u32 = blocks.iter().map(|block| block.units()).sum();
            let mut buffer = AlignedBuf::zeroed(units as usize * UNIT);
            let mut rest = buffer.as_mut_slice();
            for block in blocks {
                let mut header = self.header(block, shard);
                let (out, after) = rest.split_at_mut(block.units() as usize * UNIT);
                block::write(&mut header, &block.payload, out);
                (self.sequence, self.previous) = (header.sequence, header.crc);
                rest = after;
            }
            writes.push(Write {
                file: Rc::clone(&self.segments[&first.segment].file),
                offset: u64::from(first.unit) * UNIT as u64,
                buffer,
            });
        }
        self.closed = closed;
        writes
    }
}

struct Write<F> {
    file: Rc<F>,
    offset: u64,
    buffer: AlignedBuf,
}

/// Returns how many of the first `entries` fill about one block: at least one, if there is any.
fn entries_per_record(entries: &[impl EntryData], block_bytes: usize) -> usize {
    let mut bytes = 0;
    let is_beyond = |(at, entry): (usize, _)| {
        // 16 bytes are an allowance for the entry's term and length.
        bytes += EntryData::encoded_len(entry) + 16;
        at > 0 && bytes > block_bytes
    };
    entries.iter().enumerate().position(is_beyond).unwrap_or(entries.len())
}

/// Whether a commit may use the last spare segment when no file can be created. That spare is reserved, so that an open
/// or a purge can still write on a full disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserve {
    Keep,
    Take,
}

impl<D: Disk> RaftLog<D> {
    /// Makes all appended records durable. Not cancel-safe: dropping the future during its write fails the log.
    ///
    /// # Errors
    /// [`LogError::Failed`], which is permanent, [`LogError::DiskFull`] or [`LogError::Corrupt`].
    pub async fn commit(&self) -> Result<CommitStats, LogError> {
        self.write_pending(None, Reserve::Keep).await
    }

    /// Writes an empty block that proves all earlier blocks durable, if [`next_seal`](Self::next_seal) is `Some`.
    /// Without it, recovery could not tell the loss of the last block from a torn tail.
    pub async fn seal(&self) -> Result<CommitStats, LogError> {
        if self.next_seal().is_none() {
            return self.commit().await;
        }
        self.write_pending(Some(Flags::SEAL), Reserve::Keep).await
    }

    /// Writes the pending blocks. If there are none and `flags` is set, writes an empty block.
    pub(crate) async fn write_pending(&self, flags: Option<Flags>, reserve: Reserve) -> Result<CommitStats, LogError> {
        let _guard = self.write_lock.lock().await;
        {
            let mut state = self.state.borrow_mut();
            state.check()?;
            state.close();
            if state.closed.is_empty() {
                let Some(flags) = flags else {
                    return Ok(CommitStats { sequence: state.durable, ..CommitStats::default() });
                };
                let at = state.allocate_block(1);
                state.push_closed(at, Vec::new(), 0, flags);
            }
        }
        self.assign_files(reserve).await?;
        let (writes, blocks, sequence) = self.state.borrow_mut().plan(self.shard.0);
        // The durable state is unknown after a cancelled write.
        let failure = DropGuard::new(&self.state, |state| {
            state.borrow_mut().fail("a commit was cancelled during its write".to_owned());
        });
        let written = self.execute_writes(writes).await;
        DropGuard::dismiss(failure);
        let mut state = self.state.borrow_mut();
        let (bytes, writes) = written.map_err(|error| state.fail(error.to_string()))?;
        if state.is_encrypted {
            state.release_overwritten_keys(blocks);
        }
        let last = state.closed.drain(..blocks).next_back();
        let empty = last.as_ref().is_some_and(|block| block.length == 0);
        state.durable_segment = last.map_or(state.durable_segment, |block| block.at.segment);
        state.durable = sequence;
        state.sealed = empty;
        // The loss of a seal is harmless.
        if let Some(mark) = self.config.mark.as_ref().filter(|_| !empty || flags == Some(Flags::OPEN)) {
            mark.store(sequence, Ordering::Relaxed);
        }
        state.last_write = self.disk.now();
        if flags == Some(Flags::SEAL) {
            state.no_seal_until = state.last_write + self.config.seal_interval;
        }
        Ok(CommitStats { sequence, bytes, writes })
    }

    async fn execute_writes(&self, writes: Vec<Write<D::File>>) -> io::Result<(u64, u64)> {
        let count = writes.len() as u64;
        let mut bytes = 0;
        for write in writes {
            bytes += write.buffer.len() as u64;
            write.file.write_durable(write.offset, write.buffer).await?;
        }
        Ok((bytes, count))
    }

    /// Assigns a file to each planned segment.
    async fn assign_files(&self, reserve: Reserve) -> Result<(), LogError> {
        loop {
            let (number, units, spare) = {
                let mut state = self.state.borrow_mut();
                let Some((&number, &units)) = state.planned.first_key_value() else { return Ok(()) };
                let is_regular_size = units == state.segment_units;
                let spare = (is_regular_size && state.free.len() > 1).then(|| state.free.remove(0));
                (number, units, spare)
            };
            let segment = match spare {
                Some(segment) => segment,
                None => self.allocate_file(units, reserve).await?,
            };
            let mut state = self.state.borrow_mut();
            state.planned.remove(&number);
            state.segments.insert(number, segment);
        }
    }

    /// Creates a segment file. If that fails, falls back to the last spare if `reserve` allows it.
    async fn allocate_file(&self, units: u32, reserve: Reserve) -> Result<Segment<D::File>, LogError> {
        let error = match self.create_file(u64::from(units) * UNIT as u64, FillRate::Full).await {
            Ok(segment) => return Ok(segment),
            Err(error) => error,
        };
        let mut state = self.state.borrow_mut();
        if reserve == Reserve::Take && units == state.segment_units && !state.free.is_empty() {
            return Ok(state.free.remove(0));
        }
        Err(if is_full(&error) { LogError::DiskFull(error.to_string()) } else { state.fail(error.to_string()) })
    }

    pub(crate) async fn create_file(&self, bytes: u64, rate: FillRate) -> io::Result<Segment<D::File>> {
        let name = {
            let mut state = self.state.borrow_mut();
            state.next_name += 1;
            super::disk::file_name(state.next_name - 1)
        };
        match self.disk.create(&name, bytes, rate).await {
            Ok(file) => Ok(Segment {
                name,
                file: Rc::new(file),
                has_other_kind: false,
                is_foreign: false,
                keys: FileKeys::default(),
            }),
            Err(error) => {
                // Best effort: the next open also discards a partial file without blocks.
                let _ = self.disk.remove(&name).await;
                Err(error)
            }
        }
    }
}

/// An async mutex that serializes commits.
#[derive(Default)]
pub(crate) struct WriteLock {
    is_locked: Cell<bool>,
    waiting: RefCell<VecDeque<Waker>>,
}

impl WriteLock {
    pub(crate) async fn lock(&self) -> WriteGuard<'_> {
        std::future::poll_fn(|cx| {
            if self.is_locked.replace(true) {
                let mut waiting = self.waiting.borrow_mut();
                if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                    waiting.push_back(cx.waker().clone());
                }
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
        WriteGuard(self)
    }
}

/// Holds the [`WriteLock`] until it is dropped.
pub(crate) struct WriteGuard<'a>(&'a WriteLock);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.0.is_locked.set(false);
        // Wake all waiters, because any one of them may have been dropped.
        self.0.waiting.borrow_mut().drain(..).for_each(|waker| waker.wake());
    }
}

//! The contents of a simulated file: durable pages, current pages and unsynced writes.
//!
//! A write becomes visible when it completes. A sync covers the writes that had completed when it was issued. On power
//! loss, each non-durable write, complete or not, is independently lost, kept, or torn at 512 or 4096 bytes. A write
//! covered by a failed sync is never made durable by a later one, because the kernel has marked its pages clean.

use base::{Prng, hash};
use memchr::memmem::Finder;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// The unit of storage, and the larger unit in which writes tear.
pub(super) const PAGE: usize = 4096;
/// The smaller unit in which writes tear.
const SECTOR: usize = 512;

/// The maximum number of unsynced writes. Beyond it the oldest is written back, as the kernel would do.
const UNSYNCED_MAX: usize = 8192;

type Page = Rc<[u8; PAGE]>;
/// Pages by number. Missing pages read as zeros.
type Pages = BTreeMap<u64, Page>;

/// A write of whole pages.
struct Write {
    /// The number of the first page.
    first: u64,
    pages: Vec<Page>,
    /// Whether a failed sync covered this write.
    sync_failed: bool,
}

#[derive(Default)]
pub(super) struct File {
    len: u64,
    current: Pages,
    durable: Pages,
    /// Writes in flight, by ID.
    in_flight: BTreeMap<u64, Write>,
    writes_total: u64,
    /// Completed writes that are not durable, with their completion sequence numbers, in that order.
    unsynced: VecDeque<(u64, Write)>,
    completed_total: u64,
}

impl File {
    pub(super) fn zeroed(len: u64) -> File {
        File { len, ..File::default() }
    }

    /// Creates a file whose durable contents are `bytes`.
    pub(super) fn from_bytes(bytes: &[u8]) -> File {
        let pages: Pages = (0..).zip(bytes.chunks(PAGE).map(page)).collect();
        File { len: bytes.len() as u64, current: pages.clone(), durable: pages, ..File::default() }
    }

    /// Returns a file with this one's durable contents.
    pub(super) fn durable_copy(&self) -> File {
        File { len: self.len, current: self.durable.clone(), durable: self.durable.clone(), ..File::default() }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Truncates a file that has no pending writes.
    pub(super) fn truncate(&mut self, len: u64) {
        self.len = len;
        let (whole, rest) = (len / PAGE as u64, (len % PAGE as u64) as usize);
        for pages in [&mut self.current, &mut self.durable] {
            pages.split_off(&len.div_ceil(PAGE as u64));
            if let Some(last) = pages.get_mut(&whole) {
                Rc::make_mut(last)[rest..].fill(0);
            }
        }
    }

    /// Returns the current bytes, with zeros past the end.
    pub(super) fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        self.read_into(offset, &mut out);
        out
    }

    /// Copies the current bytes into `out`, which must be zeroed.
    pub(super) fn read_into(&self, offset: u64, out: &mut [u8]) {
        copy(&self.current, offset, out);
    }

    /// Returns the bytes that would remain if a power loss dropped every unsynced write.
    pub(super) fn read_durable(&self) -> Vec<u8> {
        let mut out = vec![0; self.len as usize];
        copy(&self.durable, 0, &mut out);
        out
    }

    /// Returns whether [`File::read_durable`] contains the needle of `finder`. The needle must be at most one page long
    /// and have no zero byte, because unwritten pages are not searched.
    pub(super) fn contains_durable(&self, finder: &Finder<'_>) -> bool {
        let overlap = finder.needle().len().saturating_sub(1);
        let mut boundary: Vec<u8> = Vec::with_capacity(2 * overlap);
        let mut previous: Option<(u64, &Page)> = None;
        self.durable.iter().any(|(number, page)| {
            boundary.clear();
            if let Some((_, last)) = previous.replace((*number, page)).filter(|(last, _)| last + 1 == *number) {
                boundary.extend_from_slice(&last[PAGE - overlap..]);
                boundary.extend_from_slice(&page[..overlap]);
            }
            finder.find(page.as_slice()).or_else(|| finder.find(&boundary)).is_some()
        })
    }

    /// Starts a write of whole pages and returns its ID. It becomes visible when it completes.
    pub(super) fn start_write(&mut self, offset: u64, bytes: &[u8]) -> u64 {
        let pages = bytes.chunks(PAGE).map(page).collect();
        let first = offset / PAGE as u64;
        self.writes_total += 1;
        self.in_flight.insert(self.writes_total, Write { first, pages, sync_failed: false });
        self.writes_total
    }

    /// Completes a write. With `durable`, it needs no sync.
    pub(super) fn complete_write(&mut self, write: u64, durable: bool) {
        let Some(write) = self.in_flight.remove(&write) else {
            return;
        };
        write.apply(&mut self.current);
        self.completed_total += 1;
        if durable {
            write.apply(&mut self.durable);
            self.unsynced.iter_mut().for_each(|(_, older)| older.supersede_with(&write));
            return;
        }
        self.unsynced.push_back((self.completed_total, write));
        if self.unsynced.len() > UNSYNCED_MAX
            && let Some((_, oldest)) = self.unsynced.pop_front()
        {
            oldest.apply(&mut self.durable);
        }
    }

    /// Returns the sequence number up to which a sync that is issued now covers writes.
    pub(super) fn start_sync(&self) -> u64 {
        self.completed_total
    }

    /// Completes a sync of the writes whose completion sequence numbers are at most `covered`.
    pub(super) fn complete_sync(&mut self, covered: u64, failed: bool) {
        let mut remaining: VecDeque<(u64, Write)> = VecDeque::new();
        for (order, mut write) in std::mem::take(&mut self.unsynced) {
            if order > covered || write.sync_failed || failed {
                write.sync_failed |= failed && order <= covered;
                remaining.push_back((order, write));
            } else {
                write.apply(&mut self.durable);
                remaining.iter_mut().for_each(|(_, older)| older.supersede_with(&write));
            }
        }
        self.unsynced = remaining;
    }

    /// Returns the number of writes that are not durable.
    pub(super) fn unsynced_writes(&self) -> usize {
        self.unsynced.len() + self.in_flight.len()
    }

    /// Overwrites bytes in both the current and the durable contents.
    pub(super) fn corrupt(&mut self, offset: u64, bytes: &[u8]) {
        for (at, byte) in (offset..self.len).zip(bytes) {
            let (number, within) = (at / PAGE as u64, (at % PAGE as u64) as usize);
            for pages in [&mut self.current, &mut self.durable] {
                Rc::make_mut(pages.entry(number).or_insert_with(zeros))[within] = *byte;
            }
        }
    }

    /// Returns the file as it is after a power loss.
    pub(super) fn after_crash(&self, prng: &mut Prng) -> File {
        let mut pages = self.durable.clone();
        let writes = self.unsynced.iter().map(|(_, write)| write).chain(self.in_flight.values());
        for write in writes {
            match prng.below(3) {
                0 => {}
                1 => write.apply(&mut pages),
                _ => write.apply_torn(&mut pages, prng),
            }
        }
        File { len: self.len, current: pages.clone(), durable: pages, ..File::default() }
    }

    /// Returns a hash of the durable contents.
    pub(super) fn fingerprint(&self) -> u64 {
        self.durable
            .iter()
            .fold(self.len, |state, (number, page)| hash::fold_bytes(hash::fold(state, *number), page.as_slice()))
    }
}

impl Write {
    fn apply(&self, pages: &mut Pages) {
        pages.extend((self.first..).zip(self.pages.iter().cloned()));
    }

    /// Replaces this write's pages with those of a newer durable write where the two overlap. Applying this write later
    /// then cannot undo the newer one.
    fn supersede_with(&mut self, newer: &Write) {
        for (number, page) in (self.first..).zip(&mut self.pages) {
            if let Some(at) = number.checked_sub(newer.first)
                && let Some(newer_page) = newer.pages.get(at as usize)
            {
                *page = newer_page.clone();
            }
        }
    }

    /// Applies a random subset or a random prefix of the write's sectors or pages.
    fn apply_torn(&self, pages: &mut Pages, prng: &mut Prng) {
        let unit = if prng.one_in(2) { SECTOR } else { PAGE };
        let units = (self.pages.len() * PAGE / unit) as u64;
        let prefix = prng.one_in(2).then(|| prng.below(units + 1));
        for (number, new) in (self.first..).zip(&self.pages) {
            let page = Rc::make_mut(pages.entry(number).or_insert_with(zeros));
            for (at, sector) in (0u64..).zip(new.chunks(unit)) {
                let index = (number - self.first) * (PAGE / unit) as u64 + at;
                let kept = match prefix {
                    Some(prefix) => index < prefix,
                    None => prng.one_in(2),
                };
                if kept {
                    let start = at as usize * unit;
                    page[start..start + unit].copy_from_slice(sector);
                }
            }
        }
    }
}

fn zeros() -> Page {
    Rc::new([0; PAGE])
}

fn page(bytes: &[u8]) -> Page {
    // A whole page is copied only once.
    Page::try_from(Rc::<[u8]>::from(bytes)).unwrap_or_else(|part| {
        let mut page = [0; PAGE];
        page[..part.len()].copy_from_slice(&part);
        Rc::new(page)
    })
}

fn copy(pages: &Pages, offset: u64, out: &mut [u8]) {
    let size = PAGE as u64;
    let end = offset + out.len() as u64;
    for (number, page) in pages.range(offset / size..end.div_ceil(size)) {
        let at = number * size;
        let (from, to) = (offset.max(at), end.min(at + size));
        let source = &page[(from - at) as usize..(to - at) as usize];
        out[(from - offset) as usize..(to - offset) as usize].copy_from_slice(source);
    }
}

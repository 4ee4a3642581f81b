//! Reads entries and lifecycle records. The index locates entries by *run*: consecutive entries of one peer and term
//! that are close together in one segment. Offsets within a segment are in 4 KiB *units*.

use std::rc::Rc;

use base::RegionId;
use bytes::Bytes;

use super::block::{self, UNIT};
use super::record::{self, Lifecycle, LogEffect, LogEntry, Record};
use super::runs::{BlockAddr, Run};
use super::{Disk, DiskFile, RaftLog};

/// An error from reading entries.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ReadError {
    #[error("{0:?} has no Raft log on this shard")]
    NoSuchRegion(RegionId),
    /// The entries were truncated, or their segment was recycled. `index` is the lowest requested index.
    #[error("entry {index} of {region:?} is no longer in the log")]
    Compacted { region: RegionId, index: u64 },
    /// The index is beyond the last entry.
    #[error("entry {index} of {region:?} is not in the log")]
    Unavailable { region: RegionId, index: u64 },
    #[error("failed to read a Raft log segment")]
    Io(#[from] std::io::Error),
    /// A durable block is corrupt, so the peer has lost records.
    #[error("entry {index} of {region:?} is corrupt on disk")]
    Corrupt { region: RegionId, index: u64 },
}

impl<D: Disk> RaftLog<D> {
    /// Reads the entries in `[low, high)`, up to `max_bytes` but at least one.
    ///
    /// Costs one disk read of up to about 1 MiB per run, so the caller should cache recent entries.
    pub async fn entries(
        &self,
        region: RegionId,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let mut out = Vec::new();
        let mut bytes = 0;
        let mut at = low;
        while at < high && (out.is_empty() || bytes < max_bytes) {
            let run = self.locate(region, low, at)?;
            let found = self.read_run(region, run, at, high.min(run.next())).await?;
            let Some(found) = found else {
                // The segment may have been recycled during the read. Retry if the entry has moved.
                if self.locate(region, low, at)? == run {
                    return Err(ReadError::Corrupt { region, index: at });
                }
                continue;
            };
            for entry in found {
                bytes += entry.data.len();
                if !out.is_empty() && bytes > max_bytes {
                    return Ok(out);
                }
                out.push(entry);
                at += 1;
            }
        }
        Ok(out)
    }

    /// Returns the run that holds `index`. `low`, the first requested index, is used only in the error.
    fn locate(&self, region: RegionId, low: u64, index: u64) -> Result<Run, ReadError> {
        let state = self.state.borrow();
        let log = state.index.peers.get(&region).ok_or(ReadError::NoSuchRegion(region))?;
        if index <= log.truncated.index {
            return Err(ReadError::Compacted { region, index: low });
        }
        log.runs.locate(index).copied().ok_or(ReadError::Unavailable { region, index })
    }

    /// Reads the entries `[low, high)` of a run. Returns `None` if its blocks no longer hold them.
    pub(crate) async fn read_run(
        &self,
        region: RegionId,
        run: Run,
        low: u64,
        high: u64,
    ) -> Result<Option<Vec<LogEntry>>, ReadError> {
        let Some(blocks) = self.read_blocks(run.segment, run.start, run.end).await? else { return Ok(None) };
        let mut found: Vec<Option<LogEntry>> = vec![None; (high - low) as usize];
        for records in blocks {
            for framed in record::decode_all(records) {
                let Ok(framed) = framed else { return Ok(None) };
                if framed.rewritten && matches!(framed.record, Record::Lifecycle(_)) {
                    // A purge copied this record, so its entries may be outdated. The purge rewrote the live ones
                    // separately.
                    continue;
                }
                for_each_entries(&framed.record, region, |first, entries| {
                    let skip = low.saturating_sub(first);
                    let inside = (first + skip..high).zip(entries.iter().skip(skip as usize));
                    for (index, entry) in inside {
                        found[(index - low) as usize] = Some(entry.clone());
                    }
                });
            }
        }
        // Copy the data, because a slice would keep its whole block in memory.
        let copy = |entry: LogEntry| LogEntry { data: Bytes::copy_from_slice(&entry.data), term: entry.term };
        let found: Option<Vec<LogEntry>> = found.into_iter().map(|entry| entry.map(copy)).collect();
        Ok(found.filter(|all| all.iter().all(|entry| entry.term == run.term)))
    }

    /// Reads the lifecycle record of `event` from the block at `at`.
    pub(crate) async fn read_event(&self, event: u64, at: BlockAddr) -> Result<Option<Lifecycle>, ReadError> {
        let blocks = self.read_blocks(at.segment, at.unit, at.unit).await?;
        let records = blocks.into_iter().flatten().flat_map(record::decode_all);
        Ok(records.flatten().find_map(|framed| match framed.record {
            Record::Lifecycle(lifecycle) if lifecycle.event == event => Some(lifecycle),
            _ => None,
        }))
    }

    /// Reads the records of the intact blocks that start in units `start..=end`. Returns `None` if the segment is gone.
    async fn read_blocks(&self, segment: u64, start: u32, end: u32) -> Result<Option<Vec<Bytes>>, ReadError> {
        // Collect these first: during the read, a block may become durable and be dropped from memory.
        let (memory, durable_end, file) = self.blocks_in_memory(segment, start, end);
        let mut blocks = Vec::new();
        if start < durable_end {
            let Some(file) = file else { return Ok(None) };
            let last = end.min(durable_end - 1);
            self.read_from_file(&*file, segment, start, last, &mut blocks).await?;
        }
        Ok(blocks.into_iter().map(Some).chain(memory).collect())
    }

    /// Returns the range's blocks that are not durable yet, the first unit that is not durable, and the segment's file.
    #[allow(clippy::type_complexity, reason = "one caller needs all three from a single borrow")]
    fn blocks_in_memory(&self, segment: u64, start: u32, end: u32) -> (Vec<Option<Bytes>>, u32, Option<Rc<D::File>>) {
        let state = self.state.borrow();
        let mut records = Vec::new();
        let mut first = u32::MAX;
        let closed = state.closed.iter().filter(|block| block.at.segment == segment);
        for block in closed {
            first = first.min(block.at.unit);
            if (start..=end).contains(&block.at.unit) {
                let stored = block::unescape(block.payload.clone(), block.length, block.escapes);
                records.push(stored.and_then(|stored| self.decrypt(stored, state.is_encrypted)));
            }
        }
        if let Some(open) = state.open.as_ref().filter(|open| open.at.segment == segment) {
            first = first.min(open.at.unit);
            if (start..=end).contains(&open.at.unit) {
                records.push(Some(Bytes::copy_from_slice(&open.records)));
            }
        }
        let file = state.segments.get(&segment).map(|s| Rc::clone(&s.file));
        (records, first, file)
    }

    /// The open has found the keys of all earlier blocks, so only corruption can make this fail.
    fn decrypt(&self, stored: Bytes, is_encrypted: bool) -> Option<Bytes> {
        block::decrypt(stored, is_encrypted, &self.config.encryption).ok()
    }

    /// Appends the records of the blocks that start in units `start..=last`. Corrupt blocks are skipped, so that their
    /// neighbours stay readable; the caller detects missing entries.
    async fn read_from_file(
        &self,
        file: &D::File,
        segment: u64,
        start: u32,
        last: u32,
        blocks: &mut Vec<Bytes>,
    ) -> Result<(), ReadError> {
        let units = u32::try_from(file.len_bytes() / UNIT as u64).unwrap_or(u32::MAX);
        if last >= units {
            // After corruption, two files may hold blocks of one segment, and this is the shorter one.
            return Ok(());
        }
        let mut read_end = (last + block::units_bound(self.config.block_bytes)).min(units);
        loop {
            let len = (read_end - start) as usize * UNIT;
            let bytes = file.read_at(u64::from(start) * UNIT as u64, len).await?;
            let before = blocks.len();
            let mut unit = start;
            while unit <= last {
                let at = (unit - start) as usize * UNIT;
                let block = match block::parse(self.shard, unit, &bytes.as_slice()[at..]) {
                    block::Parsed::Block(header) if header.segment == segment => {
                        let stored = block::records(&header, &bytes.as_slice()[at..]);
                        stored.and_then(|stored| self.decrypt(stored, header.is_encrypted)).zip(Some(header.units()))
                    }
                    _ => None,
                };
                match block {
                    Some((records, block_units)) => {
                        blocks.push(records);
                        unit += block_units;
                    }
                    // The block may be larger than `block_bytes` and thus read only in part. Retry with the rest of the
                    // segment.
                    None if read_end < units => break,
                    None => unit += 1,
                }
            }
            if unit > last {
                return Ok(());
            }
            blocks.truncate(before);
            read_end = units;
        }
    }
}

/// Calls `each` with the first index and the entries that `record` holds for `region`.
fn for_each_entries(record: &Record, region: RegionId, mut each: impl FnMut(u64, &[LogEntry])) {
    match record {
        Record::Entries { region: owner, first_index, entries, .. } if *owner == region => each(*first_index, entries),
        Record::Lifecycle(lifecycle) => {
            for effect in &lifecycle.effects {
                if let LogEffect::Start { region: owner, truncated, entries, .. } = effect
                    && *owner == region
                {
                    each(truncated.index + 1, entries);
                }
            }
        }
        _ => {}
    }
}

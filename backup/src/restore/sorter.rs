//! Finds the newest row of each key, in key order and with bounded memory.
//!
//! Sorted runs go to one temporary file, which has no name and is encrypted with a key that is never stored. Its I/O blocks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use backup_log::{Keys, pack, unpack};
use bytes::Bytes;
use encryption::{Encryption, Method};
use prost::Message as _;
use proto::backup::{CompressionType, DataFileInfo};
use proto::cdcpb::event::{Entries, Row};

use crate::{Error, Result};

/// The merge has one block of each run in memory.
const BLOCK_BYTES: usize = 256 << 10;

pub(super) struct Sorter {
    encryption: Encryption,
    file: File,
    file_bytes: u64,
    /// The unread blocks of each run, last first.
    runs: Vec<Vec<DataFileInfo>>,
    rows: BTreeMap<Bytes, Row>,
    bytes: usize,
    bytes_max: usize,
}

/// The merge of all runs.
pub(super) struct Sorted {
    sorter: Sorter,
    /// The first unread row of each run, by key and run.
    heads: BTreeMap<(Bytes, usize), Row>,
    blocks: Vec<std::vec::IntoIter<Row>>,
    unread_bytes: u64,
}

/// Returns about the memory of a row in a map.
fn weight(row: &Row) -> usize {
    2 * size_of::<Row>() + row.key.len() + row.value.len()
}

impl Sorter {
    pub(super) fn new(bytes_max: usize) -> Result<Sorter> {
        let file = tempfile::tempfile().map_err(Error::Temporary)?;
        let encryption = Encryption::default().with_temporary_key(Method::Aes256Ctr);
        Ok(Sorter { encryption, file, file_bytes: 0, runs: Vec::new(), rows: BTreeMap::new(), bytes: 0, bytes_max })
    }

    pub(super) fn add(&mut self, mut row: Row) -> Result<()> {
        // A slice would keep its whole part in memory.
        row.value = Bytes::copy_from_slice(&row.value);
        self.bytes += weight(&row);
        match self.rows.entry(row.key.clone()) {
            Entry::Vacant(slot) => drop(slot.insert_entry(row)),
            Entry::Occupied(other) if other.get().commit_ts >= row.commit_ts => self.bytes -= weight(&row),
            Entry::Occupied(mut older) => self.bytes -= weight(&older.insert(row)),
        }
        if self.bytes >= self.bytes_max { self.spill() } else { Ok(()) }
    }

    fn spill(&mut self) -> Result<()> {
        let (mut rows, mut run) = (std::mem::take(&mut self.rows).into_values(), Vec::new());
        while rows.len() > 0 {
            let block = Entries { entries: take(BLOCK_BYTES, || Ok(rows.next()))? };
            let mut info = DataFileInfo {
                compression_type: CompressionType::Zstd.into(),
                range_offset: self.file_bytes,
                ..Default::default()
            };
            let mut stored = pack(block.encode_to_vec(), &Keys::default(), &mut info)?;
            self.encryption.encrypt_record(&mut stored);
            self.file.write_all_at(&stored, self.file_bytes).map_err(Error::Temporary)?;
            self.file_bytes += stored.len() as u64;
            run.push(info);
        }
        run.reverse();
        self.runs.push(run);
        self.bytes = 0;
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Sorted> {
        self.spill()?;
        let (count, unread_bytes) = (self.runs.len(), self.runs.iter().flatten().map(|block| block.length).sum());
        let mut sorted =
            Sorted { sorter: self, heads: BTreeMap::new(), blocks: vec![Default::default(); count], unread_bytes };
        (0..count).try_for_each(|run| sorted.advance(run)).map(|()| sorted)
    }
}

impl Sorted {
    /// Returns about the size of the rows that are left, including outdated ones.
    pub(super) fn unread_bytes(&self) -> u64 {
        self.unread_bytes
    }

    /// Returns about `bytes` of rows, or none at the end.
    pub(super) fn next_batch(&mut self, bytes: usize) -> Result<Vec<Row>> {
        take(bytes, || self.next_row())
    }

    fn next_row(&mut self) -> Result<Option<Row>> {
        let mut newest: Option<Row> = None;
        while let Some(head) =
            self.heads.first_entry().filter(|head| newest.as_ref().is_none_or(|row| row.key == head.key().0))
        {
            let ((_, run), row) = head.remove_entry();
            self.unread_bytes -= row.encoded_len() as u64;
            self.advance(run)?;
            newest = newest.filter(|other| other.commit_ts >= row.commit_ts).or(Some(row));
        }
        Ok(newest)
    }

    fn advance(&mut self, run: usize) -> Result<()> {
        if self.blocks[run].len() == 0
            && let Some(info) = self.sorter.runs[run].pop()
        {
            let mut stored = vec![0; info.range_length as usize + encryption::TRAILER_BYTES];
            self.sorter.file.read_exact_at(&mut stored, info.range_offset).map_err(Error::Temporary)?;
            self.sorter.encryption.decrypt_record(&mut stored).map_err(|error| Error::Temporary(error.into()))?;
            let block = Entries::decode(unpack(stored.into(), &Keys::default(), &info)?);
            self.blocks[run] = block.expect("its checksum is right").entries.into_iter();
        }
        self.heads.extend(self.blocks[run].next().map(|row| ((row.key.clone(), run), row)));
        Ok(())
    }
}

fn take(bytes_max: usize, mut next: impl FnMut() -> Result<Option<Row>>) -> Result<Vec<Row>> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while bytes < bytes_max
        && let Some(row) = next()?
    {
        bytes += weight(&row);
        rows.push(row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_rows_are_encrypted() -> Result<()> {
        let (mut sorter, mut value) = (Sorter::new(1)?, vec![0; 64]);
        base::Prng::new(1).fill(&mut value);
        sorter.add(Row { key: "key".into(), value: value.clone().into(), ..Row::default() })?;
        let mut stored = vec![0; sorter.file_bytes as usize];
        sorter.file.read_exact_at(&mut stored, 0).map_err(Error::Temporary)?;
        assert!(stored.len() > value.len() && !stored.windows(16).any(|window| *window == value[24..40]));
        Ok(())
    }

    #[test]
    fn any_memory_gives_the_newest_row_of_each_key() -> Result<()> {
        for bytes_max in [5000, 3 * BLOCK_BYTES, usize::MAX] {
            let (mut prng, mut sorter, mut newest) = (base::Prng::new(1), Sorter::new(bytes_max)?, BTreeMap::new());
            let row = |(key, commit_ts): (String, u64)| Row {
                key: key.into(),
                commit_ts,
                value: vec![1; commit_ts as usize].into(),
                ..Row::default()
            };
            for _ in 0..10_000 {
                let (key, ts) = (prng.below(3000).to_string(), prng.below(200));
                newest.entry(key.clone()).and_modify(|other| *other = ts.max(*other)).or_insert(ts);
                sorter.add(row((key, ts)))?;
            }
            let mut sorted = sorter.finish()?;
            assert_eq!(
                [sorted.next_batch(9000)?, sorted.next_batch(usize::MAX)?].concat(),
                newest.into_iter().map(row).collect::<Vec<_>>()
            );
        }
        Ok(())
    }
}

//! Sorted runs of rows, in memory or in temporary files, and their merge. All calls block.
//!
//! A file has no name, and is encrypted with a key that is never stored.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};

use bytes::{Buf as _, BufMut as _, Bytes};
use encryption::Encryption;
use proto::cdcpb::event::Row;

/// A merge has one block of each file in memory.
const BLOCK_BYTES: usize = 128 << 10;
/// A file keeps one key in memory for this many bytes.
pub const SAMPLE_BYTES: u64 = 1 << 20;
/// Precedes a record's key and value: their lengths, its timestamp, its expiry and its operation.
const HEADER_BYTES: usize = 25;
/// Finds long repetitions, and does no entropy coding.
const ZSTD_LEVEL: i32 = -30;

/// Records in key order, one for each key.
#[derive(Default)]
pub struct SortedRun {
    /// The unread records in memory.
    block: Bytes,
    file: Option<Box<(File, Encryption)>>,
    /// The size of all unread records.
    pub bytes: u64,
    /// Some of the keys of a file, at even distances.
    pub samples: Vec<Bytes>,
}

/// The bytes that start with a record.
#[derive(Clone, Copy)]
pub struct Record<'a>(&'a [u8]);

impl<'a> Record<'a> {
    fn length_at(self, offset: usize) -> usize {
        (&self.0[offset..]).get_u32_le() as usize
    }

    /// Returns the key.
    pub fn key(self) -> &'a [u8] {
        &self.0[HEADER_BYTES..][..self.length_at(0)]
    }

    /// Returns the commit timestamp.
    pub fn ts(self) -> u64 {
        (&self.0[8..]).get_u64_le()
    }

    /// Returns the operation, the value and its expiry.
    pub fn change(self) -> (i32, &'a [u8], u64) {
        (
            self.0[HEADER_BYTES - 1].into(),
            &self.bytes()[HEADER_BYTES + self.length_at(0)..],
            (&self.0[16..]).get_u64_le(),
        )
    }

    fn bytes(self) -> &'a [u8] {
        &self.0[..HEADER_BYTES + self.length_at(0) + self.length_at(4)]
    }
}

/// Returns the start of a key as a number, which decides most comparisons.
fn abbreviate(key: &[u8]) -> u128 {
    u128::from_be_bytes(
        key.first_chunk().copied().unwrap_or_else(|| std::array::from_fn(|at| key.get(at).copied().unwrap_or(0))),
    )
}

impl SortedRun {
    /// Keeps the newest row of each key in memory.
    pub fn of(rows: &[Row]) -> SortedRun {
        let first = rows.first().map_or(&[][..], |row| &row.key);
        let common = rows
            .iter()
            .fold(first.len(), |most, row| first[..most].iter().zip(&row.key[..]).take_while(|(a, b)| a == b).count());
        let mut order: Vec<(u128, &Row)> = rows.iter().map(|row| (abbreviate(&row.key[common..]), row)).collect();
        order.sort_unstable_by_key(|(start, row)| (*start, &row.key, Reverse(&row.commit_ts)));
        order.dedup_by_key(|(start, row)| (*start, &row.key));
        let mut block = Vec::with_capacity(rows.iter().map(|row| HEADER_BYTES + row.key.len() + row.value.len()).sum());
        for (_, row @ Row { key, .. }) in order {
            [key.len(), row.value.len()].into_iter().for_each(|length| block.put_u32_le(length as u32));
            [row.commit_ts, row.expire_ts_unix_secs].into_iter().for_each(|number| block.put_u64_le(number));
            block.put_u8(row.op_type as u8);
            block.put_slice(key);
            block.put_slice(&row.value);
        }
        block.shrink_to_fit();
        SortedRun { bytes: block.len() as u64, block: block.into(), ..SortedRun::default() }
    }

    /// Merges runs into a file.
    pub fn spill(runs: Vec<SortedRun>, encryption: Encryption) -> io::Result<SortedRun> {
        let (mut merge, mut file, mut run) = (Merge::new(runs), tempfile::tempfile()?, SortedRun::default());
        let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
        compressor.include_checksum(true)?;
        let mut block = Vec::new();
        while merge.visit(BLOCK_BYTES, |record| block.put_slice(record.bytes()))? {
            let mut stored = compressor.compress(&block)?;
            encryption.encrypt_record(&mut stored);
            file.write_all([stored.len(), block.len()].map(usize::to_le_bytes).as_flattened())?;
            file.write_all(&stored)?;
            run.bytes += block.len() as u64;
            run.samples
                .resize_with((run.bytes / SAMPLE_BYTES) as usize, || Bytes::copy_from_slice(Record(&block).key()));
            block.clear();
        }
        file.rewind()?;
        run.file = Some(Box::new((file, encryption)));
        run.refill().map(|()| run)
    }

    fn refill(&mut self) -> io::Result<()> {
        let is_due = self.block.is_empty() && self.bytes > 0;
        let Some((file, encryption)) = self.file.as_deref_mut().filter(|_| is_due) else { return Ok(()) };
        let mut lengths = [[0; size_of::<usize>()]; 2];
        file.read_exact(lengths.as_flattened_mut())?;
        let [stored_bytes, bytes] = lengths.map(usize::from_le_bytes);
        let mut stored = vec![0; stored_bytes];
        file.read_exact(&mut stored)?;
        encryption.decrypt_record(&mut stored)?;
        self.block = zstd::bulk::decompress(&stored, bytes)?.into();
        Ok(())
    }
}

/// A run with unread records, and the start of its next key. The greatest has the lowest key, and among those
/// the newest record.
struct Head(Box<SortedRun>, u128);

impl Ord for Head {
    fn cmp(&self, other: &Head) -> Ordering {
        if self.1 != other.1 {
            return other.1.cmp(&self.1);
        }
        let (own, other) = (Record(&self.0.block), Record(&other.0.block));
        Reverse(own.key()).cmp(&Reverse(other.key())).then_with(|| own.ts().cmp(&other.ts()))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Head) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Head) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}

/// The newest record of each key in some runs.
#[derive(Default)]
pub struct Merge {
    heads: BinaryHeap<Head>,
    /// A buffer for `advance`.
    last_key: Vec<u8>,
}

impl Merge {
    /// Starts at the lowest key.
    pub fn new(runs: Vec<SortedRun>) -> Merge {
        let mut merge = Merge::default();
        runs.into_iter().for_each(|run| merge.add(run));
        merge
    }

    /// Adds a run, whose keys must follow those that were passed on.
    pub fn add(&mut self, run: SortedRun) {
        if run.bytes > 0 {
            let start = abbreviate(Record(&run.block).key());
            self.heads.push(Head(Box::new(run), start));
        }
    }

    /// Returns the number of runs with unread records.
    pub fn runs(&self) -> usize {
        self.heads.len()
    }

    /// Takes the `count` runs with the fewest unread bytes out.
    pub fn take_smallest(&mut self, count: usize) -> Vec<SortedRun> {
        let mut heads = std::mem::take(&mut self.heads).into_vec();
        heads.sort_by_key(|head| head.0.bytes);
        self.heads = heads.split_off(count.min(heads.len())).into();
        heads.into_iter().map(|head| *head.0).collect()
    }

    /// Returns the size of the records that are left, including outdated ones.
    pub fn unread_bytes(&self) -> u64 {
        self.heads.iter().map(|head| head.0.bytes).sum()
    }

    /// Passes on about `bytes` of the next records. Returns whether there were any.
    pub fn visit(&mut self, bytes: usize, mut take: impl FnMut(Record<'_>)) -> io::Result<bool> {
        let mut taken = 0;
        while taken < bytes
            && let Some(record) = self.peek()
        {
            taken += record.bytes().len();
            take(record);
            self.advance()?;
        }
        Ok(taken > 0)
    }

    /// Returns the next record.
    pub fn peek(&self) -> Option<Record<'_>> {
        self.heads.peek().map(|head| Record(&head.0.block))
    }

    /// Moves past the next record, and the older ones of its key.
    pub fn advance(&mut self) -> io::Result<()> {
        let mut key = std::mem::take(&mut self.last_key);
        self.peek().map_or(&[][..], Record::key).clone_into(&mut key);
        while let Some(mut head) = self.heads.peek_mut().filter(|head| Record(&head.0.block).key() == key) {
            let length = Record(&head.0.block).bytes().len();
            head.0.block.advance(length);
            head.0.bytes -= length as u64;
            let refilled = head.0.refill();
            if head.0.block.is_empty() {
                PeekMut::pop(head);
            } else {
                head.1 = abbreviate(Record(&head.0.block).key());
            }
            refilled?;
        }
        self.last_key = key;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_rows_are_encrypted() -> io::Result<()> {
        let (mut value, mut stored) = (vec![0; 64], Vec::new());
        base::Prng::new(1).fill(&mut value);
        let run = SortedRun::of(&[Row { key: "key".into(), value: value.clone().into(), ..Row::default() }]);
        let encryption = Encryption::default().with_temporary_key(encryption::Method::Aes256Ctr);
        let (mut file, _) = *SortedRun::spill(vec![run], encryption)?.file.expect("a file");
        file.rewind()?;
        file.read_to_end(&mut stored)?;
        assert!(stored.len() > value.len() && !stored.windows(16).any(|window| *window == value[24..40]));
        Ok(())
    }
}

//! Puts changes into commit order. What exceeds its memory waits in encrypted temporary files.

use std::collections::BTreeMap;
use std::io;

use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use encryption::{Encryption, Method};
use executor::Class;
use prost::Message as _;
use proto::cdcpb::event::Row;

use super::{Change, DeletedRange};
use crate::runs::{Merge, Record, SortedRun};

/// At this many files, the smaller half is merged into one. That bounds the open files and their blocks.
const FILES_MAX: usize = 64;

/// The timestamp and the key of a change, and for a range its kind and its end. Only repetitions have equal positions.
type Position = (u64, Bytes, Option<Box<[u8]>>);

pub(super) struct Sorter {
    changes: BTreeMap<Position, Change>,
    bytes: usize,
    bytes_max: usize,
    files: Merge,
    /// Created at the first spill.
    encryption: Option<Encryption>,
}

/// The value of a change's record in a file. The record's key has its position.
#[derive(prost::Message)]
struct Spilled {
    #[prost(uint64, repeated, tag = "1")]
    numbers: Vec<u64>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
    #[prost(bytes = "bytes", tag = "3")]
    old_value: Bytes,
    #[prost(bytes = "bytes", optional, tag = "4")]
    range_end: Option<Bytes>,
    #[prost(bool, repeated, tag = "5")]
    range_flags: Vec<bool>,
}

fn position_of(change: &Change) -> Position {
    let tail = |range: &DeletedRange| {
        let kind = [range.is_unknown, range.is_destruction, range.is_import, range.is_incomplete].map(u8::from);
        [&kind[..], &range.end].concat().into()
    };
    (change.commit_ts, change.key.clone(), change.range.as_deref().map(tail))
}

fn to_row(change: Change) -> Row {
    let (.., tail) = position_of(&change);
    let Change { commit_ts, start_ts, txn_source, key, value, old_value, expires, range } = change;
    let range_flags =
        range.iter().flat_map(|range| [range.is_incomplete, range.is_unknown, range.is_destruction, range.is_import]);
    let (numbers, range_flags) = (vec![start_ts, txn_source, expires], range_flags.collect());
    let value = Spilled { numbers, value, old_value, range_end: range.map(|range| range.end), range_flags };
    let key = [&commit_ts.to_be_bytes()[..], &memcomparable(&key), &tail.unwrap_or_default()].concat();
    Row { commit_ts, key: key.into(), value: value.encode_to_vec().into(), ..Row::default() }
}

fn to_change(record: Record<'_>) -> io::Result<Change> {
    let Spilled { numbers, value, old_value, range_end, range_flags } = Spilled::decode(record.change().1)?;
    let [start_ts, txn_source, expires] = numbers[..].try_into().map_err(io::Error::other)?;
    let [is_incomplete, is_unknown, is_destruction, is_import] = range_flags[..].try_into().unwrap_or_default();
    let range =
        range_end.map(|end| Box::new(DeletedRange { end, is_incomplete, is_unknown, is_destruction, is_import }));
    let (key, _) = decode_memcomparable(&record.key()[size_of::<u64>()..]).map_err(io::Error::other)?;
    let (commit_ts, key) = (record.ts(), key.into());
    Ok(Change { commit_ts, start_ts, txn_source, key, value, old_value, expires, range })
}

impl Sorter {
    pub(super) fn new(bytes_max: usize) -> Sorter {
        Sorter { changes: BTreeMap::new(), bytes: 0, bytes_max, files: Merge::default(), encryption: None }
    }

    /// Adds a change, which may be a repetition.
    pub(super) fn insert(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.bytes -= self.changes.insert(position_of(&change), change).map_or(0, |old| old.bytes());
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Returns whether a file has a change up to `ts`.
    pub(super) fn has_backlog(&self, ts: u64) -> bool {
        self.files.peek().is_some_and(|record| record.ts() <= ts)
    }

    /// Returns the first changes up to `ts`, and the timestamp up to which there are no others. Changes up to `ts` must
    /// not be inserted any more.
    pub(super) async fn take_up_to(&mut self, ts: u64) -> io::Result<(Vec<Change>, u64)> {
        let mut next = None;
        if self.has_backlog(ts) {
            let (mut files, bytes) = (std::mem::take(&mut self.files), self.bytes_max / 2);
            let read;
            (read, self.files) =
                executor::blocking(Class::Foreground, move || (take(&mut files, ts, bytes), files)).await;
            read?.into_iter().for_each(|change| self.insert(change));
            let first = self.files.peek().filter(|record| record.ts() <= ts).map(to_change).transpose()?;
            next = first.as_ref().map(position_of);
        }
        let is_due = |position: &Position| position.0 <= ts && next.as_ref().is_none_or(|next| position < next);
        let pop = || self.changes.first_entry().filter(|first| is_due(first.key())).map(|first| first.remove());
        let changes = std::iter::from_fn(pop).inspect(|change| self.bytes -= change.bytes()).collect();
        if self.is_full() {
            self.spill().await?;
        }
        Ok((changes, next.map_or(ts, |(next_ts, ..)| next_ts - 1)))
    }

    async fn spill(&mut self) -> io::Result<()> {
        base::rare::reached("a feed spills its backlog");
        let new_key = || Encryption::default().with_temporary_key(Method::Aes256Ctr);
        let (changes, encryption) =
            (std::mem::take(&mut self.changes), self.encryption.get_or_insert_with(new_key).clone());
        let mut runs = self.files.take_smallest(if self.files.runs() >= FILES_MAX { FILES_MAX / 2 } else { 0 });
        let work = move || {
            runs.push(SortedRun::of(&changes.into_values().map(to_row).collect::<Vec<_>>()));
            SortedRun::spill(runs, encryption)
        };
        let mut run = executor::blocking(Class::Foreground, work).await?;
        (self.bytes, run.samples) = Default::default();
        self.files.add(run);
        Ok(())
    }
}

/// Reads about `bytes` of the changes up to `ts`, and at least one.
fn take(files: &mut Merge, ts: u64, bytes: usize) -> io::Result<Vec<Change>> {
    let (mut changes, mut taken) = (Vec::new(), 0);
    while let Some(record) = files.peek().filter(|record| record.ts() <= ts && taken <= bytes) {
        let change = to_change(record)?;
        taken += change.bytes();
        changes.push(change);
        files.advance()?;
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Equal positions have equal changes, as a store's repetitions do.
    fn change(commit_ts: u64, key: u64) -> Change {
        let range = DeletedRange {
            end: "z".into(),
            is_incomplete: true,
            is_unknown: false,
            is_import: true,
            is_destruction: key == 0,
        };
        Change {
            commit_ts,
            start_ts: commit_ts - 1,
            txn_source: key,
            key: vec![key as u8].into(),
            value: (key > 1).then(|| vec![7; key as usize - 2].into()),
            old_value: vec![1; key as usize].into(),
            expires: 2 * commit_ts,
            range: (key < 2).then(|| Box::new(range)),
        }
    }

    #[test]
    fn a_commit_and_ranges_with_one_timestamp_and_key_are_all_kept() -> io::Result<()> {
        let commit = change(5, 2);
        let with = |range| Change { range: Some(Box::new(range)), ..commit.clone() };
        let import = |end: &'static str| with(DeletedRange { end: end.into(), is_import: true, ..Default::default() });
        let unknown = with(DeletedRange { end: "y".into(), is_unknown: true, ..Default::default() });
        let delete = |is_incomplete| with(DeletedRange { end: "y".into(), is_incomplete, ..Default::default() });
        let expected = [commit.clone(), delete(false), delete(true), import("y"), import("z"), unknown];
        executor::run_one(executor::IoChoice::Epoll, async move || {
            for bytes_max in [0, usize::MAX] {
                let (mut sorter, mut found) = (Sorter::new(bytes_max), Vec::new());
                expected.iter().chain(&expected).rev().for_each(|change| sorter.insert(change.clone()));
                for ts in [4, 5, 5, 5, 5, 5, 5] {
                    found.extend(sorter.take_up_to(ts).await?.0);
                }
                assert_eq!(found, expected, "with {bytes_max} bytes");
            }
            Ok(())
        })
    }

    #[test]
    fn any_memory_gives_each_change_once_and_in_order() -> io::Result<()> {
        executor::run_one(executor::IoChoice::Epoll, async || {
            for bytes_max in [0, 1000, 20_000, usize::MAX] {
                let (mut prng, mut sorter) = (base::Prng::new(1), Sorter::new(bytes_max));
                let (mut expected, mut found, mut resolved) = (BTreeMap::new(), Vec::new(), 0);
                for round in 0..2000 {
                    for _ in 0..if round < 400 { 5 } else { 0 } {
                        let (ts, key) = (resolved + prng.range(1, 60), prng.below(8));
                        expected.insert((ts, key), change(ts, key));
                        sorter.insert(change(ts, key));
                    }
                    resolved += if round < 150 { 0 } else { prng.below(3) };
                    let (changes, complete) = sorter.take_up_to(resolved).await?;
                    found.extend(changes);
                    assert!(found.len() >= expected.range(..(complete + 1, 0)).count());
                    assert!(!sorter.is_full() && sorter.files.runs() <= FILES_MAX);
                }
                assert!(found.into_iter().eq(expected.into_values()), "with {bytes_max} bytes");
            }
            Ok(())
        })
    }
}

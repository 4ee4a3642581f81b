//! Finds the newest row of each key, in key order, with bounded memory and on all threads of the blocking pool.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use client::runs::{Merge, SAMPLE_BYTES, SortedRun};
use encryption::{Encryption, Method};
use executor::{Class, Task};

use crate::{Error, Result};

/// This many files of one level are merged into one of the next, which bounds the open files and their blocks.
const FAN_IN: usize = 64;
/// The size of the regions that are split off for the rows.
const REGION_BYTES: u64 = 96 << 20;

pub(super) struct Sorter {
    encryption: Encryption,
    threads: usize,
    /// The runs in memory, their size, and the size at which they are spilled.
    runs: Vec<SortedRun>,
    bytes: usize,
    bytes_max: usize,
    /// The running spills, each with the level of its result.
    jobs: VecDeque<(usize, Task<io::Result<SortedRun>>)>,
    levels: Vec<Vec<SortedRun>>,
}

impl Sorter {
    pub(super) fn new(memory_bytes: usize, threads: usize) -> Sorter {
        let encryption = Encryption::default().with_temporary_key(Method::Aes256Ctr);
        let (runs, jobs, levels) = Default::default();
        Sorter { encryption, threads, runs, bytes: 0, bytes_max: memory_bytes / (threads + 1), jobs, levels }
    }

    pub(super) async fn add(&mut self, run: SortedRun) -> Result<()> {
        self.bytes += size_of::<SortedRun>() + run.bytes as usize;
        self.runs.push(run);
        if self.bytes >= self.bytes_max {
            self.wait_for_jobs(self.threads - 1).await?;
            let runs = std::mem::take(&mut self.runs);
            self.spill(runs, 0);
            self.bytes = 0;
        }
        Ok(())
    }

    fn spill(&mut self, runs: Vec<SortedRun>, level: usize) {
        let encryption = self.encryption.clone();
        let job = executor::blocking(Class::Foreground, move || SortedRun::spill(runs, encryption));
        self.jobs.push_back((level, executor::spawn_local(Class::Foreground, job)));
    }

    /// Waits until at most `left` are running. The spills from memory come first, because they are short.
    async fn wait_for_jobs(&mut self, left: usize) -> Result<()> {
        while self.jobs.len() > left {
            let has_many_merges = self.jobs.iter().filter(|(level, _)| *level > 0).count() > self.threads / 2;
            let next = self.jobs.iter().position(|(level, _)| *level == 0 || has_many_merges).unwrap_or(0);
            let (level, job) = self.jobs.remove(next).expect("the queue is not empty");
            self.levels.resize_with(self.levels.len().max(level + 1), Vec::new);
            self.levels[level].push(job.await.map_err(Error::Temporary)?);
            if self.levels[level].len() == FAN_IN {
                let runs = std::mem::take(&mut self.levels[level]);
                self.spill(runs, level + 1);
            }
        }
        Ok(())
    }

    /// Also returns keys that divide the rows into regions.
    pub(super) async fn finish(mut self) -> Result<(Merge, Vec<Bytes>)> {
        self.wait_for_jobs(0).await?;
        self.runs.extend(self.levels.into_iter().flatten());
        let mut samples: Vec<Bytes> = self.runs.iter_mut().flat_map(|run| std::mem::take(&mut run.samples)).collect();
        samples.sort_unstable();
        Ok((
            Merge::new(self.runs),
            samples.into_iter().step_by((REGION_BYTES / SAMPLE_BYTES) as usize).skip(1).collect(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proto::cdcpb::event::Row;

    use super::super::batch::Batch;
    use super::*;

    /// Many keys differ only after their first 16 bytes, or in their trailing zeros.
    fn key(number: u64) -> String {
        format!("key{}{}{}", number / 100, "\0".repeat(number as usize % 20), "x".repeat(number as usize / 20 % 5))
    }

    fn row((key, commit_ts): (String, u64)) -> Row {
        let value = vec![1; commit_ts as usize].into();
        Row { key: key.into(), commit_ts, expire_ts_unix_secs: commit_ts, op_type: 1, value, ..Row::default() }
    }

    #[test]
    fn any_memory_gives_the_newest_row_of_each_key() -> Result<()> {
        executor::run_one(executor::IoChoice::Epoll, async || {
            for (bytes_max, threads) in [(5000, 1), (5000, 3), (1 << 20, 2), (usize::MAX, 2)] {
                let (mut prng, mut sorter, mut newest) =
                    (base::Prng::new(1), Sorter::new(bytes_max, threads), BTreeMap::new());
                for _ in 0..200 {
                    let drawn = [(); 50].map(|()| (key(prng.below(3000)), prng.below(200)));
                    for (key, ts) in drawn.clone() {
                        newest.entry(key).and_modify(|other| *other = ts.max(*other)).or_insert(ts);
                    }
                    sorter.add(SortedRun::of(&drawn.map(row))).await?;
                }
                let (mut merge, _) = sorter.finish().await?;
                let mut batch = Batch::new(7, 0);
                while merge.visit(9000, |record| batch.push(record.key(), record.change())).expect("readable") {}
                let decode = |rows| {
                    proto::rpc::decode::<proto::basalt::WriteRowsRequest>(batch.request(Default::default(), rows))
                };
                let rows = [0..5, 5..batch.count()].into_iter().flat_map(|rows| decode(rows).expect("a request").rows);
                let rows = rows.map(|row| proto::rpc::decode::<Row>(row).expect("a row"));
                assert!(rows.eq(newest.into_iter().map(|pair| Row { start_ts: 7, commit_ts: 7, ..row(pair) })));
            }
            Ok(())
        })
    }
}

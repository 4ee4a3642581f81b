//! Measures durable writes in the Raft log's pattern: direct I/O into a preallocated file. Also measures random reads.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use base::Prng;
use executor::AlignedBuf;

use super::DurableWrites;
use crate::load::latency::Latency;

/// Size of the file range that each writer overwrites in a cycle.
const AREA_BYTES: u64 = 1 << 20;
/// Writes in flight and write size of each case.
const CASES: [(usize, usize); 6] =
    [(1, 4 << 10), (4, 4 << 10), (16, 4 << 10), (1, 64 << 10), (4, 64 << 10), (16, 64 << 10)];
/// Random reads in flight.
const READERS: u64 = 64;

/// Measures each of [`CASES`] for `window` in a new file, with one thread per write in flight.
pub(super) fn durable_writes(path: &Path, window: Duration) -> io::Result<Vec<DurableWrites>> {
    let writers_max = CASES.iter().map(|(in_flight, _)| *in_flight as u64).max().unwrap_or(1);
    // Write zeros instead of only setting the length: the first write into a hole is slower.
    let filled = File::create(path)?;
    let zeros = vec![0; AREA_BYTES as usize];
    for area in 0..writers_max {
        filled.write_all_at(&zeros, area * AREA_BYTES)?;
    }
    filled.sync_all()?;
    let file = open(path)?;
    let cases: io::Result<Vec<_>> =
        CASES.iter().map(|(in_flight, bytes)| case(&file, *in_flight, *bytes, window)).collect();
    std::fs::remove_file(path)?;
    cases
}

/// Returns how many random reads of `bytes` from `files` the device completes per second, past the page cache.
pub(crate) fn random_reads(files: &[PathBuf], bytes: usize, window: Duration) -> io::Result<f64> {
    let mut opened = Vec::new();
    for path in files {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)?;
        let blocks = file.metadata()?.len() / bytes as u64;
        opened.extend((blocks > 0).then_some((file, blocks)));
    }
    let started = executor::now();
    let read = |seed| {
        let (mut prng, mut buffer, mut reads) = (Prng::new(seed), AlignedBuf::zeroed(bytes), 0_u64);
        while executor::now().since(started) < window {
            let (file, blocks) = prng.pick(&opened).ok_or_else(|| io::Error::other("no file holds a whole block"))?;
            file.read_exact_at(buffer.as_mut_slice(), prng.below(*blocks) * bytes as u64)?;
            reads += 1;
        }
        Ok(reads)
    };
    let reads: io::Result<u64> = thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS).map(|seed| scope.spawn(move || read(seed))).collect();
        readers.into_iter().map(|reader| reader.join().expect("the reader thread panicked")).sum()
    });
    Ok(reads? as f64 / executor::now().since(started).as_secs_f64())
}

fn open(path: &Path) -> io::Result<File> {
    let open = |flags| OpenOptions::new().write(true).custom_flags(flags).open(path);
    // tmpfs does not support O_DIRECT, so fall back to buffered synchronous writes.
    open(libc::O_DSYNC | libc::O_DIRECT).or_else(|_| open(libc::O_DSYNC))
}

fn case(file: &File, in_flight: usize, bytes: usize, window: Duration) -> io::Result<DurableWrites> {
    let started = executor::now();
    let written: io::Result<Vec<Latency>> = thread::scope(|scope| {
        let writers: Vec<_> =
            (0..in_flight).map(|writer| scope.spawn(move || write(file, writer as u64, bytes, window))).collect();
        writers.into_iter().map(|writer| writer.join().expect("the writer thread panicked")).collect()
    });
    let mut all = Latency::new();
    written?.iter().for_each(|latency| all.merge(latency));
    let per_second = all.count() as f64 / executor::now().since(started).as_secs_f64();
    Ok(DurableWrites { in_flight, bytes, per_second, latency: all.summary() })
}

fn write(file: &File, writer: u64, bytes: usize, window: Duration) -> io::Result<Latency> {
    let (buffer, mut latency) = (AlignedBuf::zeroed(bytes), Latency::new());
    let started = executor::now();
    let mut last = started;
    for at in (0..AREA_BYTES).step_by(bytes).cycle() {
        file.write_all_at(buffer.as_slice(), writer * AREA_BYTES + at)?;
        let now = executor::now();
        latency.record(now.since(last), 1);
        last = now;
        if now.since(started) >= window {
            break;
        }
    }
    Ok(latency)
}

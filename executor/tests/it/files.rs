//! Log files and the `fs` functions.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use executor::{ALIGNMENT, AlignedBuf, IoChoice, LogFile, LogSync, fs, metrics, timeout};

use crate::support::{available, on_all, with_all};

on_all! {
    written_data_is_readable_after_a_reopen,
    create_zero_fills_and_rejects_existing_files_and_bad_lengths,
    out_of_range_and_unaligned_operations_are_rejected,
    a_dropped_operation_still_completes,
    many_concurrent_operations_all_complete,
    durable_operations_are_counted,
    open_waits_for_the_locks_of_other_processes,
    an_atomic_write_replaces_the_whole_file,
    directories_are_created_listed_and_removed,
    a_directory_lock_is_exclusive,
    disk_space_reports_capacity_and_available_bytes,
}

with_all! { started_operations_complete_when_the_core_stops, a_frozen_filesystem_blocks_the_write_but_not_the_core }

/// Returns a buffer of `units` blocks, filled with the bytes `first`, `first + 1` and so on.
fn filled(first: u8, units: usize) -> AlignedBuf {
    let mut bytes = AlignedBuf::zeroed(units * ALIGNMENT);
    for (number, unit) in bytes.as_mut_slice().chunks_mut(ALIGNMENT).enumerate() {
        unit.fill(first + number as u8);
    }
    bytes
}

async fn written_data_is_readable_after_a_reopen() {
    let dir = tempfile::tempdir().expect("a directory");
    for sync in [LogSync::Fdatasync, LogSync::Dsync] {
        let path = dir.path().join(format!("{sync:?}"));
        let file = LogFile::create(&path, 16 * 4096, sync).await.expect("create");
        assert_eq!(file.len_bytes(), 16 * 4096);
        let bytes = file.write_at(4096, filled(1, 3)).await.expect("write");
        assert_eq!(bytes.as_slice()[0], 1, "the buffer is returned unchanged");
        file.sync().await.expect("sync");
        file.write_durable(4 * 4096, filled(4, 1)).await.expect("write");
        drop(file);
        let file = LogFile::open(&path, sync).await.expect("open");
        assert_eq!(file.len_bytes(), 16 * 4096);
        let bytes = file.read_at(0, 6 * 4096).await.expect("read");
        let firsts: Vec<u8> = bytes.as_slice().chunks(4096).map(|unit| unit[4095]).collect();
        assert_eq!(firsts, [0, 1, 2, 3, 4, 0]);
    }
}

async fn create_zero_fills_and_rejects_existing_files_and_bad_lengths() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("log");
    let len = (3 << 20) + 4096;
    LogFile::create(&path, len, LogSync::Fdatasync).await.expect("create");
    let bytes = fs::read(&path).await.expect("read");
    assert_eq!(bytes.len() as u64, len);
    assert!(bytes.iter().all(|byte| *byte == 0));
    let again = LogFile::create(&path, len, LogSync::Fdatasync).await.expect_err("already exists");
    assert_eq!(again.kind(), ErrorKind::AlreadyExists);
    let missing = LogFile::open(dir.path().join("none"), LogSync::Fdatasync).await.expect_err("missing");
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    for len in [0, 100, 4097] {
        let odd = LogFile::create(dir.path().join("odd"), len, LogSync::Fdatasync).await.expect_err("odd");
        assert_eq!(odd.kind(), ErrorKind::InvalidInput);
    }
}

async fn out_of_range_and_unaligned_operations_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = LogFile::create(dir.path().join("log"), 2 * 4096, LogSync::Fdatasync).await.expect("create");
    for (offset, units) in [(0, 3), (4096, 2), (8192, 1), (512, 1), (u64::MAX - 4095, 1)] {
        let error = file.write_at(offset, filled(0, units)).await.expect_err("out of range");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let error = file.read_at(offset, units * 4096).await.expect_err("out of range");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
}

async fn a_dropped_operation_still_completes() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = LogFile::create(dir.path().join("log"), 4096, LogSync::Fdatasync).await.expect("create");
    drop(file.write_at(0, filled(9, 1)));
    // A file's operations run in order, so this read comes after the write.
    assert_eq!(file.read_at(0, 4096).await.expect("read").as_slice()[0], 9);
    assert_eq!(metrics().log_queued.get(), 0);
}

async fn many_concurrent_operations_all_complete() {
    const UNITS: u64 = 600;
    let dir = tempfile::tempdir().expect("a directory");
    let file = LogFile::create(dir.path().join("log"), UNITS * 4096, LogSync::Fdatasync).await.expect("create");
    let writes: Vec<_> = (0..UNITS).map(|at| file.write_at(at * 4096, filled((at % 200) as u8, 1))).collect();
    for write in writes {
        write.await.expect("write");
    }
    let bytes = file.read_at(0, UNITS as usize * 4096).await.expect("read");
    for (at, unit) in bytes.as_slice().chunks(4096).enumerate() {
        assert_eq!(unit[7], (at % 200) as u8);
    }
}

async fn durable_operations_are_counted() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = LogFile::create(dir.path().join("a"), 8192, LogSync::Fdatasync).await.expect("create");
    file.write_at(0, filled(0, 2)).await.expect("write");
    assert_eq!(metrics().log_durable_total.get(), 0);
    file.sync().await.expect("sync");
    assert_eq!(metrics().log_durable_total.get(), 1);
    let file = LogFile::create(dir.path().join("b"), 8192, LogSync::Dsync).await.expect("create");
    file.write_at(0, filled(0, 1)).await.expect("write");
    file.sync().await.expect("nothing to do");
    assert_eq!(metrics().log_durable_total.get(), 2);
    file.write_durable(0, filled(0, 1)).await.expect("write");
    assert_eq!(metrics().log_durable_total.get(), 3);
    assert_eq!(metrics().log_writes_total.get(), 3);
    assert_eq!(metrics().log_bytes_total.get(), 4 * 4096);
}

async fn an_atomic_write_replaces_the_whole_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("identity");
    fs::write_atomic(&path, b"a long first content").await.expect("write");
    fs::write_atomic(&path, b"second").await.expect("write");
    assert_eq!(fs::read(&path).await.expect("read"), b"second");
    assert_eq!(fs::read_dir(dir.path()).await.expect("list"), ["identity"]);
}

async fn directories_are_created_listed_and_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let deep = dir.path().join("a/b/c");
    fs::create_dir_all(&deep).await.expect("create");
    fs::create_dir_all(&deep).await.expect("already exists");
    for name in ["2", "10", "1"] {
        fs::write_atomic(deep.join(name), b"").await.expect("write");
    }
    assert_eq!(fs::read_dir(&deep).await.expect("list"), ["1", "10", "2"]);
    fs::remove_file(deep.join("10")).await.expect("remove");
    assert!(!fs::exists(deep.join("10")).await.expect("stat"));
    assert!(fs::exists(&deep).await.expect("stat"));
    fs::remove_dir_all(dir.path().join("a")).await.expect("remove");
    assert!(!fs::exists(&deep).await.expect("stat"));
    assert_eq!(fs::read(&deep).await.expect_err("gone").kind(), ErrorKind::NotFound);
    assert_eq!(fs::remove_file(&deep).await.expect_err("gone").kind(), ErrorKind::NotFound);
}

async fn a_directory_lock_is_exclusive() {
    let dir = tempfile::tempdir().expect("a directory");
    let lock = fs::lock_dir(dir.path()).await.expect("lock");
    assert_eq!(fs::lock_dir(dir.path()).await.expect_err("locked").kind(), ErrorKind::WouldBlock);
    drop(lock);
    fs::lock_dir(dir.path()).await.expect("unlocked again");
}

async fn disk_space_reports_capacity_and_available_bytes() {
    let (capacity, available) = fs::disk_space(std::env::temp_dir()).await.expect("space");
    assert!(capacity > 0 && available <= capacity);
}

/// Submits more operations than a submission queue holds, and awaits none of them.
fn started_operations_complete_when_the_core_stops(io: IoChoice) {
    const UNITS: u64 = 600;
    if !available(io) {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("log");
    let file = path.clone();
    executor::run_one(io, move || async move {
        let file = LogFile::create(&file, UNITS * 4096, LogSync::Fdatasync).await.expect("create");
        for at in 0..UNITS {
            drop(file.write_at(at * 4096, filled((at % 200) as u8 + 1, 1)));
        }
    });
    let bytes = std::fs::read(&path).expect("read");
    let missing = bytes.chunks(ALIGNMENT).zip(0..UNITS).filter(|(unit, at)| unit[9] != (at % 200) as u8 + 1).count();
    assert_eq!(missing, 0, "of {UNITS} writes");
}

/// The lock simulates a write that a killed process has left in flight.
async fn open_waits_for_the_locks_of_other_processes() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("log");
    std::fs::write(&path, [0; 4096]).expect("write");
    let other = std::fs::File::open(&path).expect("open");
    other.lock_shared().expect("lock");
    let mut opening = Box::pin(LogFile::open(&path, LogSync::Dsync));
    assert!(timeout(Duration::from_millis(100), &mut opening).await.is_err());
    drop(other);
    let file = opening.await.expect("open");
    assert!(std::fs::File::open(&path).expect("open").try_lock().is_err(), "an open log file holds the lock");
    LogFile::open(&path, LogSync::Dsync).await.expect("this process may open it again");
    drop(file);
}

/// An ext4 filesystem on a loop device, unmounted on drop.
struct LoopDisk(tempfile::TempDir);

fn succeeds(program: &str, arguments: &[&str], path: &Path) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).arg(path).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

impl LoopDisk {
    fn mount() -> Option<LoopDisk> {
        let directory = tempfile::tempdir().expect("a directory");
        let (image, mount) = (directory.path().join("image"), directory.path().join("mount"));
        std::fs::File::create(&image).and_then(|file| file.set_len(32 << 20)).expect("an image");
        std::fs::create_dir(&mount).expect("a mount point");
        let is_mounted = succeeds("mkfs.ext4", &["-q", "-b", "4096"], &image)
            && succeeds("mount", &["-o", "loop", image.to_str().expect("UTF-8")], &mount);
        is_mounted.then(|| LoopDisk(directory))
    }

    fn path(&self) -> std::path::PathBuf {
        self.0.path().join("mount")
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        succeeds("fsfreeze", &["--unfreeze"], &self.path());
        succeeds("umount", &["--lazy"], &self.path());
    }
}

fn a_frozen_filesystem_blocks_the_write_but_not_the_core(io: IoChoice) {
    let Some(disk) = LoopDisk::mount().filter(|_| available(io)) else {
        return test_support::skip("it cannot mount a loop device, which requires root");
    };
    let path = disk.path();
    let (served, has_served) = std::sync::mpsc::channel();
    let core = std::thread::spawn(move || {
        executor::run_one(io, move || async move {
            let file = LogFile::create(path.join("log"), 8192, LogSync::Dsync).await.expect("create");
            file.write_durable(0, filled(1, 1)).await.expect("write");
            assert!(succeeds("fsfreeze", &["--freeze"], &path));
            let mut write = file.write_durable(4096, filled(2, 1));
            assert!(timeout(Duration::from_millis(100), &mut write).await.is_err(), "the write hangs");
            crate::net::echo_round_trips_succeed().await;
            served.send(()).expect("the test waits");
            write.await.expect("the write completes after the thaw");
            assert_eq!(file.read_at(4096, 4096).await.expect("read").as_slice()[0], 2);
        });
    });
    let outcome = has_served.recv_timeout(Duration::from_secs(60));
    succeeds("fsfreeze", &["--unfreeze"], &disk.path());
    outcome.expect("timers and sockets work while the disk hangs");
    core.join().expect("no panic");
}

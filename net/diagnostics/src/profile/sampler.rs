//! Samples the stacks of all threads with the `pprof` crate, and names their functions.
//!
//! A timer of the process's CPU time sends `SIGPROF` to the running thread, whose handler walks the stack. The thread may
//! be anywhere, also within the allocator or a C++ exception. libgcc's unwinder trusts the stack and can crash then, so
//! the crate uses framehop, which checks each address and does not allocate.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, UNIX_EPOCH};

use pprof::{Frames, ProfilerGuard, ProfilerGuardBuilder, UnresolvedReport};

/// The handler still asks libgcc and the dynamic loader for the start of each function, so it drops the samples that
/// interrupt those two. libc is not listed, because it has the time of all system calls.
const NOT_REENTRANT: [&str; 2] = ["libgcc", "ld-linux"];

/// The timer and the signal handler exist once per process.
static IS_BUSY: AtomicBool = AtomicBool::new(false);

pub(super) struct Profile {
    pub(super) functions: Vec<Function>,
    /// The number of samples of each thread name and stack. A stack has indexes into `functions`, the innermost first.
    pub(super) samples: BTreeMap<(String, Vec<usize>), u64>,
    pub(super) frequency: u32,
    /// The start, since the Unix epoch.
    pub(super) started: Duration,
    pub(super) duration: Duration,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Function {
    pub(super) name: String,
    /// The mangled name.
    pub(super) symbol: String,
    /// Empty without debug information.
    pub(super) file: String,
}

/// The right to take a profile.
pub(super) struct Sampler {
    stop: Receiver<()>,
}

impl Drop for Sampler {
    fn drop(&mut self) {
        IS_BUSY.store(false, Ordering::Release);
    }
}

impl Sampler {
    /// Returns the sampler, and a sender whose drop stops it. Returns `None` while another one exists.
    pub(super) fn acquire() -> Option<(Sampler, Sender<()>)> {
        let (sender, stop) = channel();
        (!IS_BUSY.swap(true, Ordering::Acquire)).then(|| (Sampler { stop }, sender))
    }

    /// Samples for `duration`. Blocks.
    pub(super) fn run(self, duration: Duration, frequency: u32) -> io::Result<Profile> {
        choose_temporary_directory()?;
        load_unwinder()?;
        let builder = ProfilerGuardBuilder::default().frequency(frequency.cast_signed()).blocklist(&NOT_REENTRANT);
        let guard = builder.build().map_err(io::Error::other)?;
        if self.stop.recv_timeout(duration) != Err(RecvTimeoutError::Timeout) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let report = guard.report().build_unresolved().map_err(io::Error::other)?;
        // Symbolizing takes the dynamic loader's lock, so the signals must have stopped.
        drop(guard);
        Ok(symbolize(&report, frequency))
    }
}

/// The crate keeps a temporary file, and never works again once it has failed to create one.
fn choose_temporary_directory() -> io::Result<()> {
    // A container with a read-only root has only this directory.
    const SHARED_MEMORY: &str = "/dev/shm";
    let Err(error) = tempfile::tempfile() else { return Ok(()) };
    if tempfile::tempfile_in(SHARED_MEMORY).is_ok() && tempfile::env::override_temp_dir(SHARED_MEMORY.as_ref()).is_ok()
    {
        return Ok(());
    }
    Err(io::Error::other(format!("cannot create a temporary file: {error}; set TMPDIR to a writable directory")))
}

/// The crate loads the unwind tables in its first signal handler, which allocates. That would corrupt the heap if the
/// signal had interrupted the allocator. So this thread takes the first signal here, while no timer runs.
fn load_unwinder() -> io::Result<()> {
    // The timer's interval rounds to zero, which disarms it.
    let _guard = ProfilerGuard::new(i32::MAX).map_err(io::Error::other)?;
    // SAFETY: the guard has installed a handler, which has returned when `raise` does.
    match unsafe { libc::raise(libc::SIGPROF) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Looks up each distinct address once.
fn symbolize(report: &UnresolvedReport, frequency: u32) -> Profile {
    let (mut functions, mut samples) = (Vec::new(), BTreeMap::new());
    let (mut indexes, mut by_address) = (BTreeMap::new(), BTreeMap::<usize, Vec<usize>>::new());
    let mut index_of = |function: Function| {
        *indexes.entry(function).or_insert_with_key(|function| {
            functions.push(function.clone());
            functions.len() - 1
        })
    };
    for (sampled, count) in &report.data {
        let mut stack = Vec::new();
        for (depth, frame) in sampled.frames.iter().enumerate() {
            // A lookup expects a return address, which follows its call. The innermost address is not one.
            let address = frame.ip + usize::from(depth == 0);
            stack.extend_from_slice(by_address.entry(address).or_insert_with(|| {
                let mut single = sampled.clone();
                single.frames.truncate(1);
                single.frames[0].ip = address;
                functions_of(&Frames::from(single)).into_iter().map(&mut index_of).collect()
            }));
        }
        let thread = String::from_utf8_lossy(&sampled.thread_name[..sampled.thread_name_length]).into_owned();
        *samples.entry((thread, stack)).or_default() += count.unsigned_abs() as u64;
    }
    let started = report.timing.start_time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Profile { functions, samples, frequency, started, duration: report.timing.duration }
}

/// Returns the function at one address, after any that are inlined there.
fn functions_of(frames: &Frames) -> Vec<Function> {
    let function = |symbol: &pprof::Symbol| Function {
        name: symbol.name(),
        symbol: symbol.sys_name().into_owned(),
        file: symbol.filename.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    };
    let mut functions: Vec<Function> = frames.frames.iter().flatten().map(function).collect();
    if functions.is_empty() {
        // The local functions of a stripped library, such as libc's `memcpy`.
        functions.push(Function { name: "[unknown]".to_owned(), symbol: String::new(), file: String::new() });
    }
    functions
}

//! Log files: preallocated, zero-filled, and written with `O_DIRECT` in units of [`ALIGNMENT`].

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use super::blocking::blocking;
use crate::backend::{sim, uring};
use crate::pool::log_thread::LogThread;
use crate::runtime::context;
use crate::sync::oneshot::OneshotReceiver;
use crate::system::direct_file::{BUFFERED_ALLOWED, DirectFile};
use crate::types::log::LogIo;
use crate::types::metrics::{add, decrement};
use crate::types::{ALIGNMENT, AlignedBuf, Class, CoreMetrics, FillRate, IoKind, LocalFuture, LogFault, LogSync};

/// A fixed-length log file. Operations own their buffers and run to completion even if their future is dropped.
///
/// After a failed write or sync, the contents on disk are unknown. Never retry a failed sync: the kernel may have
/// discarded the pages that it could not write.
#[derive(Debug)]
pub struct LogFile(Kind);

#[derive(derive_more::Debug)]
enum Kind {
    #[debug("{}", _0.path.display())]
    Real(RealFile),
    #[debug("sim")]
    Sim(sim::SimLogFile),
}

struct RealFile {
    driver: Driver,
    path: PathBuf,
    len: u64,
    sync: LogSync,
}

/// The backend that performs a real file's operations.
enum Driver {
    Ring(uring::File),
    LogThread(Arc<DirectFile>),
}

impl LogFile {
    /// Allows log files to use the page cache if the filesystem lacks `O_DIRECT`, as tmpfs does. Off by default.
    /// Buffered files are equally durable but slower, and opening one logs a warning.
    pub fn allow_buffered(allowed: bool) {
        BUFFERED_ALLOWED.store(allowed, Ordering::Relaxed);
    }

    /// Creates a file of `len_bytes` zeros, which must be a multiple of [`ALIGNMENT`]. On return the file, its length
    /// and its name are durable. A crash before then may leave a shorter file.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the file exists, `InvalidInput` for a bad length, `Unsupported` if the filesystem has
    /// no `O_DIRECT`, or another OS error.
    pub async fn create(path: impl AsRef<Path>, len_bytes: u64, sync: LogSync) -> io::Result<LogFile> {
        LogFile::create_with(path, len_bytes, sync, FillRate::Full).await
    }

    /// Like [`create`](LogFile::create), but fills the file at the given rate.
    pub async fn create_with(
        path: impl AsRef<Path>,
        len_bytes: u64,
        sync: LogSync,
        rate: FillRate,
    ) -> io::Result<LogFile> {
        let path = path.as_ref().to_owned();
        if len_bytes == 0 || !is_aligned(len_bytes) {
            let message = format!("invalid log file length {len_bytes}; expected a non-zero multiple of {ALIGNMENT}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        if context::backend() == IoKind::Sim {
            return Ok(LogFile(Kind::Sim(sim::SimLogFile::create(&path, len_bytes, sync).await?)));
        }
        let created = blocking(Class::Raft, move || {
            Ok::<_, io::Error>((DirectFile::create(&path, len_bytes, sync, rate)?, path))
        });
        let (file, path) = created.await?;
        Ok(LogFile::real(file, path, len_bytes, sync))
    }

    /// Opens an existing file. Its usable length is its size, rounded down to a multiple of [`ALIGNMENT`].
    ///
    /// # Errors
    /// Returns `NotFound`, `Unsupported` if the filesystem has no `O_DIRECT`, or another OS error.
    pub async fn open(path: impl AsRef<Path>, sync: LogSync) -> io::Result<LogFile> {
        let path = path.as_ref().to_owned();
        if context::backend() == IoKind::Sim {
            return Ok(LogFile(Kind::Sim(sim::SimLogFile::open(&path, sync).await?)));
        }
        let opened = blocking(Class::Raft, move || {
            let file = DirectFile::open(&path, sync)?;
            Ok::<_, io::Error>((file.usable_len()?, file, path))
        });
        let (len, file, path) = opened.await?;
        Ok(LogFile::real(file, path, len, sync))
    }

    fn real(file: DirectFile, path: PathBuf, len: u64, sync: LogSync) -> LogFile {
        let driver = match context::backend() {
            IoKind::Uring => Driver::Ring(uring::File::new(Arc::new(file))),
            _ => Driver::LogThread(Arc::new(file)),
        };
        LogFile(Kind::Real(RealFile { driver, path, len, sync }))
    }

    /// Returns the length in bytes, a multiple of [`ALIGNMENT`].
    pub fn len_bytes(&self) -> u64 {
        match &self.0 {
            Kind::Real(file) => file.len,
            Kind::Sim(file) => file.len_bytes(),
        }
    }

    /// Writes the buffer at `offset` and returns it. The write is queued at once, without a poll, behind this file's
    /// earlier operations. In the simulator, concurrent operations may complete in any order.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the range is unaligned or extends past the file, or the OS error.
    pub fn write_at(&self, offset: u64, bytes: AlignedBuf) -> LogOp<AlignedBuf> {
        self.write(offset, bytes, false)
    }

    /// Like [`LogFile::write_at`], but the same operation also makes the write durable.
    ///
    /// # Errors
    /// See [`LogFile::write_at`]. After a failed sync the node must stop.
    pub fn write_durable(&self, offset: u64, bytes: AlignedBuf) -> LogOp<AlignedBuf> {
        self.write(offset, bytes, true)
    }

    fn write(&self, offset: u64, bytes: AlignedBuf, durable: bool) -> LogOp<AlignedBuf> {
        match &self.0 {
            Kind::Real(file) => {
                if let Err(error) = file.check(offset, bytes.len()) {
                    return LogOp::failed(error);
                }
                let core = context::current();
                add(&core.metrics.log_writes_total, 1);
                add(&core.metrics.log_bytes_total, bytes.len() as u64);
                if durable || file.sync == LogSync::Dsync {
                    add(&core.metrics.log_durable_total, 1);
                }
                let fault = LogFault::active();
                let sync = durable && file.sync == LogSync::Fdatasync && !fault.skips_sync();
                let written = file.start(LogIo::Write { offset, bytes, sync }, Ok);
                if durable && fault == LogFault::LateSync {
                    drop(file.start(LogIo::Sync, Ok));
                }
                written
            }
            Kind::Sim(file) if durable => LogOp(State::Sim(file.write_durable(offset, bytes))),
            Kind::Sim(file) => LogOp(State::Sim(file.write_at(offset, bytes))),
        }
    }

    /// Makes all writes durable that completed before this call. A no-op with [`LogSync::Dsync`].
    ///
    /// # Errors
    /// Returns the OS error, after which the node must stop.
    pub fn sync(&self) -> LogOp<()> {
        match &self.0 {
            Kind::Real(file) if file.sync == LogSync::Dsync => LogOp::done(()),
            Kind::Real(file) => {
                add(&context::current().metrics.log_durable_total, 1);
                file.start(LogIo::Sync, |_| Ok(()))
            }
            Kind::Sim(file) => LogOp::sim(file.sync()),
        }
    }

    /// Reads `len` bytes, rounded up to a multiple of [`ALIGNMENT`], at `offset`.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the range is unaligned or extends past the file, or the OS error.
    pub fn read_at(&self, offset: u64, len: usize) -> LogOp<AlignedBuf> {
        match &self.0 {
            Kind::Real(file) => {
                let bytes = AlignedBuf::zeroed(len);
                match file.check(offset, bytes.len()) {
                    Ok(()) => file.start(LogIo::Read { offset, bytes }, Ok),
                    Err(error) => LogOp::failed(error),
                }
            }
            Kind::Sim(file) => LogOp::sim(file.read_at(offset, len)),
        }
    }
}

impl RealFile {
    fn check(&self, offset: u64, len: usize) -> io::Result<()> {
        let end = offset.checked_add(len as u64);
        if is_aligned(offset) && end.is_some_and(|end| end <= self.len) {
            return Ok(());
        }
        let path = self.path.display();
        let message = format!("invalid range of {len} bytes at offset {offset} in {path} ({} bytes)", self.len);
        Err(io::Error::new(io::ErrorKind::InvalidInput, message))
    }

    /// Starts `op`. `finish` converts the operation's buffer to the caller's result.
    fn start<T: 'static>(&self, op: LogIo, finish: fn(AlignedBuf) -> io::Result<T>) -> LogOp<T> {
        let core = context::current();
        let pending = match &self.driver {
            Driver::Ring(file) => Pending::Ring(file.start(op)),
            Driver::LogThread(file) => match log_thread(&core) {
                Ok(thread) => Pending::LogThread(thread.submit(Arc::clone(file), op)),
                Err(error) => return LogOp::failed(error),
            },
        };
        add(&core.metrics.log_queued, 1);
        LogOp(State::Running(Running { pending, metrics: Rc::clone(&core.metrics), finish }))
    }
}

fn log_thread(core: &context::Core) -> io::Result<&LogThread> {
    if let Some(thread) = core.log_thread.get() {
        return Ok(thread);
    }
    let thread = LogThread::start(&format!("{}-{}", core.name, core.core.0), core.pool_cpus.clone())?;
    Ok(core.log_thread.get_or_init(|| thread))
}

/// A running operation on a [`LogFile`]. Dropping it does not stop the operation.
#[derive(derive_more::Debug)]
#[must_use = "the operation may fail, so its result must be checked"]
#[debug("LogOp")]
pub struct LogOp<T>(State<T>);

enum State<T> {
    Done(Option<io::Result<T>>),
    Running(Running<T>),
    Sim(LocalFuture<io::Result<T>>),
}

enum Pending {
    Ring(uring::FileOp),
    LogThread(OneshotReceiver<io::Result<AlignedBuf>>),
}

struct Running<T> {
    pending: Pending,
    metrics: Rc<CoreMetrics>,
    finish: fn(AlignedBuf) -> io::Result<T>,
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        decrement(&self.metrics.log_queued);
    }
}

impl<T> Future for Running<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let finish = self.finish;
        let polled = match &mut self.pending {
            Pending::Ring(op) => Pin::new(op).poll(cx),
            Pending::LogThread(receiver) => Pin::new(receiver).poll(cx),
        };
        polled.map(|result| result.and_then(finish))
    }
}

impl<T> LogOp<T> {
    fn failed(error: io::Error) -> LogOp<T> {
        LogOp(State::Done(Some(Err(error))))
    }

    fn done(value: T) -> LogOp<T> {
        LogOp(State::Done(Some(Ok(value))))
    }

    fn sim(operation: impl Future<Output = io::Result<T>> + 'static) -> LogOp<T> {
        LogOp(State::Sim(Box::pin(operation)))
    }
}

impl<T> Unpin for LogOp<T> {}

impl<T> Future for LogOp<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        match &mut self.0 {
            State::Done(result) => Poll::Ready(result.take().expect("polled only until it is ready")),
            State::Running(running) => Pin::new(running).poll(cx),
            State::Sim(operation) => operation.as_mut().poll(cx),
        }
    }
}

fn is_aligned(bytes: u64) -> bool {
    bytes.is_multiple_of(ALIGNMENT as u64)
}

//! Files for logs: preallocated, zero-filled, written around the page cache in units of [`ALIGNMENT`].

use std::future::Future;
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
use crate::sync::oneshot::Filled;
use crate::system::direct_file::{BUFFERED_ALLOWED, DirectFile};
use crate::types::log::Work;
use crate::types::metrics::{add, less};
use crate::types::{ALIGNMENT, AlignedBuf, Class, CoreMetrics, Haste, IoKind, LogFault, LogSync};

/// A file for a log, of fixed length. Operations own their buffers and run to their end though their future is dropped.
///
/// A failed write or sync says nothing about what is on the disk. Never retry a failed sync: the kernel may have
/// forgotten what it could not write.
#[derive(Debug)]
pub struct LogFile(Kind);

enum Kind {
    Real(RealFile),
    Sim(sim::SimLogFile),
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Kind::Real(file) => write!(f, "{}", file.path.display()),
            Kind::Sim(_) => f.write_str("sim"),
        }
    }
}

struct RealFile {
    driver: Driver,
    path: PathBuf,
    len: u64,
    sync: LogSync,
}

/// What carries a real file's operations out.
enum Driver {
    Ring(uring::File),
    LogThread(Arc<DirectFile>),
}

impl LogFile {
    /// Whether this process may write logs through the page cache where the filesystem refuses `O_DIRECT`, as tmpfs
    /// does. Off by default. Such files are as durable, but slower, and each is noted in the log.
    pub fn allow_buffered(allowed: bool) {
        BUFFERED_ALLOWED.store(allowed, Ordering::Relaxed);
    }

    /// Creates a file of `len_bytes` zeros, which must be a multiple of [`ALIGNMENT`]. When this
    /// returns, the file, its length and its name are durable. A crash on the way may leave a shorter file.
    ///
    /// # Errors
    /// `AlreadyExists` if there is such a file; `InvalidInput` for a bad length; `Unsupported` if the filesystem has no
    /// `O_DIRECT`; and what the kernel says.
    pub async fn create(path: impl AsRef<Path>, len_bytes: u64, sync: LogSync) -> io::Result<LogFile> {
        LogFile::create_with(path, len_bytes, sync, Haste::Now).await
    }

    /// As [`create`](LogFile::create), for whoever says how soon the file is needed.
    ///
    /// # Errors
    /// The same.
    pub async fn create_with(
        path: impl AsRef<Path>,
        len_bytes: u64,
        sync: LogSync,
        haste: Haste,
    ) -> io::Result<LogFile> {
        let path = path.as_ref().to_owned();
        if len_bytes == 0 || !is_aligned(len_bytes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{len_bytes} is not a length of a log file"),
            ));
        }
        if context::backend() == IoKind::Sim {
            return Ok(LogFile(Kind::Sim(sim::SimLogFile::create(&path, len_bytes, sync).await?)));
        }
        let created = blocking(Class::Raft, move || {
            Ok::<_, io::Error>((DirectFile::create(&path, len_bytes, sync, haste)?, path))
        });
        let (file, path) = created.await?;
        Ok(LogFile::real(file, path, len_bytes, sync))
    }

    /// Opens an existing file. Its usable length is its size, rounded down to a multiple of
    /// [`ALIGNMENT`].
    ///
    /// # Errors
    /// `NotFound`; `Unsupported` if the filesystem has no `O_DIRECT`; and what the kernel says.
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

    /// The length in bytes, a multiple of [`ALIGNMENT`].
    pub fn len_bytes(&self) -> u64 {
        match &self.0 {
            Kind::Real(file) => file.len,
            Kind::Sim(file) => file.len_bytes(),
        }
    }

    /// Writes the buffer at `offset` and gives it back. Begins with this call, before the future is polled, though
    /// behind this file's earlier operations. In the simulator, operations that were not awaited one after the other
    /// may happen in any order.
    ///
    /// # Errors
    /// `InvalidInput` if the range is not aligned or reaches beyond the file; and what the kernel says.
    pub fn write_at(&self, offset: u64, bytes: AlignedBuf) -> LogOp<AlignedBuf> {
        self.write(offset, bytes, false)
    }

    /// [`LogFile::write_at`] and then, in the same operation, what makes it durable.
    ///
    /// # Errors
    /// As [`LogFile::write_at`]; after a failed sync the node must stop.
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
                let fault = LogFault::planted();
                let sync = durable && file.sync == LogSync::Fdatasync && !fault.skips_sync();
                let written = file.start(Work::Write { offset, bytes, sync }, Ok);
                if durable && fault == LogFault::LateSync {
                    drop(file.start(Work::Sync, Ok));
                }
                written
            }
            Kind::Sim(file) if durable => LogOp::sim(file.write_durable(offset, bytes)),
            Kind::Sim(file) => LogOp::sim(file.write_at(offset, bytes)),
        }
    }

    /// Makes all writes durable that completed before this call. Nothing to do with [`LogSync::Dsync`].
    ///
    /// # Errors
    /// What the kernel says. The node must stop then.
    pub fn sync(&self) -> LogOp<()> {
        match &self.0 {
            Kind::Real(file) if file.sync == LogSync::Dsync => LogOp::done(()),
            Kind::Real(file) => {
                add(&context::current().metrics.log_durable_total, 1);
                file.start(Work::Sync, |_| Ok(()))
            }
            Kind::Sim(file) => LogOp::sim(file.sync()),
        }
    }

    /// Reads `len` bytes, rounded up to a multiple of [`ALIGNMENT`], at `offset`.
    ///
    /// # Errors
    /// `InvalidInput` if the range is not aligned or reaches beyond the file; and what the kernel says.
    pub fn read_at(&self, offset: u64, len: usize) -> LogOp<AlignedBuf> {
        match &self.0 {
            Kind::Real(file) => {
                let bytes = AlignedBuf::zeroed(len);
                match file.check(offset, bytes.len()) {
                    Ok(()) => file.start(Work::Read { offset, bytes }, Ok),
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
        let range = format!("{len} bytes at {offset} of {} of {} bytes", self.path.display(), self.len);
        Err(io::Error::new(io::ErrorKind::InvalidInput, range))
    }

    fn start<T: 'static>(&self, work: Work, finish: fn(AlignedBuf) -> io::Result<T>) -> LogOp<T> {
        let core = context::current();
        let pending = match &self.driver {
            Driver::Ring(file) => Pending::Ring(file.start(work)),
            Driver::LogThread(file) => match log_thread(&core) {
                Ok(thread) => Pending::LogThread(thread.submit(Arc::clone(file), work)),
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
    let thread = LogThread::start(&format!("{}-{}", core.name, core.core.0), core.helper_cpus.clone())?;
    Ok(core.log_thread.get_or_init(|| thread))
}

/// A running operation on a [`LogFile`]. Dropping it does not stop the operation.
#[must_use = "only the result tells that the operation succeeded"]
pub struct LogOp<T>(State<T>);

enum State<T> {
    Done(Option<io::Result<T>>),
    Running(Running<T>),
    Boxed(Pin<Box<dyn Future<Output = io::Result<T>>>>),
}

enum Pending {
    Ring(uring::FileOp),
    LogThread(Filled<io::Result<AlignedBuf>>),
}

struct Running<T> {
    pending: Pending,
    metrics: Rc<CoreMetrics>,
    finish: fn(AlignedBuf) -> io::Result<T>,
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        less(&self.metrics.log_queued);
    }
}

impl<T> Future for Running<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let finish = self.finish;
        let polled = match &mut self.pending {
            Pending::Ring(op) => Pin::new(op).poll(cx),
            Pending::LogThread(filled) => Pin::new(filled).poll(cx),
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
        LogOp(State::Boxed(Box::pin(operation)))
    }
}

impl<T> std::fmt::Debug for LogOp<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogOp")
    }
}

impl<T> Unpin for LogOp<T> {}

impl<T> Future for LogOp<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        match &mut self.0 {
            State::Done(result) => Poll::Ready(result.take().expect("polled only until it is ready")),
            State::Running(running) => Pin::new(running).poll(cx),
            State::Boxed(operation) => operation.as_mut().poll(cx),
        }
    }
}

fn is_aligned(bytes: u64) -> bool {
    bytes.is_multiple_of(ALIGNMENT as u64)
}

//! What one server logs, as tests read it.
//!
//! Each server has a log of its own: tests run side by side, and their clients may get the same port towards different servers.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<String>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.lines().push_str(&String::from_utf8_lossy(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Records what this thread logs until the guard is dropped.
    pub(crate) fn record(&self) -> DefaultGuard {
        // While a process has only one subscriber, tracing asks the thread that first reaches an event whether it is wanted,
        // and caches the answer for all. A second subscriber keeps a test without a log from silencing this one.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::default()));
        let log = self.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || log.clone()).finish();
        tracing::subscriber::set_default(subscriber)
    }

    fn lines(&self) -> MutexGuard<'_, String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The line that names `peer`, if there is one. It is taken out: a later connection may get the same port.
    pub(crate) fn find(&self, peer: SocketAddr) -> Option<String> {
        let name = format!("peer={peer} ");
        let mut lines = self.lines();
        let line = lines.lines().find(|line| line.contains(&name))?.to_owned();
        *lines = lines.replacen(&line, "", 1);
        Some(line)
    }

    /// The line that names `peer`; waits for it for at most ten seconds.
    pub(crate) fn line_about(&self, peer: SocketAddr) -> String {
        for _ in 0..1000 {
            if let Some(line) = self.find(peer) {
                return line;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the log has nothing about {peer}");
    }
}

//! Captures the log of a test server.
//!
//! Each server has its own log, because tests run concurrently and their clients may get the same local port.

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
    /// Captures this thread's log until the guard is dropped.
    pub(crate) fn record(&self) -> DefaultGuard {
        // With a single subscriber, tracing caches an event's interest from the first thread that reaches the event. A
        // second subscriber prevents a test without a log from disabling the event for this one.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::default()));
        let log = self.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || log.clone()).finish();
        tracing::subscriber::set_default(subscriber)
    }

    fn lines(&self) -> MutexGuard<'_, String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the line that names `peer`. A later connection may reuse the port.
    pub(crate) fn find(&self, peer: SocketAddr) -> Option<String> {
        let name = format!("peer={peer} ");
        let mut lines = self.lines();
        let line = lines.lines().find(|line| line.contains(&name))?.to_owned();
        *lines = lines.replacen(&line, "", 1);
        Some(line)
    }

    /// Waits up to ten seconds for the line that names `peer`.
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

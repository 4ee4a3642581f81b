//! Connection placement: one core accepts connections, and the core with the fewest busy connections serves each one.
//!
//! Clients open one to four long-lived connections, so hashing would leave some cores without any.

use executor::MailboxSender;
use executor::net::{StreamHandoff, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Delay after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The connection counts of one core, shared between the core and the acceptor.
#[derive(Clone, Debug, Default)]
pub struct ConnectionCounter(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    open: AtomicU64,
    busy: AtomicU64,
}

impl ConnectionCounter {
    /// Creates a counter at zero.
    pub fn new() -> ConnectionCounter {
        ConnectionCounter::default()
    }

    /// Returns the number of open connections, including those still in transit to the core.
    pub fn open(&self) -> u64 {
        self.0.open.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections that are new or had a call within about the last minute.
    pub fn busy(&self) -> u64 {
        self.0.busy.load(Ordering::Relaxed)
    }

    /// Counts a new connection, initially busy, until the guard is dropped.
    fn count(&self) -> ConnectionGuard {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        self.0.busy.fetch_add(1, Ordering::Relaxed);
        ConnectionGuard { counter: self.clone(), is_busy: true }
    }
}

/// Keeps a connection counted in a [`ConnectionCounter`].
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    counter: ConnectionCounter,
    is_busy: bool,
}

impl ConnectionGuard {
    pub(crate) fn set_busy(&mut self, is_busy: bool) {
        if is_busy != self.is_busy {
            self.is_busy = is_busy;
            let busy = &self.counter.0.busy;
            if is_busy {
                busy.fetch_add(1, Ordering::Relaxed);
            } else {
                busy.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.set_busy(false);
        self.counter.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection in transit to its core, which passes it to [`Server::serve_placed`](crate::Server::serve_placed).
#[derive(Debug)]
pub struct PlacedConnection {
    pub(crate) stream: StreamHandoff,
    pub(crate) guard: ConnectionGuard,
}

/// Sends a connection to a core. Returns the connection if the core cannot take it.
type SendConnection = Box<dyn Fn(PlacedConnection) -> Result<(), PlacedConnection>>;

/// A core that serves connections.
pub struct Target {
    counter: ConnectionCounter,
    send: SendConnection,
}

impl Target {
    /// Creates a target that receives connections through `send`. `send` must not block, and returns a rejected
    /// connection.
    pub fn new(
        counter: ConnectionCounter,
        send: impl Fn(PlacedConnection) -> Result<(), PlacedConnection> + 'static,
    ) -> Target {
        Target { counter, send: Box::new(send) }
    }

    /// Creates a target that receives connections through a mailbox.
    pub fn mailbox(counter: ConnectionCounter, mailbox: MailboxSender<PlacedConnection>) -> Target {
        Target::new(counter, move |placed| mailbox.try_send(placed).map_err(|full| full.0))
    }
}

/// Accepts connections on behalf of several cores.
pub struct Acceptor {
    targets: Vec<Target>,
    next: usize,
    limit: u64,
}

impl Acceptor {
    /// Creates an acceptor that places connections on `targets`.
    ///
    /// # Panics
    /// Panics if `targets` is empty.
    pub fn new(targets: Vec<Target>) -> Acceptor {
        assert!(!targets.is_empty(), "an acceptor needs at least one target");
        Acceptor { targets, next: 0, limit: u64::MAX }
    }

    /// Avoids the cores that have `limit` connections.
    pub fn with_limit(self, limit: u64) -> Acceptor {
        Acceptor { limit, ..self }
    }

    /// Accepts connections until the future is dropped.
    pub async fn run(mut self, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.place(stream),
                Err(_) => executor::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    /// Offers a connection to the cores in order of preference. Closes the connection if no core takes it.
    fn place(&mut self, stream: TcpStream) {
        // On an error the connection is already closed.
        let Ok(mut stream) = stream.into_handoff() else {
            return;
        };
        for index in self.order() {
            let target = &self.targets[index];
            match (target.send)(PlacedConnection { stream, guard: target.counter.count() }) {
                Ok(()) => {
                    self.next = index + 1;
                    return;
                }
                Err(rejected) => stream = rejected.stream,
            }
        }
    }

    /// Returns the cores by fewest connections beyond the limit, fewest busy ones, fewest open ones, then round-robin.
    fn order(&self) -> Vec<usize> {
        let count = self.targets.len();
        let mut order: Vec<usize> = (0..count).map(|i| (self.next + i) % count).collect();
        order.sort_by_key(|index| {
            let counter = &self.targets[*index].counter;
            (counter.open().checked_sub(self.limit), counter.busy(), counter.open())
        });
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acceptor(cores: usize) -> (Acceptor, Vec<ConnectionCounter>) {
        let counters: Vec<_> = (0..cores).map(|_| ConnectionCounter::new()).collect();
        let targets = counters.iter().map(|counter| Target::new(counter.clone(), Err));
        (Acceptor::new(targets.collect()), counters)
    }

    #[test]
    fn the_core_with_the_fewest_busy_connections_comes_first() {
        let (acceptor, counters) = acceptor(3);
        let mut guards: Vec<_> = [0, 0, 1, 2, 2].iter().map(|core: &usize| counters[*core].count()).collect();
        assert_eq!(acceptor.order()[0], 1);
        guards[3].set_busy(false);
        guards[4].set_busy(false);
        assert_eq!(acceptor.order(), [2, 1, 0]);
        assert_eq!(acceptor.with_limit(2).order(), [1, 2, 0]);
        drop(guards);
        assert!(counters.iter().all(|counter| counter.open() == 0 && counter.busy() == 0));
    }

    #[test]
    fn equally_loaded_cores_are_picked_round_robin() {
        let (mut acceptor, _) = acceptor(3);
        let mut firsts = Vec::new();
        for _ in 0..6 {
            let first = acceptor.order()[0];
            firsts.push(first);
            acceptor.next = first + 1;
        }
        assert_eq!(firsts, [0, 1, 2, 0, 1, 2]);
    }
}

//! DNS resolution.
//!
//! `getaddrinfo` cannot be cancelled and may take many seconds, so it stays off the blocking pool, which serves reads.
//! Each name has at most one lookup at a time, on its own thread. If the lookup is slow or fails, the last addresses
//! are used.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::time::timeout;
use crate::sync::mailbox::{MailboxSender, mailbox};

/// How long a caller waits for fresh addresses if cached ones exist. A healthy resolver responds sooner.
const REFRESH_WAIT: Duration = Duration::from_millis(100);

type Addresses = io::Result<Vec<IpAddr>>;

/// Resolves `host` to its IP addresses.
///
/// # Errors
/// Returns the resolver's error, unless an earlier lookup of this name succeeded.
pub async fn lookup_host(host: &str) -> io::Result<Vec<IpAddr>> {
    static RESOLVER: LazyLock<Arc<Resolver>> =
        LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())));
    RESOLVER.lookup(host).await
}

struct Resolver {
    query: Box<dyn Fn(&str) -> Addresses + Send + Sync>,
    names: Mutex<BTreeMap<String, Name>>,
}

#[derive(Default)]
struct Name {
    last: Option<Vec<IpAddr>>,
    /// The callers that wait for the running lookup; `None` if no lookup is running.
    waiters: Option<Vec<MailboxSender<Addresses>>>,
}

impl Resolver {
    fn new(query: impl Fn(&str) -> Addresses + Send + Sync + 'static) -> Arc<Resolver> {
        Arc::new(Resolver { query: Box::new(query), names: Mutex::default() })
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, Name>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn lookup(self: &Arc<Self>, host: &str) -> Addresses {
        let (waiter, mut result) = mailbox(1);
        match self.join(host, waiter)? {
            Some(last) => {
                Ok(timeout(REFRESH_WAIT, result.recv()).await.ok().flatten().and_then(Result::ok).unwrap_or(last))
            }
            None => result.recv().await.unwrap_or_else(|| Err(io::Error::other("the lookup ended without a result"))),
        }
    }

    /// Adds `waiter` to the lookup of `host`, and starts one if none is running. Returns the cached addresses.
    fn join(self: &Arc<Self>, host: &str, waiter: MailboxSender<Addresses>) -> io::Result<Option<Vec<IpAddr>>> {
        let mut names = self.names();
        let name = names.entry(host.to_owned()).or_default();
        if name.waiters.is_none() {
            let (resolver, host) = (Arc::clone(self), host.to_owned());
            std::thread::Builder::new().name("dns".into()).spawn(move || resolver.run(&host))?;
        }
        let waiters = name.waiters.get_or_insert_default();
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        Ok(name.last.clone())
    }

    fn run(&self, host: &str) {
        let result = (self.query)(host);
        let mut names = self.names();
        let Name { last, waiters } = names.remove(host).unwrap_or_default();
        if let Some(last) = result.as_ref().ok().cloned().or(last) {
            names.insert(host.to_owned(), Name { last: Some(last), waiters: None });
        }
        drop(names);
        for waiter in waiters.unwrap_or_default() {
            let copy = result.as_ref().cloned().map_err(|error| io::Error::new(error.kind(), error.to_string()));
            // The caller may have stopped waiting.
            drop(waiter.try_send(copy));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use super::*;
    use crate::{IoChoice, run_one, sleep};

    #[test]
    fn a_name_has_one_lookup_at_a_time_and_keeps_its_last_address() {
        let (old, new) = (vec![IpAddr::from([127, 0, 0, 1])], vec![IpAddr::from([127, 0, 0, 2])]);
        let (reply, replies) = mpsc::channel::<Addresses>();
        let (replies, queries) = (Mutex::new(replies), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&queries);
        let resolver = Resolver::new(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            replies.lock().expect("no panic").recv().unwrap_or_else(|_| Err(io::Error::other("no resolver")))
        });
        run_one(IoChoice::Epoll, move || async move {
            reply.send(Err(io::Error::other("unknown name"))).expect("sent");
            assert!(resolver.lookup("store").await.is_err());
            reply.send(Ok(old.clone())).expect("sent");
            assert_eq!(resolver.lookup("store").await.expect("found"), old);
            for _ in 0..5 {
                assert_eq!(resolver.lookup("store").await.expect("the last address"), old);
            }
            reply.send(Ok(new.clone())).expect("sent");
            for _ in 0..6000 {
                if resolver.names()["store"].waiters.is_none() {
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(queries.load(Ordering::Relaxed), 3);
            drop(reply);
            assert_eq!(resolver.lookup("store").await.expect("the last address"), new);
        });
    }
}

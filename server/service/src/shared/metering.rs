//! The switch of metering, and the seconds that the cores have counted.
//!
//! Each core counts by itself, and publishes its table once a second. Readers merge the published tables on any core.
//! The cores never wait for a reader: a second that is not read in time is dropped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::Instant;
use bytes::Bytes;

use super::usage::{Label, Ranking};

/// How long a published second is kept.
pub(crate) const WINDOW: Duration = Duration::from_secs(30);
/// Further users stay without a name.
pub(crate) const USERS_MAX: usize = 4096;

/// What one core has counted in one second.
#[derive(Debug, Default)]
pub(crate) struct Second {
    pub(crate) unix_seconds: u64,
    pub(crate) ended: Instant,
    pub(crate) by_label: Ranking<Arc<Label>>,
    /// Requests without a tag are in the rest.
    pub(crate) by_tag: Ranking<Bytes>,
}

/// A node's metering.
#[derive(Default)]
pub struct Metering {
    readers: AtomicUsize,
    /// When the first of the current readers came.
    since: AtomicU64,
    pub(crate) subscribers: AtomicUsize,
    /// Until when the status port counts as a reader, or 0.
    pub(crate) watched_until: AtomicU64,
    /// In the order of their serial numbers.
    seconds: ArcSwap<Vec<(u64, Arc<Second>)>>,
    users: ArcSwap<BTreeMap<Arc<str>, u32>>,
}

/// The cores count while one of these exists.
pub(crate) struct Reader(Arc<Metering>);

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.readers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Metering {
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn add_reader(self: &Arc<Self>) -> Reader {
        if self.readers.fetch_add(1, Ordering::Relaxed) == 0 {
            self.since.store(executor::now().0, Ordering::Relaxed);
        }
        Reader(self.clone())
    }

    /// Returns since when the cores have counted without a break.
    pub(crate) fn since(&self) -> Instant {
        Instant(self.since.load(Ordering::Relaxed))
    }

    pub(crate) fn publish(&self, second: Second) {
        let second = Arc::new(second);
        self.seconds.rcu(|seconds| {
            let serial = seconds.last().map_or(0, |(serial, _)| *serial) + 1;
            let recent = seconds.iter().filter(|(_, other)| second.ended.since(other.ended) < WINDOW).cloned();
            recent.chain([(serial, second.clone())]).collect::<Vec<_>>()
        });
    }

    /// Returns the seconds that were published after `cursor`, and advances it. A cursor starts at 0.
    pub(crate) fn read(&self, cursor: &mut u64) -> Vec<Arc<Second>> {
        let seconds = self.seconds.load();
        let new = seconds.iter().filter(|(serial, _)| serial > cursor).map(|(_, second)| second.clone()).collect();
        *cursor = seconds.last().map_or(0, |(serial, _)| *serial);
        new
    }

    /// Returns the number that stands for a user on all cores, or 0 if there are too many users.
    pub(crate) fn user_id(&self, name: &str) -> u32 {
        let users = self.users.load();
        if users.len() >= USERS_MAX || users.contains_key(name) {
            return users.get(name).copied().unwrap_or(0);
        }
        self.users.rcu(|users| {
            let (mut users, next) = (BTreeMap::clone(users), users.len() as u32 + 1);
            if users.len() < USERS_MAX {
                users.entry(Arc::from(name)).or_insert(next);
            }
            users
        });
        self.users.load().get(name).copied().unwrap_or(0)
    }

    pub(crate) fn user_names(&self) -> BTreeMap<u32, Arc<str>> {
        self.users.load().iter().map(|(name, id)| (*id, name.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_second_once_unless_it_is_too_late() {
        let (metering, mut prompt) = (Metering::default(), 0);
        for unix_seconds in 0..100 {
            metering.publish(Second {
                unix_seconds,
                ended: Instant(unix_seconds * 1_000_000_000),
                ..Second::default()
            });
            let read: Vec<_> = metering.read(&mut prompt).iter().map(|second| second.unix_seconds).collect();
            assert_eq!(read, [unix_seconds]);
        }
        assert_eq!(metering.read(&mut 0).len() as u64, WINDOW.as_secs());
    }

    #[test]
    fn a_user_keeps_its_number() {
        let metering = Metering::default();
        assert_eq!(["b", "a", "b"].map(|name| metering.user_id(name)), [1, 2, 1]);
        assert_eq!(&*metering.user_names()[&2], "a");
    }
}

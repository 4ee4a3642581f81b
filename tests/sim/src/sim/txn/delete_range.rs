//! Ranges of keys that are written once and then removed as a whole, as TiDB does with what a dropped table leaves.
//!
//! KvDeleteRange goes past all transactions: it removes whatever is there, whenever it comes. So nobody writes to such a range
//! again, as TiDB gives no table the id of another one. What must hold, however late the command comes once more: nothing of a
//! range comes back, and the next one, which begins where it ends, stays.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{Late, Lost, Mishaps, Requests, part_end};
use super::scenarios::at_once;
use crate::client::Route;
use crate::sim::workload::{History, Hush, count};

/// Keys of a range.
const KEYS: u64 = 8;
/// How often something is tried that is refused.
const TRIES: u32 = 30;
/// Milliseconds between two ranges, at most.
const PAUSE_MS: u64 = 500;
/// Each command comes twice or late as often as not.
const MISHAPS: Mishaps = Mishaps { twice_one_in: 4, late_one_in: 2, late_ms_max: u64::MAX };

/// All ranges of a run.
#[derive(Default)]
pub(super) struct Ranges {
    /// Keys that must be there.
    there: RefCell<BTreeSet<Bytes>>,
    /// Keys that may be there: their write is in doubt, or their removal.
    maybe: RefCell<BTreeSet<Bytes>>,
}

/// Where a range begins, and the one before it ends: above the keys of all other transactions.
fn start(range: u64) -> Bytes {
    format!("A{range:06}").into()
}

impl Ranges {
    /// From the first range to behind the last one.
    pub(super) fn bounds() -> (Bytes, Bytes) {
        ("A".into(), "B".into())
    }

    /// Writes one range after the other, and removes the one before it.
    pub(super) async fn run(self: Rc<Self>, pd: String, late: Rc<Late>, history: Rc<History>, stop: Rc<Cell<bool>>) {
        // A late copy of a write would bring back what was removed.
        let (writer, remover) =
            (Requests::new(&pd, 3, Mishaps::default(), &late), Requests::new(&pd, 4, MISHAPS, &late));
        let mut range = 0;
        while !stop.get() {
            if history.hush.get() == Hush::Nothing {
                range += 1;
                for number in 0..KEYS {
                    self.write(&writer, format!("A{range:06}-{number}").into()).await;
                }
                self.remove(&remover, range - 1).await;
                self.look(&writer).await;
            }
            writer.pause(PAUSE_MS).await;
        }
        count(&history.workers_done);
    }

    async fn write(&self, requests: &Requests, key: Bytes) {
        self.maybe.borrow_mut().insert(key.clone());
        for _ in 0..TRIES {
            let Ok(start_ts) = requests.timestamp().await else { return };
            let request = kv::PrewriteRequest { lock_ttl: 100, ..at_once(slice::from_ref(&key), start_ts) };
            let mut call = requests.client.write_call(Route::Leader);
            match requests.send(&mut call, &key, &request).await {
                // An attempt may yet come, even after the range is removed.
                _ if call.unknown_attempts > 0 => return,
                Ok(answer) if answer.one_pc_commit_ts > 0 => {
                    self.maybe.borrow_mut().remove(&key);
                    self.there.borrow_mut().insert(key);
                    return;
                }
                Ok(_) => return,
                Err(_) => requests.pause(100).await,
            }
        }
    }

    async fn remove(&self, requests: &Requests, range: u64) {
        let (mut at, end) = (start(range), start(range + 1));
        let gone: Vec<Bytes> = self.there.borrow().range(at.clone()..end.clone()).cloned().collect();
        self.there.borrow_mut().retain(|key| !gone.contains(key));
        self.maybe.borrow_mut().extend(gone.iter().cloned());
        for _ in 0..TRIES {
            match remove_part(requests, &at, &end).await {
                Ok(next) => at = next,
                Err(_) => requests.pause(100).await,
            }
            if at == end {
                self.maybe.borrow_mut().retain(|key| !gone.contains(key));
                return;
            }
        }
    }

    /// Looks at all ranges as they are now, if somebody answers.
    async fn look(&self, requests: &Requests) {
        let Ok(ts) = requests.timestamp().await else { return };
        let (start, end) = Ranges::bounds();
        if let Ok(found) = requests.scan(&start, &end, ts).await
            && let Err(wrong) = self.check(&found)
        {
            panic!("{wrong}");
        }
    }

    /// Compares what is found of all ranges with what may be there.
    ///
    /// # Errors
    /// A key that is lost, or is back.
    pub(super) fn check(&self, found: &[(Bytes, Bytes)]) -> Result<(), String> {
        let found: BTreeSet<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
        let (there, maybe) = (self.there.borrow(), self.maybe.borrow());
        if let Some(lost) = there.difference(&found).next() {
            return Err(format!("{lost:?} is lost, whose range was not removed"));
        }
        match found.iter().find(|key| !there.contains(*key) && !maybe.contains(*key)) {
            Some(back) => Err(format!("{back:?} is back, whose range was removed")),
            None => Ok(()),
        }
    }
}

/// Removes what the region of `at` has of a range up to `end`; answers with the end of that.
async fn remove_part(requests: &Requests, at: &Bytes, end: &Bytes) -> Result<Bytes, Lost> {
    let place = requests.locate(at).await?;
    let upper = part_end(&place, end)?;
    let request = kv::DeleteRangeRequest { start_key: at.clone(), end_key: upper.clone(), ..Default::default() };
    match requests.once_in(place, at, &request).await? {
        answer if answer.error.is_empty() => Ok(upper),
        answer => Err(Lost::Refused(answer.error)),
    }
}

//! The transactions of one run, from its clients to its verdict.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use checkers::keys::{self, FIRST, LAST};
use checkers::txn::{Fate, Scan, Txn};
use proto::kvrpcpb as kv;

use super::checks;
use super::delete_range::Ranges;
use super::gc::{self, RaisedBy};
use super::history::TxnHistory;
use super::lock_resolver::Settled;
use super::requests::{Late, Lost, Mishaps, Requests, encode};
use super::workload::Client;
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::workload::History;

/// Clients that run transactions.
pub(in crate::sim) const CLIENTS: u64 = 7;
/// How often something is asked for that must be answered in the end.
const TRIES: u32 = 20;
/// Locks of one answer.
const LOCKS: u32 = 256;
/// While garbage is collected copies come within so many milliseconds: they hold it up.
const LATE_MS_MAX: u64 = 3000;
/// Copies that come before all transactions are settled, and those that come afterwards.
const BEFORE: u8 = 1;
const AFTER: u8 = 2;

/// What is known of the transactions of a run.
pub(in crate::sim) struct TxnRun {
    history: Rc<TxnHistory>,
    late: Rc<Late>,
    mishaps: Mishaps,
    ttl_ms: u64,
    pause_ms: u64,
    /// Garbage is collected meanwhile.
    collects: Option<RaisedBy>,
    /// Ranges are removed meanwhile.
    ranges: Option<Rc<Ranges>>,
}

/// What a run's transactions came to.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct TxnSums {
    pub(in crate::sim) committed: u64,
    pub(in crate::sim) aborted: u64,
    pub(in crate::sim) unknown: u64,
    pub(in crate::sim) late: u64,
    pub(in crate::sim) audits: u64,
    pub(in crate::sim) skews: u64,
    pub(in crate::sim) collections: u64,
}

impl TxnRun {
    /// What the clients of a run do and meet; with `removes` one of them removes whole ranges.
    pub(in crate::sim) fn new(prng: &mut Prng, is_quiet: bool, collects: Option<RaisedBy>, removes: bool) -> TxnRun {
        let mishaps = Mishaps::arbitrary(prng);
        let mishaps = if collects.is_some() { Mishaps { late_ms_max: LATE_MS_MAX, ..mishaps } } else { mishaps };
        TxnRun {
            history: Rc::default(),
            late: Rc::default(),
            mishaps: if is_quiet { Mishaps::default() } else { mishaps },
            ttl_ms: [100, 400, 1500, 5000][prng.below(4) as usize],
            pause_ms: [5, 30, 150][prng.below(3) as usize],
            collects,
            ranges: removes.then(Rc::default),
        }
    }

    /// The key that faults of several steps are about, as it is stored.
    pub(in crate::sim) fn hot() -> Vec<u8> {
        encode(&keys::hot())
    }

    /// A client's whole life.
    pub(in crate::sim) fn client(
        &self,
        number: u64,
        pd: &str,
        prng: &mut Prng,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> impl Future<Output = ()> + 'static {
        let requests = Requests::new(pd, prng.next_u64(), self.mishaps, &self.late);
        let client = Client {
            number,
            requests,
            prng: prng.fork(),
            history: history.clone(),
            txns: self.history.clone(),
            stop: stop.clone(),
            ttl_ms: self.ttl_ms,
            pause_ms: self.pause_ms,
        };
        client.run()
    }

    /// Who collects garbage, if anybody does.
    pub(in crate::sim) fn collector(
        &self,
        pd: &str,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> Option<impl Future<Output = ()> + 'static> {
        let requests = Requests::new(pd, 2, Mishaps::default(), &self.late);
        let (txns, history, stop) = (self.history.clone(), history.clone(), stop.clone());
        self.collects.map(|by| gc::run(by, requests, txns, history, stop))
    }

    /// Who removes whole ranges, if anybody does.
    pub(in crate::sim) fn remover(
        &self,
        pd: &str,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> Option<impl Future<Output = ()> + 'static> {
        let (pd, late, history, stop) = (pd.to_owned(), self.late.clone(), history.clone(), stop.clone());
        self.ranges.clone().map(|ranges| ranges.run(pd, late, history, stop))
    }

    /// Settles all transactions, and reads everything back; again, it must be the same. Copies that are late come before
    /// this or, the last ones, after the first time.
    pub(in crate::sim) fn settle(
        &self,
        pd: &str,
        is_again: bool,
    ) -> impl Future<Output = Result<(), String>> + 'static {
        let (history, late) = (self.history.clone(), self.late.clone());
        let requests = Requests::new(pd, 1, Mishaps::default(), &late);
        let ranges = self.ranges.clone();
        async move {
            let phase = if is_again { AFTER } else { BEFORE };
            late.release(phase);
            while late.waiting(phase) > 0 {
                executor::sleep(Duration::from_millis(20)).await;
            }
            let lost = |lost: Lost| format!("nobody answers: {lost:?}");
            resolve_all(&requests, requests.timestamp().await.map_err(lost)?).await.map_err(lost)?;
            let count = history.txns.borrow().len();
            for at in 0..count {
                if !history.txns.borrow()[at].is_collected {
                    settle_one(&requests, &history, at, is_again).await?;
                }
            }
            let mut last = Txn::new(requests.timestamp().await.map_err(lost)?, executor::now().0);
            last.mode = "the end".into();
            let (start, end) = (Bytes::from(FIRST), Bytes::from(LAST));
            let found = scan(&requests, &start, &end, last.start_ts).await.map_err(lost)?;
            last.scans.push(Scan { start, end, ts: last.start_ts, found });
            if let Some(ranges) = ranges {
                let (start, end) = Ranges::bounds();
                ranges.check(&scan(&requests, &start, &end, last.start_ts).await.map_err(lost)?)?;
            }
            history.txns.borrow_mut().push(last);
            Ok(())
        }
    }

    /// Judges the history of a run whose transactions are settled.
    ///
    /// # Errors
    /// An anomaly.
    pub(in crate::sim) fn check(&self) -> Result<TxnSums, String> {
        let findings = checks::check(&self.history.txns.borrow())?;
        let count = |fate| self.history.count(|told| told == fate);
        Ok(TxnSums {
            committed: self.history.count(|told| matches!(told, Fate::Committed(_))),
            aborted: count(Fate::Aborted),
            unknown: count(Fate::Unknown),
            late: self.late.sent.get(),
            audits: findings.audits,
            skews: findings.pairs_off + u64::from(findings.has_skew),
            collections: self.history.collections.get(),
        })
    }
}

/// Resolves all locks of transactions that began up to `max_ts`, until there are none.
pub(super) async fn resolve_all(requests: &Requests, max_ts: u64) -> Result<(), Lost> {
    let mut last = None;
    for _ in 0..TRIES {
        let locks = all_locks(requests, max_ts).await?;
        if locks.is_empty() {
            return Ok(());
        }
        for lock in locks {
            // Whoever is refused tries again with the next look.
            let settled = requests.settle(&lock, 0, true, true).await;
            last = Some((lock, settled));
        }
    }
    Err(Lost::Refused(format!("a lock cannot be resolved: {last:?}")))
}

async fn all_locks(requests: &Requests, max_version: u64) -> Result<Vec<kv::LockInfo>, Lost> {
    let (mut locks, mut at) = (Vec::new(), Bytes::from(FIRST));
    let mut answered = executor::now();
    loop {
        let (end, found) = match some_locks(requests, max_version, &at).await {
            Ok(found) => found,
            Err(lost) if executor::now().since(answered) > RECOVERY_LIMIT => return Err(lost),
            // A region may have no leader yet, or merge.
            Err(_) => {
                requests.pause(100).await;
                continue;
            }
        };
        answered = executor::now();
        locks.extend(found);
        let Some(end) = end else { return Ok(locks) };
        at = end;
    }
}

/// The locks from `at` on in its region, and where the next one begins.
async fn some_locks(
    requests: &Requests,
    max_version: u64,
    at: &Bytes,
) -> Result<(Option<Bytes>, Vec<kv::LockInfo>), Lost> {
    let place = requests.locate(at).await?;
    let request = kv::ScanLockRequest { max_version, start_key: at.clone(), limit: LOCKS, ..Default::default() };
    let end = base::codec::decode_memcomparable(&place.region.end_key).ok().map(|(end, _)| end.into());
    let answer = requests.once_in(place, at, &request).await?;
    match answer.error {
        None => Ok((end, answer.locks)),
        Some(error) => Err(Lost::Refused(format!("{error:?}"))),
    }
}

/// All that is stored of a key, for people.
async fn stored(requests: &Requests, key: &Bytes) -> String {
    let request = kv::MvccGetByKeyRequest { key: key.clone(), ..Default::default() };
    let Ok(answer) = requests.call(key, &request).await else { return "no answer".into() };
    let info = answer.info.unwrap_or_default();
    let lines = info.writes.iter().map(|write| {
        format!(
            "\n  {} {:?} of {}{}",
            write.commit_ts,
            write.r#type(),
            write.start_ts,
            if write.has_overlapped_rollback { " R" } else { "" }
        )
    });
    format!("lock {:?}{}", info.lock, lines.collect::<String>())
}

async fn scan(requests: &Requests, start: &Bytes, end: &Bytes, ts: u64) -> Result<Vec<(Bytes, Bytes)>, Lost> {
    let mut tries = 0;
    loop {
        match requests.scan(start, end, ts).await {
            Err(lost) if tries == TRIES => return Err(lost),
            Err(_) => tries += 1,
            found => return found,
        }
    }
}

/// Finds out what has become of a transaction, and compares that with what its client was told.
pub(super) async fn settle_one(
    requests: &Requests,
    history: &TxnHistory,
    at: usize,
    is_again: bool,
) -> Result<(), String> {
    let (primary, start_ts, told, fate, show) = {
        let txn = &history.txns.borrow()[at];
        let Some(primary) = txn.primary.clone() else { return Ok(()) };
        (primary, txn.start_ts, txn.told, txn.fate, txn.show())
    };
    let mut settled = requests.fate_of(&primary, start_ts).await;
    for _ in 0..TRIES {
        if settled.is_ok() {
            break;
        }
        requests.pause(200).await;
        settled = requests.fate_of(&primary, start_ts).await;
    }
    let found = match settled {
        Ok(Settled::Committed(ts)) => Fate::Committed(ts),
        Ok(Settled::RolledBack) => Fate::Aborted,
        Ok(Settled::Alive { .. }) | Err(_) => return Err(format!("it does not end, {settled:?}: {show}")),
    };
    let known = if is_again { fate } else { told };
    if known != Fate::Unknown && known != found {
        let stored = stored(requests, &primary).await;
        return Err(format!("it has come to {found:?}: {show}; stored of {primary:?}: {stored}"));
    }
    history.txns.borrow_mut()[at].fate = found;
    Ok(())
}

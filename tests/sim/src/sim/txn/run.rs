//! The transactional part of a run: creates its workers, resolves all transactions at the end, and checks the history.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use checkers::keys::{self, FIRST, LAST};
use checkers::txn::{Scan, Txn, TxnOutcome};
use proto::kvrpcpb as kv;

use super::checks;
use super::delete_range::DeleteRangeWorkload;
use super::gc::{self, GcDriver};
use super::history::TxnHistory;
use super::lock_resolver::TxnStatus;
use super::requests::{Duplicates, RpcError, RpcFaults, TxnClient, encode};
use super::table::Table;
use super::workload::Worker;
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::workload::History;
use crate::sim::{Focus, Plan};

pub(in crate::sim) const CLIENTS: u64 = 7;
/// The prefixes of other tenants, whose locks these clients leave alone.
pub(in crate::sim) const FOREIGN_KEYSPACES: [&[u8]; 2] = [b"x\0\0\x18", b"x\0\0\x19"];
/// Maximum attempts of a request that must eventually succeed.
const ATTEMPTS: u32 = 20;
const SCAN_LIMIT: u32 = 256;
/// Maximum delay of a duplicate request in runs with GC, because pending duplicates hold the safe point back.
const DELAY_MS_MAX: u64 = 3000;
/// The phases of delayed duplicates. A duplicate is sent at the latest just before the final resolution of all
/// transactions (phase 1), or after it and before the recheck (phase 2).
const PHASE_BEFORE_RESOLVE: u8 = 1;
const PHASE_AFTER_RESOLVE: u8 = 2;

/// The shared state of a run's transactions.
pub(in crate::sim) struct TxnRun {
    history: Rc<TxnHistory>,
    delayed: Rc<Duplicates>,
    faults: RpcFaults,
    /// The maximum lock TTL.
    ttl_ms: u64,
    /// The longest pause between two transactions of a worker.
    pause_ms: u64,
    gc_driver: Option<GcDriver>,
    ranges: Option<Rc<DeleteRangeWorkload>>,
    tables: RefCell<Vec<Rc<Table>>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct TxnStats {
    pub(in crate::sim) committed: u64,
    pub(in crate::sim) aborted: u64,
    pub(in crate::sim) unknown: u64,
    pub(in crate::sim) delayed_copies: u64,
    pub(in crate::sim) audits: u64,
    pub(in crate::sim) write_skews: u64,
    pub(in crate::sim) gc_rounds: u64,
}

impl TxnRun {
    /// Draws the workload's parameters. With `deletes`, an extra worker deletes whole ranges.
    pub(in crate::sim) fn new(prng: &mut Prng, plan: &Plan, gc_driver: Option<GcDriver>, deletes: bool) -> TxnRun {
        let faults = RpcFaults { cancel_one_in: plan.cancel_one_in(), ..RpcFaults::arbitrary(prng) };
        let faults = if gc_driver.is_some() { RpcFaults { delay_ms_max: DELAY_MS_MAX, ..faults } } else { faults };
        TxnRun {
            history: Rc::new(TxnHistory {
                awaits_hold: (gc_driver == Some(GcDriver::Nodes)).into(),
                ..Default::default()
            }),
            delayed: Rc::default(),
            faults: if plan.focus == Focus::FaultFree { RpcFaults::default() } else { faults },
            ttl_ms: [100, 400, 1500, 5000][prng.below(4) as usize],
            pause_ms: if plan.is_mixed() { 400 } else { [5, 30, 150][prng.below(3) as usize] },
            gc_driver,
            ranges: deletes.then(Rc::default),
            tables: RefCell::default(),
        }
    }

    /// Returns the encoded key whose region multi-step faults target.
    pub(in crate::sim) fn hot_key() -> Vec<u8> {
        encode(&keys::hot())
    }

    pub(in crate::sim) fn worker(
        &self,
        number: u64,
        pd: &str,
        prng: &mut Prng,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> impl Future<Output = ()> + 'static {
        let client = TxnClient::new(pd, prng.next_u64(), self.faults, &self.delayed);
        let worker = Worker {
            number,
            client,
            prng: prng.fork(),
            history: history.clone(),
            txns: self.history.clone(),
            stop: stop.clone(),
            ttl_ms: self.ttl_ms,
            pause_ms: self.pause_ms,
        };
        worker.run()
    }

    /// Returns the task of the owner of table `number`.
    pub(in crate::sim) fn table_task(
        &self,
        number: u64,
        prng: &mut Prng,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> impl Future<Output = ()> + 'static {
        let table = Rc::new(Table::new(number, prng.fork(), history.clone(), self.delayed.clone()));
        self.tables.borrow_mut().push(table.clone());
        table.run(stop.clone())
    }

    /// Destroys the ranges of all dropped tables again, as TiDB does a day later.
    pub(in crate::sim) fn destroy_dropped_tables(&self) -> impl Future<Output = ()> + 'static {
        let tables = self.tables.borrow().clone();
        async move {
            for table in tables {
                table.destroy_dropped().await;
            }
        }
    }

    /// Returns whether the nodes may still collect any version, because no service safe point is set yet.
    pub(in crate::sim) fn awaits_hold(&self) -> bool {
        self.history.awaits_hold.get()
    }

    pub(in crate::sim) fn gc_task(
        &self,
        pd: &str,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> Option<impl Future<Output = ()> + 'static> {
        let client = TxnClient::new(pd, 2, RpcFaults::default(), &self.delayed);
        let (txns, history, stop) = (self.history.clone(), history.clone(), stop.clone());
        self.gc_driver.map(|driver| gc::run(driver, client, txns, history, stop))
    }

    pub(in crate::sim) fn delete_range_task(
        &self,
        pd: &str,
        history: &Rc<History>,
        stop: &Rc<Cell<bool>>,
    ) -> Option<impl Future<Output = ()> + 'static> {
        let (pd, delayed, history, stop) = (pd.to_owned(), self.delayed.clone(), history.clone(), stop.clone());
        self.ranges.clone().map(|ranges| ranges.run(pd, delayed, history, stop))
    }

    /// Resolves all transactions and reads all keys. With `is_recheck`, the outcomes must match those of the first
    /// call. Each call first sends the delayed copies of its phase.
    pub(in crate::sim) fn resolve_and_verify(
        &self,
        pd: &str,
        is_recheck: bool,
    ) -> impl Future<Output = Result<(), String>> + 'static {
        let (history, delayed) = (self.history.clone(), self.delayed.clone());
        let client = TxnClient::new(pd, 1, RpcFaults::default(), &delayed);
        let (ranges, tables) = (self.ranges.clone(), self.tables.borrow().clone());
        async move {
            let phase = if is_recheck { PHASE_AFTER_RESOLVE } else { PHASE_BEFORE_RESOLVE };
            delayed.release(phase);
            while delayed.waiting(phase) > 0 {
                executor::sleep(Duration::from_millis(20)).await;
            }
            let describe = |error: RpcError| format!("a request failed: {error:?}");
            resolve_all(&client, client.timestamp().await.map_err(describe)?).await.map_err(describe)?;
            let count = history.txns.borrow().len();
            for index in 0..count {
                if !history.txns.borrow()[index].is_collected {
                    verify_outcome(&client, &history, index, is_recheck).await?;
                }
            }
            let mut last = Txn::new(client.timestamp().await.map_err(describe)?, executor::now().0);
            last.mode = "final scan".into();
            let (start, end) = (Bytes::from(FIRST), Bytes::from(LAST));
            let found = scan(&client, &start, &end, last.start_ts).await.map_err(describe)?;
            last.scans.push(Scan { start, end, ts: last.start_ts, found });
            if let Some(ranges) = ranges {
                let (start, end) = DeleteRangeWorkload::bounds();
                ranges.check(&scan(&client, &start, &end, last.start_ts).await.map_err(describe)?)?;
            }
            history.txns.borrow_mut().push(last);
            for table in tables {
                table.verify().await;
            }
            Ok(())
        }
    }

    pub(in crate::sim) fn check_feeds(&self, history: &History) {
        history.feeds.check_transactions(&self.history.txns.borrow());
    }

    /// Checks the history after all transactions are resolved.
    ///
    /// # Errors
    /// Describes the first anomaly.
    pub(in crate::sim) fn check(&self) -> Result<TxnStats, String> {
        let findings = checks::check(&self.history.txns.borrow())?;
        let count = |outcome| self.history.count(|reported| reported == outcome);
        Ok(TxnStats {
            committed: self.history.count(|reported| matches!(reported, TxnOutcome::Committed(_))),
            aborted: count(TxnOutcome::Aborted),
            unknown: count(TxnOutcome::Unknown),
            delayed_copies: self.delayed.sent.get(),
            audits: findings.audits,
            write_skews: findings.skewed_pairs + u64::from(findings.has_skew),
            gc_rounds: self.history.gc_rounds.get(),
        })
    }
}

/// Resolves all locks with a start timestamp of at most `max_ts`.
pub(super) async fn resolve_all(client: &TxnClient, max_ts: u64) -> Result<(), RpcError> {
    let mut last = None;
    for _ in 0..ATTEMPTS {
        let locks = all_locks(client, max_ts).await?;
        if locks.is_empty() {
            return Ok(());
        }
        for lock in locks {
            // The next scan retries any lock that fails to resolve.
            let status = client.resolve_lock(&lock, 0, true, true).await;
            last = Some((lock, status));
        }
    }
    Err(RpcError::Rejected(format!("failed to resolve a lock: {last:?}")))
}

async fn all_locks(client: &TxnClient, max_version: u64) -> Result<Vec<kv::LockInfo>, RpcError> {
    let (mut locks, mut cursor) = (Vec::new(), Bytes::from(FIRST));
    let mut last_response = executor::now();
    loop {
        let (end, found) = match scan_locks_in_region(client, max_version, &cursor).await {
            Ok(found) => found,
            Err(error) if executor::now().since(last_response) > RECOVERY_LIMIT => return Err(error),
            // A region may have no leader yet, or may be merging.
            Err(_) => {
                client.pause(100).await;
                continue;
            }
        };
        last_response = executor::now();
        let is_own = |lock: &kv::LockInfo| !FOREIGN_KEYSPACES.iter().any(|prefix| lock.key.starts_with(prefix));
        locks.extend(found.into_iter().filter(is_own));
        let Some(end) = end else { return Ok(locks) };
        cursor = end;
    }
}

/// Returns the start of the next region, and the locks from `cursor` to the end of its region.
async fn scan_locks_in_region(
    client: &TxnClient,
    max_version: u64,
    cursor: &Bytes,
) -> Result<(Option<Bytes>, Vec<kv::LockInfo>), RpcError> {
    let cached = client.locate(cursor).await?;
    let request =
        kv::ScanLockRequest { max_version, start_key: cursor.clone(), limit: SCAN_LIMIT, ..Default::default() };
    let end = base::codec::decode_memcomparable(&cached.region.end_key).ok().map(|(end, _)| end.into());
    let response = client.send_to_region(cached, cursor, &request).await?;
    match response.error {
        None => Ok((end, response.locks)),
        Some(error) => Err(RpcError::Rejected(format!("{error:?}"))),
    }
}

/// Formats a key's lock and write records for diagnostics.
async fn describe_mvcc(client: &TxnClient, key: &Bytes) -> String {
    let request = kv::MvccGetByKeyRequest { key: key.clone(), ..Default::default() };
    let Ok(response) = client.call(key, &request).await else { return "no response".into() };
    let info = response.info.unwrap_or_default();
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

async fn scan(client: &TxnClient, start: &Bytes, end: &Bytes, ts: u64) -> Result<Vec<(Bytes, Bytes)>, RpcError> {
    let mut attempts = 0;
    loop {
        match client.scan(start, end, ts).await {
            Err(error) if attempts == ATTEMPTS => return Err(error),
            Err(_) => attempts += 1,
            found => return found,
        }
    }
}

/// Determines a transaction's final status, and compares it with the outcome that its client saw.
pub(super) async fn verify_outcome(
    client: &TxnClient,
    history: &TxnHistory,
    index: usize,
    is_recheck: bool,
) -> Result<(), String> {
    let (primary, start_ts, reported, outcome, description) = {
        let txn = &history.txns.borrow()[index];
        let Some(primary) = txn.primary.clone() else { return Ok(()) };
        (primary, txn.start_ts, txn.reported, txn.outcome, txn.show())
    };
    let mut status = client.final_status(&primary, start_ts).await;
    for _ in 0..ATTEMPTS {
        if status.is_ok() {
            break;
        }
        client.pause(200).await;
        status = client.final_status(&primary, start_ts).await;
    }
    let found = match status {
        Ok(TxnStatus::Committed(ts)) => TxnOutcome::Committed(ts),
        Ok(TxnStatus::RolledBack) => TxnOutcome::Aborted,
        Ok(TxnStatus::Alive { .. }) | Err(_) => {
            return Err(format!("unresolved, {status:?}: {description}"));
        }
    };
    let known = if is_recheck { outcome } else { reported };
    if known != TxnOutcome::Unknown && known != found {
        let stored = describe_mvcc(client, &primary).await;
        return Err(format!("unexpected outcome {found:?}: {description}; MVCC records of {primary:?}: {stored}"));
    }
    history.txns.borrow_mut()[index].outcome = found;
    Ok(())
}

//! Converts a run's transaction history into the input of each checker, and runs the checkers.

use std::collections::BTreeMap;

use bytes::Bytes;
use checkers::bank::{self, Audit};
use checkers::counter::{self, Counter};
use checkers::keys::{self, KeyKind};
use checkers::list_append::{self, Appender};
use checkers::long_fork::{self, VisibleKeys};
use checkers::snapshot_isolation;
use checkers::txn::{Txn, TxnOutcome};

use super::workload::{ACCOUNTS, BALANCE, FORK_GROUP_KEYS};

/// Observations that snapshot isolation allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// Whether the dependency graph has a write skew cycle.
    pub(super) has_skew: bool,
    /// The number of write skews seen: pairs of keys that both have the value `off` in one snapshot.
    pub(super) skewed_pairs: u64,
    /// Snapshot reads of all accounts.
    pub(super) audits: u64,
}

type Snapshot<'a> = BTreeMap<(KeyKind, u64), Option<&'a Bytes>>;

/// Checks a history whose outcomes are all known. Checkers that do not rely on commit timestamps run first.
///
/// # Errors
/// Describes the first anomaly.
pub(super) fn check(txns: &[Txn]) -> Result<Findings, String> {
    let snapshots: Vec<(u64, Snapshot<'_>)> = txns.iter().flat_map(snapshots_of).collect();
    let audits = audits(&snapshots);
    bank::check(&audits, ACCOUNTS as i64 * BALANCE)?;
    for (number, counter) in counters(txns, &snapshots) {
        counter::check(&counter).map_err(|violation| format!("counter {number}: {violation}"))?;
    }
    for (group, seen) in forks(&snapshots) {
        long_fork::check(&seen).map_err(|violation| format!("group {group}: {violation}"))?;
    }
    inserts(txns)?;
    let skewed_pairs = skewed_pairs(&snapshots)?;
    // If both fail, report both: the list-append checker names the anomaly, and the snapshot isolation checker names
    // the first wrong read or write.
    let (append_check, snapshot_check) = (list_append::check(&appenders(txns)), snapshot_isolation::check(txns));
    let has_skew = match (append_check, snapshot_check) {
        (Err(anomaly), Err(evidence)) => return Err(format!("{anomaly}: {evidence}")),
        (append_check, snapshot_check) => snapshot_check.and(append_check)?,
    };
    Ok(Findings { has_skew, skewed_pairs, audits: audits.len() as u64 })
}

/// Groups a transaction's non-locking reads by timestamp.
fn snapshots_of(txn: &Txn) -> Vec<(u64, Snapshot<'_>)> {
    let mut all: BTreeMap<u64, Snapshot<'_>> = BTreeMap::new();
    for read in txn.reads.iter().filter(|read| !read.is_locked && read.ts != u64::MAX) {
        if let Some(parsed) = keys::parse(&read.key) {
            all.entry(read.ts).or_default().insert(parsed, read.found.as_ref());
        }
    }
    for scan in &txn.scans {
        let snapshot = all.entry(scan.ts).or_default();
        // A scan covers all accounts. One that it did not return is absent, and still has its initial balance.
        snapshot.extend((0..ACCOUNTS).map(|number| ((KeyKind::Bank, number), None)));
        let found = scan.found.iter().filter_map(|(key, value)| Some((keys::parse(key)?, Some(value))));
        snapshot.extend(found);
    }
    all.into_iter().collect()
}

fn audits(snapshots: &[(u64, Snapshot<'_>)]) -> Vec<Audit> {
    let audit = |(ts, snapshot): &(u64, Snapshot<'_>)| {
        let balance = |number| Some(keys::number(*snapshot.get(&(KeyKind::Bank, number))?, BALANCE));
        Some(Audit { ts: *ts, balances: (0..ACCOUNTS).map(balance).collect::<Option<_>>()? })
    };
    snapshots.iter().filter_map(audit).collect()
}

fn counters(txns: &[Txn], snapshots: &[(u64, Snapshot<'_>)]) -> BTreeMap<u64, Counter> {
    let mut counters: BTreeMap<u64, Counter> = BTreeMap::new();
    for txn in txns {
        for (family, number) in txn.writes.keys().filter_map(keys::parse) {
            if family == KeyKind::Count {
                let counter = counters.entry(number).or_default();
                match txn.reported {
                    TxnOutcome::Committed(_) => counter.acknowledged += 1,
                    TxnOutcome::Unknown => counter.undetermined += 1,
                    TxnOutcome::Aborted => {}
                }
            }
        }
    }
    for (ts, snapshot) in snapshots {
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == KeyKind::Count) {
            let count = keys::number(*value, 0).unsigned_abs();
            counters.entry(*number).or_default().seen.push((*ts, count));
        }
    }
    for counter in counters.values_mut() {
        counter.last = counter.seen.iter().max().map_or(0, |(_, count)| *count);
    }
    counters
}

fn forks(snapshots: &[(u64, Snapshot<'_>)]) -> BTreeMap<u64, Vec<VisibleKeys>> {
    let mut groups: BTreeMap<u64, Vec<VisibleKeys>> = BTreeMap::new();
    for (_, snapshot) in snapshots {
        let mut seen: BTreeMap<u64, (u64, VisibleKeys)> = BTreeMap::new();
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == KeyKind::Fork) {
            let (keys_read, found) = seen.entry(number / FORK_GROUP_KEYS).or_default();
            *keys_read += 1;
            if value.is_some() {
                found.insert((number % FORK_GROUP_KEYS) as usize);
            }
        }
        // Only a snapshot that read a whole group is evidence about it.
        let complete = seen.into_iter().filter(|(_, (keys_read, _))| *keys_read == FORK_GROUP_KEYS);
        complete.for_each(|(group, (_, found))| groups.entry(group).or_default().push(found));
    }
    groups
}

/// Checks that at most one insert of each key commits.
fn inserts(txns: &[Txn]) -> Result<(), String> {
    let mut winners: BTreeMap<&Bytes, &Txn> = BTreeMap::new();
    for txn in txns.iter().filter(|txn| matches!(txn.reported, TxnOutcome::Committed(_))) {
        for key in &txn.inserts {
            if let Some(other) = winners.insert(key, txn) {
                return Err(format!("{key:?} was inserted twice: by {} and by {}", other.show(), txn.show()));
            }
        }
    }
    Ok(())
}

/// Counts the key pairs that a snapshot shows as both `off`, which is write skew. Fails if such a pair has an odd
/// number, because the writers of odd pairs lock both keys.
fn skewed_pairs(snapshots: &[(u64, Snapshot<'_>)]) -> Result<u64, String> {
    let mut off = 0;
    for (ts, snapshot) in snapshots {
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == KeyKind::Skew) {
            let is_off = |value: Option<&Bytes>| keys::payload(value) == Some("off");
            let other = snapshot.get(&(KeyKind::Skew, number ^ 1)).copied().flatten();
            if number % 2 == 0 && is_off(*value) && is_off(other) {
                let pair = number / 2;
                if pair % 2 == 1 {
                    return Err(format!("write skew on pair {pair} at {ts}, although writers lock both keys"));
                }
                off += 1;
            }
        }
    }
    Ok(off)
}

fn appenders(txns: &[Txn]) -> Vec<Appender> {
    let mut appenders = Vec::new();
    for txn in txns {
        let is_committed = txn.commit_ts().is_some();
        let is_locking = txn.reads.iter().any(|read| read.is_locked);
        // A pessimistic transaction counts as two. `local` has its appends and locking reads, which are as of its
        // commit. `at_start` has its other reads, which are as of its start.
        let (mut local, mut at_start) = (Appender::default(), Appender::default());
        (local.name, at_start.name) = (txn.show(), format!("the start of {}", txn.show()));
        local.is_committed = is_committed;
        at_start.is_committed = true;
        for read in &txn.reads {
            if let Some((KeyKind::List, number)) = keys::parse(&read.key) {
                let reads = if is_locking && !read.is_locked { &mut at_start.reads } else { &mut local.reads };
                reads.insert(number as usize, keys::list(read.found.as_ref()));
            }
        }
        for (key, value) in &txn.writes {
            if let Some((KeyKind::List, number)) = keys::parse(key) {
                let seen = local.reads.get(&(number as usize)).map_or(0, Vec::len);
                let all = keys::list(value.as_ref());
                local.appends.insert(number as usize, all[seen.min(all.len())..].to_vec());
            }
        }
        if !local.reads.is_empty() || !local.appends.is_empty() {
            // The checker takes dependencies only from committed transactions. Plain reads of a read-only transaction
            // must be consistent whatever its outcome, so it counts as committed. Locking reads must be consistent only
            // if the transaction commits.
            local.is_committed |= local.appends.is_empty() && !is_locking;
            appenders.push(local);
        }
        if !at_start.reads.is_empty() {
            appenders.push(at_start);
        }
    }
    appenders
}

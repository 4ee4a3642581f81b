//! Takes a run's history apart for each of the checkers.

use std::collections::BTreeMap;

use bytes::Bytes;
use checkers::appends::{self, Appender};
use checkers::bank::{self, Audit};
use checkers::counter::{self, Counter};
use checkers::forks::{self, Seen};
use checkers::keys::{self, Family};
use checkers::snapshots;
use checkers::txn::{Fate, Txn};

use super::workload::{ACCOUNTS, BALANCE, FORK};

/// What was found that is no anomaly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// Whether dependencies have a cycle that snapshot isolation allows.
    pub(super) has_skew: bool,
    /// Snapshots in which both of a pair are off.
    pub(super) pairs_off: u64,
    /// Snapshots of all accounts.
    pub(super) audits: u64,
}

type Snapshot<'a> = BTreeMap<(Family, u64), Option<&'a Bytes>>;

/// Judges a history in which all fates are known. The checkers that know least come first: what they find needs no word of
/// the cluster on when a transaction committed.
///
/// # Errors
/// The first anomaly.
pub(super) fn check(txns: &[Txn]) -> Result<Findings, String> {
    let snapshots: Vec<(u64, Snapshot<'_>)> = txns.iter().flat_map(snapshots_of).collect();
    let audits = audits(&snapshots);
    bank::check(&audits, ACCOUNTS as i64 * BALANCE)?;
    for (number, counter) in counters(txns, &snapshots) {
        counter::check(&counter).map_err(|wrong| format!("counter {number}: {wrong}"))?;
    }
    for (group, seen) in forks(&snapshots) {
        forks::check(&seen).map_err(|wrong| format!("group {group}: {wrong}"))?;
    }
    inserts(txns)?;
    let pairs_off = pairs_off(&snapshots)?;
    // The one names the anomaly, the other its first sign.
    let (skew, by_timestamps) = (appends::check(&appenders(txns)), snapshots::check(txns));
    let has_skew = match (skew, by_timestamps) {
        (Err(anomaly), Err(sign)) => return Err(format!("{anomaly}: {sign}")),
        (skew, by_timestamps) => by_timestamps.and(skew)?,
    };
    Ok(Findings { has_skew, pairs_off, audits: audits.len() as u64 })
}

/// All reads of a transaction at one timestamp, without those that came with locks.
fn snapshots_of(txn: &Txn) -> Vec<(u64, Snapshot<'_>)> {
    let mut all: BTreeMap<u64, Snapshot<'_>> = BTreeMap::new();
    for read in txn.reads.iter().filter(|read| !read.is_locked && read.ts != u64::MAX) {
        if let Some(name) = keys::parse(&read.key) {
            all.entry(read.ts).or_default().insert(name, read.found.as_ref());
        }
    }
    for scan in &txn.scans {
        let snapshot = all.entry(scan.ts).or_default();
        snapshot.extend((0..ACCOUNTS).map(|number| ((Family::Bank, number), None)));
        let found = scan.found.iter().filter_map(|(key, value)| Some((keys::parse(key)?, Some(value))));
        snapshot.extend(found);
    }
    all.into_iter().collect()
}

fn audits(snapshots: &[(u64, Snapshot<'_>)]) -> Vec<Audit> {
    let audit = |(ts, snapshot): &(u64, Snapshot<'_>)| {
        let balance = |number| Some(keys::number(*snapshot.get(&(Family::Bank, number))?, BALANCE));
        Some(Audit { ts: *ts, balances: (0..ACCOUNTS).map(balance).collect::<Option<_>>()? })
    };
    snapshots.iter().filter_map(audit).collect()
}

fn counters(txns: &[Txn], snapshots: &[(u64, Snapshot<'_>)]) -> BTreeMap<u64, Counter> {
    let mut counters: BTreeMap<u64, Counter> = BTreeMap::new();
    for txn in txns {
        for (family, number) in txn.writes.keys().filter_map(keys::parse) {
            if family == Family::Count {
                let counter = counters.entry(number).or_default();
                match txn.told {
                    Fate::Committed(_) => counter.sure += 1,
                    Fate::Unknown => counter.maybe += 1,
                    Fate::Aborted => {}
                }
            }
        }
    }
    for (ts, snapshot) in snapshots {
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == Family::Count) {
            let held = keys::number(*value, 0).unsigned_abs();
            counters.entry(*number).or_default().seen.push((*ts, held));
        }
    }
    for counter in counters.values_mut() {
        counter.last = counter.seen.iter().max().map_or(0, |(_, held)| *held);
    }
    counters
}

fn forks(snapshots: &[(u64, Snapshot<'_>)]) -> BTreeMap<u64, Vec<Seen>> {
    let mut groups: BTreeMap<u64, Vec<Seen>> = BTreeMap::new();
    for (_, snapshot) in snapshots {
        let mut seen: BTreeMap<u64, (u64, Seen)> = BTreeMap::new();
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == Family::Fork) {
            let (asked, found) = seen.entry(number / FORK).or_default();
            *asked += 1;
            if value.is_some() {
                found.insert((number % FORK) as usize);
            }
        }
        // Only who asked for all of a group has something to say about it.
        let whole = seen.into_iter().filter(|(_, (asked, _))| *asked == FORK);
        whole.for_each(|(group, (_, found))| groups.entry(group).or_default().push(found));
    }
    groups
}

/// Of all who insert a key, one succeeds at most.
fn inserts(txns: &[Txn]) -> Result<(), String> {
    let mut winners: BTreeMap<&Bytes, &Txn> = BTreeMap::new();
    for txn in txns.iter().filter(|txn| matches!(txn.told, Fate::Committed(_))) {
        for key in &txn.inserts {
            if let Some(other) = winners.insert(key, txn) {
                return Err(format!("{key:?} was inserted twice: by {} and by {}", other.show(), txn.show()));
            }
        }
    }
    Ok(())
}

fn pairs_off(snapshots: &[(u64, Snapshot<'_>)]) -> Result<u64, String> {
    let mut off = 0;
    for (ts, snapshot) in snapshots {
        for ((_, number), value) in snapshot.iter().filter(|((family, _), _)| *family == Family::Skew) {
            let is_off = |value: Option<&Bytes>| keys::says(value) == Some("off");
            let other = snapshot.get(&(Family::Skew, number ^ 1)).copied().flatten();
            if number % 2 == 0 && is_off(*value) && is_off(other) {
                let pair = number / 2;
                if pair % 2 == 1 {
                    return Err(format!("both of pair {pair} are off at {ts}, though who turns one off locks both"));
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
        // A pessimistic transaction sees what it locks as it commits, and everything else as it began: these are two.
        let (mut own, mut begin) = (Appender::default(), Appender::default());
        (own.name, begin.name) = (txn.show(), format!("the beginning of {}", txn.show()));
        own.is_committed = is_committed;
        begin.is_committed = true;
        for read in &txn.reads {
            if let Some((Family::List, number)) = keys::parse(&read.key) {
                let reads = if is_locking && !read.is_locked { &mut begin.reads } else { &mut own.reads };
                reads.insert(number as usize, keys::list(read.found.as_ref()));
            }
        }
        for (key, value) in &txn.writes {
            if let Some((Family::List, number)) = keys::parse(key) {
                let seen = own.reads.get(&(number as usize)).map_or(0, Vec::len);
                let all = keys::list(value.as_ref());
                own.appends.insert(number as usize, all[seen.min(all.len())..].to_vec());
            }
        }
        if !own.reads.is_empty() || !own.appends.is_empty() {
            // What only reads sees one moment, whatever becomes of it. Locks are of one moment only if they last until a commit.
            own.is_committed |= own.appends.is_empty() && !is_locking;
            appenders.push(own);
        }
        if !begin.reads.is_empty() {
            appenders.push(begin);
        }
    }
    appenders
}

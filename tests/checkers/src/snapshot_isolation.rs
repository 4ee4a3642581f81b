//! The snapshot isolation checker. Given every transaction's start and commit timestamps, each read has exactly one
//! correct result: the newest commit at or below its timestamp.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::txn::{Read, Scan, Txn};

/// The versions of a key, by commit timestamp.
type Versions<'a> = BTreeMap<u64, &'a Txn>;

/// All versions of all keys.
struct VersionMap<'a> {
    data: BTreeMap<&'a Bytes, Versions<'a>>,
}

fn value<'a>(txn: &'a Txn, key: &Bytes) -> Option<&'a Bytes> {
    txn.writes.get(key).and_then(Option::as_ref)
}

/// Checks a history. Every outcome must be known, except for transactions that stored nothing.
///
/// # Errors
/// The first wrong read, write-write conflict, insert over an existing key, or violation of real-time order.
pub fn check(txns: &[Txn]) -> Result<(), String> {
    let versions = VersionMap::new(txns)?;
    for txn in txns {
        for read in &txn.reads {
            let result = if read.ts == u64::MAX { versions.check_latest_read(read) } else { versions.check_read(read) };
            result.map_err(|result| format!("{result}; read by {}", txn.show()))?;
        }
        for scan in &txn.scans {
            versions.check_scan(scan).map_err(|result| format!("{result}; scanned by {}", txn.show()))?;
        }
        versions.check_writes(txn)?;
    }
    check_real_time_order(txns)
}

impl<'a> VersionMap<'a> {
    fn new(txns: &'a [Txn]) -> Result<VersionMap<'a>, String> {
        let mut data: BTreeMap<&Bytes, Versions<'a>> = BTreeMap::new();
        for txn in txns {
            let Some(commit_ts) = txn.commit_ts() else { continue };
            if commit_ts <= txn.start_ts {
                return Err(format!("commit_ts is not above start_ts: {}", txn.show()));
            }
            for key in txn.writes.keys() {
                if let Some(other) = data.entry(key).or_default().insert(commit_ts, txn) {
                    return Err(format!("{} and {} both committed {key:?}", txn.show(), other.show()));
                }
            }
        }
        Ok(VersionMap { data })
    }

    fn writer_at(&self, key: &Bytes, ts: u64) -> Option<&'a Txn> {
        self.data.get(key)?.range(..=ts).next_back().map(|(_, txn)| *txn)
    }

    fn check_read(&self, read: &Read) -> Result<(), String> {
        let writer = self.writer_at(&read.key, read.ts);
        let expected = writer.and_then(|txn| value(txn, &read.key));
        if expected == read.found.as_ref() {
            return Ok(());
        }
        let writer = writer.map_or_else(|| "no transaction".into(), Txn::show);
        Err(format!("{:?} at {} is {:?}, expected {expected:?} from {writer}", read.key, read.ts, read.found))
    }

    /// A read at `u64::MAX` must see the last commit acknowledged before it started, or a newer one.
    fn check_latest_read(&self, read: &Read) -> Result<(), String> {
        let empty = BTreeMap::new();
        let versions = self.data.get(&read.key).unwrap_or(&empty);
        let is_seen = |txn: Option<&Txn>| txn.and_then(|txn| value(txn, &read.key)) == read.found.as_ref();
        let acknowledged =
            versions.iter().rev().find(|(_, txn)| txn.is_acknowledged() && txn.finished_at < read.started_at);
        let min_ts = acknowledged.map_or(0, |(ts, _)| *ts);
        let candidates = versions.range(min_ts..).map(|(_, txn)| Some(*txn));
        let first = acknowledged.is_none().then_some(None);
        if candidates.chain(first).any(is_seen) {
            return Ok(());
        }
        Err(format!("the newest {:?} is {:?}, though a commit at {min_ts} was acknowledged", read.key, read.found))
    }

    fn check_scan(&self, scan: &Scan) -> Result<(), String> {
        let mut expected = Vec::new();
        for key in self.data.keys().filter(|key| **key >= &scan.start && **key < &scan.end) {
            if let Some(value) = self.writer_at(key, scan.ts).and_then(|txn| value(txn, key)) {
                expected.push(((*key).clone(), value.clone()));
            }
        }
        if expected == scan.found {
            return Ok(());
        }
        let differs = expected.iter().zip(&scan.found).position(|(a, b)| a != b);
        let at = differs.unwrap_or(expected.len().min(scan.found.len()));
        let show = |pair: Option<&(Bytes, Bytes)>| match pair {
            None => "nothing".into(),
            Some((key, value)) => {
                let writer = self
                    .data
                    .get(key)
                    .and_then(|versions| versions.values().find(|txn| txn.writes[key].as_ref() == Some(value)));
                format!("{key:?} from {}", writer.map_or_else(|| "no transaction".into(), |txn| txn.show()))
            }
        };
        let (wanted, found) = (show(expected.get(at)), show(scan.found.get(at)));
        Err(format!("a scan at {} returned {found} at position {at}, expected {wanted}", scan.ts))
    }

    fn check_writes(&self, txn: &Txn) -> Result<(), String> {
        let Some(commit_ts) = txn.commit_ts() else { return Ok(()) };
        for (key, since) in &txn.conflict_ts {
            let Some(versions) = self.data.get(key) else { continue };
            let between =
                versions.range(since + 1..).find(|(ts, other)| **ts < commit_ts && other.start_ts != txn.start_ts);
            if let Some((_, other)) = between {
                return Err(format!("write conflict: {} wrote {key:?} concurrently with {}", other.show(), txn.show()));
            }
        }
        for key in &txn.inserts {
            if let Some(found) = self.writer_at(key, commit_ts - 1).filter(|other| value(other, key).is_some()) {
                return Err(format!("{} inserted {key:?}, which {} had already written", txn.show(), found.show()));
            }
        }
        Ok(())
    }
}

/// Checks that a transaction's snapshot includes every commit that was acknowledged before it started.
fn check_real_time_order(txns: &[Txn]) -> Result<(), String> {
    let mut by_end: Vec<&Txn> = txns.iter().filter(|txn| txn.is_acknowledged()).collect();
    by_end.sort_by_key(|txn| txn.finished_at);
    let mut by_start: Vec<&Txn> = txns.iter().collect();
    by_start.sort_by_key(|txn| txn.started_at);
    let mut by_end = by_end.into_iter().peekable();
    let mut highest: Option<&Txn> = None;
    for txn in by_start {
        while let Some(ended) = by_end.next_if(|ended| ended.finished_at < txn.started_at) {
            if highest.is_none_or(|other| other.commit_ts() < ended.commit_ts()) {
                highest = Some(ended);
            }
        }
        if let Some(before) = highest.filter(|before| before.commit_ts() > Some(txn.start_ts)) {
            return Err(format!("{} has a start_ts below an acknowledged commit: {}", txn.show(), before.show()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::TxnOutcome;

    fn txn(start_ts: u64, commit_ts: u64, key: &'static str, to: &'static str) -> Txn {
        let mut txn = Txn::new(start_ts, start_ts);
        txn.writes.insert(key.into(), Some(to.into()));
        txn.conflict_ts.insert(key.into(), start_ts);
        (txn.reported, txn.outcome) = (TxnOutcome::Committed(commit_ts), TxnOutcome::Committed(commit_ts));
        txn.finished_at = commit_ts;
        txn
    }

    fn read(ts: u64, key: &'static str, found: Option<&'static str>) -> Txn {
        let mut txn = Txn::new(ts, 0);
        let found = found.map(Bytes::from);
        txn.reads.push(Read { key: key.into(), ts, started_at: 100, found, is_locked: false });
        txn
    }

    #[test]
    fn reads_see_the_newest_commit_below_them() {
        let history = |ts, found| [txn(1, 5, "k", "a"), txn(6, 9, "k", "b"), read(ts, "k", found)];
        for (ts, found) in [(4, None), (5, Some("a")), (8, Some("a")), (9, Some("b"))] {
            assert_eq!(check(&history(ts, found)), Ok(()), "at {ts}");
        }
        for (ts, found) in [(4, Some("a")), (5, None), (9, Some("a")), (8, Some("b")), (8, Some("c"))] {
            assert!(check(&history(ts, found)).is_err(), "{found:?} at {ts}");
        }
    }

    #[test]
    fn latest_read_sees_the_last_acknowledged_commit_or_newer() {
        let mut late = txn(6, 9, "k", "b");
        late.finished_at = 200;
        let history = |found| [txn(1, 5, "k", "a"), late.clone(), read(u64::MAX, "k", found)];
        assert_eq!(check(&history(Some("a"))), Ok(()));
        assert_eq!(check(&history(Some("b"))), Ok(()));
        assert!(check(&history(None)).is_err());
        let mut unacknowledged = late.clone();
        (unacknowledged.reported, unacknowledged.finished_at) = (TxnOutcome::Unknown, 50);
        let history = [txn(1, 5, "k", "a"), unacknowledged, read(u64::MAX, "k", Some("a"))];
        assert_eq!(check(&history), Ok(()), "the newer commit was never acknowledged");
    }

    #[test]
    fn write_conflicts_are_found() {
        assert!(check(&[txn(1, 5, "k", "a"), txn(4, 9, "k", "b")]).is_err());
        assert_eq!(check(&[txn(1, 5, "k", "a"), txn(5, 9, "k", "b")]), Ok(()));
        let mut locked = txn(4, 9, "k", "b");
        locked.conflict_ts.insert("k".into(), 6);
        locked.started_at = 0;
        assert_eq!(check(&[txn(1, 5, "k", "a"), locked]), Ok(()), "the key was locked after the first commit");
    }

    #[test]
    fn insert_requires_an_absent_key() {
        let mut second = txn(6, 9, "k", "b");
        second.inserts.push("k".into());
        assert!(check(&[txn(1, 5, "k", "a"), second.clone()]).is_err());
        let mut removal = txn(1, 5, "k", "");
        removal.writes.insert("k".into(), None);
        assert_eq!(check(&[removal, second]), Ok(()));
    }

    #[test]
    fn a_scan_sees_all_keys_at_its_timestamp() {
        let scan = |found: &[(&'static str, &'static str)]| {
            let mut txn = Txn::new(7, 0);
            let found = found.iter().map(|(key, value)| (Bytes::from(*key), Bytes::from(*value))).collect();
            txn.scans.push(Scan { start: "a".into(), end: "m".into(), ts: 7, found });
            [self::txn(1, 5, "k", "a"), self::txn(2, 6, "l", "b"), self::txn(3, 8, "c", "c"), txn]
        };
        assert_eq!(check(&scan(&[("k", "a"), ("l", "b")])), Ok(()));
        assert!(check(&scan(&[("k", "a")])).is_err());
        assert!(check(&scan(&[("c", "c"), ("k", "a"), ("l", "b")])).is_err());
    }

    #[test]
    fn later_transaction_starts_above_acknowledged_commits() {
        let first = txn(1, 5, "k", "a");
        let mut second = txn(3, 9, "l", "b");
        second.started_at = 4;
        assert_eq!(check(&[first.clone(), second.clone()]), Ok(()), "they overlap");
        second.started_at = 6;
        assert!(check(&[first.clone(), second.clone()]).is_err());
        let mut unacknowledged = first;
        unacknowledged.reported = TxnOutcome::Unknown;
        assert_eq!(check(&[unacknowledged, second]), Ok(()), "a lock resolver committed it after its client gave up");
    }
}

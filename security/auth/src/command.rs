//! Checks the keys and timestamps of an encoded command, in one pass over its fields and without an allocation.
//!
//! Only keys count, never the keyspace or region in the context. The pass agrees with a full decoder: an absent key is
//! the empty key, and the last occurrence of a singular field wins.

use proto::shallow::ShallowError;
use proto::shallow::wire::Fields;

use crate::{Denial, Rights, Roles};
use base::{KeyRange, KeySet};

/// What a command does with its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read,
    Write,
    Split,
    ScanLocks,
    /// Rolls a lock back, whatever the state of its transaction.
    Cleanup,
    /// Commits or rolls back the named locks, or all of a region.
    Resolve,
    CheckPrimary,
    CheckSecondaries,
}

/// The meaning of a request's field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Field {
    Key,
    Keys,
    /// `KvPair`s or `Mutation`s.
    Pairs,
    Start,
    End,
    /// Swaps the bounds of all ranges.
    Reverse,
    /// `KeyRange`s.
    Ranges,
    /// The coprocessor's `StoreBatchTask`s.
    Tasks,
    ColumnFamily,
    /// A timestamp that raises `max_ts`. The largest number stands for the newest version, and raises nothing.
    ReadTs,
    /// A timestamp that is stored in a lock or a write record.
    StoredTs,
    /// `TxnInfo`s, whose start and commit timestamps are stored.
    Outcomes,
}

const PAIR_KEY: u32 = 2;
const RANGE_START: u32 = 1;
const RANGE_END: u32 = 2;
const TASK_RANGES: u32 = 4;
const OUTCOME_START_TS: u32 = 1;
const OUTCOME_COMMIT_TS: u32 = 2;

const KEYSPACE_LEN: usize = 4;
/// The length of `t`, a table's id, and `_r` or `_i`.
const TABLE_PREFIX_LEN: usize = 11;

/// The rule of a region command: its effect, and the numbers of the fields that matter.
#[derive(Debug)]
pub struct Command(pub(crate) Effect, pub(crate) &'static [(u32, Field)]);

/// The conditions under which a command may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// PD must have allocated this timestamp.
    pub timestamp: u64,
    /// The command finishes other transactions, and the node must not take the client's word on their state or leave
    /// the choice of keys to the handler. Or it scans an index, and must not look up the entries' rows.
    pub needs_supervision: bool,
}

/// What a pass has found.
#[derive(Default)]
struct Found {
    is_outside: bool,
    /// A range of the coprocessor starts in an index, and the rows of its table are outside.
    lacks_rows: bool,
    has_keys: bool,
    names_cf: bool,
    timestamp: u64,
}

impl Command {
    /// Checks an encoded request. Only a node with API V2 `has_keyspaces`.
    pub fn check(&self, rights: &Rights, has_keyspaces: bool, request: &[u8]) -> Result<Admission, Denial> {
        rights.check_user()?;
        let exempt = match self.0 {
            Effect::Read | Effect::Write => Roles::ADMIN,
            Effect::Split => Roles::TIDB,
            // TiCDC scans for old locks up to the end of a region.
            Effect::ScanLocks => Roles::GC.or(Roles::CDC),
            Effect::Cleanup | Effect::Resolve | Effect::CheckPrimary | Effect::CheckSecondaries => Roles::GC,
        };
        let may_drift = rights.has(Roles::TIDB);
        if rights.has(exempt) {
            let found = if may_drift { Ok(Found::default()) } else { self.scan(&rights.read, request) };
            return Ok(Admission {
                timestamp: found.map_err(|_| Denial::Malformed)?.timestamp,
                ..Admission::default()
            });
        }
        let within = |spans: &KeySet, denial: Denial| {
            let found = self.scan(spans, request).map_err(|_| Denial::Malformed)?;
            denial.unless(!found.is_outside && !spans.is_empty())?;
            // Under API V1, the other column families hold the records of transactions.
            Denial::ColumnFamily.unless(!found.names_cf || spans.covers(b"", b""))?;
            Ok(found)
        };
        let (found, needs_supervision) = match self.0 {
            Effect::Read | Effect::ScanLocks => {
                let found = within(&rights.read, Denial::Read)?;
                let lacks_rows = found.lacks_rows;
                (found, lacks_rows)
            }
            Effect::Write | Effect::Cleanup => (within(&rights.write, Denial::Write)?, false),
            Effect::Split => match within(&rights.write, Denial::Write)? {
                found if found.has_keys => (found, false),
                // The handler would split at the empty key.
                _ => return Err(Denial::Write),
            },
            Effect::Resolve | Effect::CheckSecondaries => match within(&rights.write, Denial::Write) {
                Ok(found) if found.has_keys => (found, false),
                _ => (within(&rights.read, Denial::Read)?, true),
            },
            // With only a part of a keyspace, a lock may have its primary or its secondaries outside the grant.
            Effect::CheckPrimary if has_keyspaces || rights.read.is_empty() => {
                (within(&rights.related, Denial::Read)?, !rights.write.includes(&rights.related))
            }
            // Without keyspaces, any two keys may share a transaction, whatever their first bytes are.
            Effect::CheckPrimary => {
                (within(&KeySet::from_iter([KeyRange::of_prefix("")]), Denial::Read)?, !rights.write.covers(b"", b""))
            }
        };
        Ok(Admission { timestamp: if may_drift { 0 } else { found.timestamp }, needs_supervision })
    }

    fn scan(&self, spans: &KeySet, request: &[u8]) -> Result<Found, ShallowError> {
        let has = |wanted: fn(&Field) -> bool| self.1.iter().any(|(_, field)| wanted(field));
        let (mut found, mut key, mut start, mut end) = (Found::default(), &[][..], &[][..], &[][..]);
        // The ranges may precede the field that gives their direction.
        let (mut is_reverse, mut leaves_forward, mut leaves_reversed) = (false, false, false);
        let (may_look_up, mut lacks_rows) = (has(|field| matches!(field, Field::Tasks)), false);
        let mut add_range = |start: &[u8], end: &[u8]| {
            leaves_forward |= !spans.covers(start, end);
            leaves_reversed |= !spans.covers(end, start);
            lacks_rows |= may_look_up && lacks_rows_of_index(spans, start);
        };
        for field in Fields::new(request) {
            let (number, value) = field?;
            let Some((_, meaning)) = self.1.iter().find(|(known, _)| *known == number) else { continue };
            match meaning {
                Field::Key => key = value.message(number)?,
                Field::Keys => {
                    found.has_keys = true;
                    found.is_outside |= !spans.contains(value.message(number)?);
                }
                Field::Pairs => found.is_outside |= !spans.contains(last(value.message(number)?, PAIR_KEY)?),
                Field::Start => start = value.message(number)?,
                Field::End => end = value.message(number)?,
                Field::Reverse => is_reverse = value.varint(number)? != 0,
                Field::Ranges => {
                    let range = value.message(number)?;
                    add_range(last(range, RANGE_START)?, last(range, RANGE_END)?);
                }
                Field::Tasks => {
                    for field in Fields::new(value.message(number)?) {
                        let (TASK_RANGES, range) = field? else { continue };
                        let range = range.message(TASK_RANGES)?;
                        add_range(last(range, RANGE_START)?, last(range, RANGE_END)?);
                    }
                }
                Field::ColumnFamily => found.names_cf |= !matches!(value.message(number)?, b"" | b"default"),
                Field::StoredTs => found.timestamp = found.timestamp.max(value.varint(number)?),
                Field::Outcomes => {
                    for field in Fields::new(value.message(number)?) {
                        let (number @ (OUTCOME_START_TS | OUTCOME_COMMIT_TS), ts) = field? else { continue };
                        found.timestamp = found.timestamp.max(ts.varint(number)?);
                    }
                }
                Field::ReadTs => match value.varint(number)? {
                    u64::MAX => {}
                    timestamp => found.timestamp = found.timestamp.max(timestamp),
                },
            }
        }
        if has(|field| matches!(field, Field::Start)) {
            add_range(start, end);
        }
        found.is_outside |= if is_reverse { leaves_reversed } else { leaves_forward };
        found.is_outside |= has(|field| matches!(field, Field::Key)) && !spans.contains(key);
        Ok(Found { lacks_rows, ..found })
    }
}

/// Returns whether `key` is in one of TiDB's indexes, with or without a keyspace, and `spans` lack a row of its table.
fn lacks_rows_of_index(spans: &KeySet, key: &[u8]) -> bool {
    [0, KEYSPACE_LEN].into_iter().any(|at| {
        let Some(prefix @ [.., b'_', b'i']) = key.get(..at + TABLE_PREFIX_LEN).filter(|key| key[at] == b't') else {
            return false;
        };
        let [start, end] = b"rs".map(|last| {
            let mut bound = [last; KEYSPACE_LEN + TABLE_PREFIX_LEN];
            bound[..prefix.len() - 1].copy_from_slice(&prefix[..prefix.len() - 1]);
            bound
        });
        !spans.covers(&start[..prefix.len()], &end[..prefix.len()])
    })
}

/// Returns the value of a singular bytes field.
fn last(message: &[u8], number: u32) -> Result<&[u8], ShallowError> {
    Fields::new(message).try_fold(&[][..], |before, field| match field? {
        (found, value) if found == number => value.message(number),
        _ => Ok(before),
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::{coprocessor as cop, kvrpcpb as kv};

    use crate::{Access, Admission, Denial, Grant, Policy, Rights, Rule, Settings, table};

    /// Checks a request of a user who writes the prefix `b` and reads `d`.
    fn check_encoded(method: &str, request: &[u8]) -> Result<Admission, Denial> {
        let grant = |access, prefix: &str| Grant { access, keyspace: None, prefix: prefix.into() };
        let roles = [("role".into(), vec![grant(Access::ReadWrite, "b"), grant(Access::Read, "d")])].into();
        let policy = Policy { version: 1, users: [("ann".into(), ["role".into()].into())].into(), roles };
        let Some(Rule::Command(command)) = table::method("tikvpb.Tikv", method) else { panic!("{method}") };
        command.check(&Rights::resolve("ann", &Settings::default(), Some(&policy)), true, request)
    }

    fn check(method: &str, request: impl Message) -> Result<bool, Denial> {
        check_encoded(method, &request.encode_to_vec()).map(|admission| admission.needs_supervision)
    }

    #[test]
    fn an_absent_key_is_empty_and_the_last_of_two_counts() {
        let get = |key: &'static str| kv::RawGetRequest { key: key.into(), ..Default::default() }.encode_to_vec();
        assert_eq!(check_encoded("RawGet", &get("")), Err(Denial::Read));
        assert_eq!(check_encoded("RawGet", &[get("b"), get("c")].concat()), Err(Denial::Read));
        assert!(check_encoded("RawGet", &[get("c"), get("b")].concat()).is_ok());
        assert_eq!(check_encoded("RawGet", b"\x12\x05b"), Err(Denial::Malformed));
        assert_eq!(check_encoded("SplitRegion", b""), Err(Denial::Write));
        let put = kv::RawBatchPutRequest { pairs: vec![kv::KvPair::default()], ..Default::default() };
        assert_eq!(check("RawBatchPut", put), Err(Denial::Write));
    }

    #[test]
    fn reversed_scans_swap_their_bounds() {
        let cases = [("b", "c", false, true), ("b", "", false, false), ("c", "b", true, true), ("b5", "", true, false)];
        for (start, end, reverse, is_allowed) in cases.into_iter().chain([("", "b", true, false)]) {
            let range = kv::KeyRange { start_key: start.into(), end_key: end.into() };
            let scan = kv::ScanRequest { start_key: start.into(), end_key: end.into(), reverse, ..Default::default() };
            let batch = kv::RawBatchScanRequest { ranges: vec![range], reverse, ..Default::default() };
            assert_eq!([check("KvScan", scan).is_ok(), check("RawBatchScan", batch).is_ok()], [is_allowed; 2]);
        }
    }

    #[test]
    fn primaries_secondaries_tasks_and_column_families_count() {
        let mutations = vec![kv::Mutation { key: "b1".into(), ..Default::default() }];
        let prewrite = kv::PrewriteRequest { mutations, primary_lock: "b1".into(), ..Default::default() };
        assert_eq!(check("KvPrewrite", prewrite.clone()), Ok(false));
        let foreign = kv::PrewriteRequest { primary_lock: "d".into(), ..prewrite.clone() };
        assert_eq!(check("KvPrewrite", foreign), Err(Denial::Write));
        let foreign = kv::PrewriteRequest { secondaries: vec!["b2".into(), "d".into()], ..prewrite };
        assert_eq!(check("KvPrewrite", foreign), Err(Denial::Write));

        let ranges = |end: &'static str| vec![cop::KeyRange { start: "d".into(), end: end.into() }];
        let tasks = vec![cop::StoreBatchTask { ranges: ranges("f"), ..Default::default() }];
        let request = cop::Request { ranges: ranges("e"), ..Default::default() };
        assert_eq!(check("Coprocessor", request.clone()), Ok(false));
        assert_eq!(check("Coprocessor", cop::Request { tasks, ..request }), Err(Denial::Read));

        let get = kv::RawGetRequest { key: "b".into(), cf: "lock".into(), ..Default::default() };
        assert_eq!(check("RawGet", get), Err(Denial::ColumnFamily));
    }

    #[test]
    fn an_index_without_its_rows_needs_supervision() {
        let Some(Rule::Command(command)) = table::method("tikvpb.Tikv", "Coprocessor") else { panic!("a command") };
        for table in ["t12345678", "x123t12345678"] {
            let key = |rest: &str| format!("{table}{rest}");
            let ranges = vec![cop::KeyRange { start: key("_i1").into(), end: key("_i2").into() }];
            let tasks = vec![cop::StoreBatchTask { ranges: ranges.clone(), ..Default::default() }];
            let requests =
                [cop::Request { ranges, ..Default::default() }, cop::Request { tasks, ..Default::default() }];
            for (granted, is_supervised) in [(["_i", "_i"], true), (["_i", "_r1"], true), (["_i", "_r"], false)] {
                let grants =
                    granted.map(|rest| Grant { access: Access::Read, keyspace: None, prefix: key(rest).into() });
                let roles = [("role".into(), grants.to_vec())].into();
                let policy = Policy { version: 1, users: [("ann".into(), ["role".into()].into())].into(), roles };
                let rights = Rights::resolve("ann", &Settings::default(), Some(&policy));
                for request in &requests {
                    let admission = command.check(&rights, true, &request.encode_to_vec()).expect("a granted range");
                    assert_eq!(admission.needs_supervision, is_supervised, "{table} {granted:?}");
                }
            }
        }
    }

    #[test]
    fn only_the_writer_of_named_keys_resolves_locks_without_supervision() {
        let resolve = |keys: &[&'static str]| {
            let keys = keys.iter().map(|key| (*key).into()).collect();
            check("KvResolveLock", kv::ResolveLockRequest { keys, ..Default::default() })
        };
        assert_eq!([resolve(&["b"]), resolve(&["b", "d"]), resolve(&[])], [Ok(false), Ok(true), Ok(true)]);
        assert_eq!(resolve(&["b", "c"]), Err(Denial::Read));
    }
}

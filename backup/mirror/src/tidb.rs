//! The keys and values in which TiDB keeps its DDL jobs. TiKV's feed has these, although it omits what the jobs write.
//!
//! | Key, after the keyspace's prefix | Value |
//! |---|---|
//! | A row of `mysql.tidb_ddl_job` | A job that has not ended, as JSON in a column |
//! | A field of the meta hash `DDLJobHistory` | A job that has ended, as JSON, with its table's definition |
//! | A row of `mysql.gc_delete_range_done` | A range that TiDB's GC has destroyed |

use base::KeyRange;
use base::KeySet;
use base::codec::memcomparable;
use bytes::Bytes;
use coprocessor::string_column;
use serde_json::Value;

const JOB_TABLE: i64 = (1 << 48) - 2;
const JOB_COLUMN: i64 = 5;
const DESTROYED_BOUND_COLUMNS: [i64; 2] = [3, 4];
const HISTORY: &str = "DDLJobHistory";

/// `ADD INDEX` and `ADD PRIMARY KEY`.
const INDEX_JOBS: [u64; 2] = [7, 32];
/// `MODIFY COLUMN`, several changes in one statement, and the three ways to move rows between partitions.
const TABLE_JOBS: [u64; 5] = [12, 61, 64, 71, 72];
const FLASHBACK_CLUSTER: u64 = 62;
/// The last type of TiDB 8.5. A later one counts as rewriting its table if it has the settings for that.
const TYPE_MAX: u64 = 73;

/// The keys of the TiDB of one keyspace, or of a TiDB without one. It holds their prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tidb(Bytes);

/// A job that writes data past the feed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Job {
    /// Names it in messages and in the record.
    pub(crate) name: String,
    pub(crate) start_ts: u64,
    /// The keys that it writes. Those of partitions are known only once it has ended.
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) has_ended: bool,
}

fn with_prefix(prefix: Vec<u8>) -> KeyRange {
    let mut end = prefix.clone();
    while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
    end.last_mut().into_iter().for_each(|byte| *byte += 1);
    KeyRange { start: prefix.into(), end: end.into() }
}

impl Tidb {
    pub(crate) fn of_keyspace(id: u32) -> Tidb {
        Tidb(KeyRange::of_keyspace(b'x', id).start)
    }

    /// Returns the TiDB that a key of a table or of the meta data would belong to.
    pub(crate) fn of_key(key: &[u8], has_keyspaces: bool) -> Option<Tidb> {
        let (prefix, rest) = key.split_at_checked(if has_keyspaces && key.starts_with(b"x") { 4 } else { 0 })?;
        matches!(rest.first(), Some(b'm' | b't')).then(|| Tidb(Bytes::copy_from_slice(prefix)))
    }

    fn table(&self, id: i64, part: &[u8]) -> KeyRange {
        with_prefix([&self.0[..], b"t", &(id ^ i64::MIN).to_be_bytes(), part].concat())
    }

    /// Returns the rows of a table.
    pub(crate) fn rows(&self, id: i64) -> KeyRange {
        self.table(id, b"_r")
    }

    /// Returns the rows of the jobs that have not ended.
    pub(crate) fn running_jobs(&self) -> KeyRange {
        self.rows(JOB_TABLE)
    }

    /// Returns the fields of a hash in the meta data.
    pub(crate) fn hash(&self, name: &str) -> KeyRange {
        with_prefix([&self.0[..], b"m", &memcomparable(name.as_bytes()), &u64::from(b'h').to_be_bytes()].concat())
    }

    /// Returns the fields of the jobs that have ended.
    pub(crate) fn ended_jobs(&self) -> KeyRange {
        self.hash(HISTORY)
    }

    /// Reads a row of [`running_jobs`](Self::running_jobs), or a field of [`ended_jobs`](Self::ended_jobs). Returns `None`
    /// for a job whose writes are all in the feed.
    pub(crate) fn job(&self, value: &[u8], has_ended: bool) -> Option<Job> {
        let text = if has_ended { value } else { string_column(value, JOB_COLUMN).ok()?? };
        let job: Value = serde_json::from_slice(text).ok()?;
        let (kind, table) = (job["type"].as_u64()?, &job["binlog"]["TableInfo"]);
        let partitions = table["partition"]["definitions"].as_array().into_iter().flatten();
        let ids = [&job["table_id"], &table["id"]].into_iter().chain(partitions.map(|partition| &partition["id"]));
        let of_tables = |part| KeySet::union(ids.filter_map(Value::as_i64).map(|id| self.table(id, part)));
        let ranges = match kind {
            FLASHBACK_CLUSTER => [b"m", b"t"].map(|part| with_prefix([&self.0[..], part].concat())).into(),
            _ if INDEX_JOBS.contains(&kind) => of_tables(b"_i"),
            _ if TABLE_JOBS.contains(&kind) || (kind > TYPE_MAX && !job["reorg_meta"].is_null()) => of_tables(b""),
            _ => return None,
        };
        let keyspace = match self.0[..] {
            [_, first, second, third] => format!(" of keyspace {}", u32::from_be_bytes([0, first, second, third])),
            _ => String::new(),
        };
        let name = format!("DDL job {}{keyspace}", job["id"].as_u64()?);
        Some(Job { name, start_ts: job["start_ts"].as_u64().unwrap_or(0), ranges, has_ended })
    }

    /// Reads a row of `mysql.gc_delete_range_done`.
    pub(crate) fn destroyed_range(&self, row: &[u8]) -> Option<KeyRange> {
        let bound = |column| {
            let key = hex::decode(string_column(row, column).ok()??).ok().filter(|key| !key.is_empty())?;
            Some(Bytes::from([&self.0[..], &key].concat()))
        };
        let [start, end] = DESTROYED_BOUND_COLUMNS.map(bound);
        Some(KeyRange { start: start?, end: end? }).filter(|range| !range.is_empty())
    }
}

/// Returns the id of the database or the table in a field of the meta data, if its `name_field` says `name`.
pub(crate) fn id_if_named(value: &[u8], name_field: &str, name: &str) -> Option<i64> {
    let definition: Value = serde_json::from_slice(value).ok()?;
    definition["id"].as_i64().filter(|_| definition[name_field]["L"] == name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a row of format 1 with these string columns.
    fn row(columns: &[(u8, &str)]) -> Vec<u8> {
        let mut row = Vec::new();
        for (id, text) in columns {
            row.extend([8, 2 * id, 2]);
            base::codec::encode_varint(2 * text.len() as u64, &mut row);
            row.extend(text.bytes());
        }
        row
    }

    #[test]
    fn a_job_covers_the_indexes_or_all_keys_of_its_table_and_its_partitions() {
        let tidb = Tidb::of_key(b"x\0\0\x07t", true).expect("a key of a table");
        let table = json!({ "id": 255, "partition": { "definitions": [{ "id": 256 }, { "id": 300 }] } });
        let job = |kind: u64| json!({ "id": 9, "type": kind, "table_id": 255, "start_ts": 5, "binlog": { "TableInfo": table } });
        let ended = |kind| tidb.job(job(kind).to_string().as_bytes(), true).map(|job| job.ranges);
        assert_eq!(ended(7), Some([255, 256, 300].map(|id| tidb.table(id, b"_i")).into()));
        let first = KeyRange::new(b"x\0\0\x07t\x80\0\0\0\0\0\0\xff", b"x\0\0\x07t\x80\0\0\0\0\0\x01");
        assert_eq!(ended(12).map(|ranges| ranges[0].clone()), Some(first));
        assert_eq!((ended(3), ended(74)), (None, None));
        let running = tidb.job(&row(&[(4, "255"), (5, &job(12).to_string())]), false).expect("a job");
        assert_eq!((&running.name[..], running.start_ts, running.has_ended), ("DDL job 9 of keyspace 7", 5, false));
    }

    #[test]
    fn a_destroyed_range_has_both_bounds() {
        let tidb = Tidb::default();
        assert_eq!(tidb.destroyed_range(&row(&[(3, "7401"), (4, "7402")])), Some(KeyRange::new(b"t\x01", b"t\x02")));
        assert_eq!(tidb.destroyed_range(&row(&[(3, "7401"), (4, "")])), None);
    }
}

//! Follows the DDL jobs of the TiDBs on a primary that runs TiKV, whose feed omits what they write and destroy.

use std::cell::RefCell;
use std::collections::BTreeMap;

use base::KeyRange;
use client::Change;
use proto::cdcpb::event::Row;
use proto::kvrpcpb::ApiVersion;

use crate::rows::Query;
use crate::tidb::{Job, Tidb, id_if_named};
use crate::{Result, Side};

const PAGE_BYTES: usize = 1 << 20;

/// The keys of one TiDB that tell of changes which the feed omits.
struct Signs {
    running: KeyRange,
    ended: KeyRange,
    /// The rows of the destroyed ranges, once their table exists.
    destroyed: Option<KeyRange>,
}

pub(super) struct Ddl<'a> {
    source: &'a Side,
    signs: RefCell<BTreeMap<Tidb, Signs>>,
    /// By commit timestamp and name: the changes of jobs that no checkpoint has taken.
    events: RefCell<BTreeMap<(u64, String), Job>>,
}

impl<'a> Ddl<'a> {
    pub(super) fn new(source: &'a Side) -> Ddl<'a> {
        Ddl { source, signs: RefCell::default(), events: RefCell::default() }
    }

    /// Returns the jobs that had not ended at `ts`.
    pub(super) async fn running_at(&self, keyspaces: Vec<u32>, ts: u64) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for tidb in keyspaces.into_iter().map(Tidb::of_keyspace).chain([Tidb::default()]) {
            self.visit(tidb.running_jobs(), ts, |row| jobs.extend(tidb.job(&row.value, false))).await?;
        }
        Ok(jobs)
    }

    /// Examines a change of the feed. Returns the range that it says was destroyed, if any.
    pub(super) async fn observe(&self, change: &Change) -> Result<Option<KeyRange>> {
        let tidb = Tidb::of_key(&change.key, self.source.api == ApiVersion::V2).filter(|_| self.source.is_tikv);
        let Some((tidb, value)) = tidb.zip(change.value.as_ref()) else { return Ok(None) };
        if !self.signs.borrow().contains_key(&tidb) {
            let destroyed = Box::pin(self.find_destroyed(&tidb)).await?;
            let signs = Signs { running: tidb.running_jobs(), ended: tidb.ended_jobs(), destroyed };
            self.signs.borrow_mut().insert(tidb.clone(), signs);
        }
        let (all, has) = (&mut *self.signs.borrow_mut(), |range: &KeyRange| change.key.starts_with(&range.start));
        let Signs { running, ended, destroyed } = &all[&tidb];
        if destroyed.as_ref().is_some_and(has) {
            return Ok(tidb.destroyed_range(value));
        }
        let has_ended = has(ended);
        if let Some(job) = (has_ended || has(running)).then(|| tidb.job(value, has_ended)).flatten() {
            let mut events = self.events.borrow_mut();
            let known = events.entry((change.commit_ts, job.name.clone())).or_insert_with(|| job.clone());
            if has_ended {
                *known = job;
            }
        }
        // A TiDB that starts for the first time creates the table in a job.
        if has_ended && destroyed.is_none() {
            all.remove(&tidb);
        }
        Ok(None)
    }

    /// Returns the changes of jobs up to `ts`, in order.
    pub(super) fn take_due(&self, ts: u64) -> Vec<Job> {
        self.events.borrow_mut().extract_if(.., |(at, _), _| *at <= ts).map(|(_, job)| job).collect()
    }

    async fn find_destroyed(&self, tidb: &Tidb) -> Result<Option<KeyRange>> {
        let ts = self.source.timestamp().await?;
        let find = async |hash: &str, name_field, name| {
            let mut id = None;
            self.visit(tidb.hash(hash), ts, |row| id = id.or_else(|| id_if_named(&row.value, name_field, name)))
                .await?;
            Ok(id)
        };
        let Some(database) = find("DBs", "db_name", "mysql").await? else { return Ok(None) };
        Ok(find(&format!("DB:{database}"), "name", "gc_delete_range_done").await?.map(|id| tidb.rows(id)))
    }

    async fn visit(&self, range: KeyRange, ts: u64, mut take: impl FnMut(Row)) -> Result<()> {
        let mut rest = Some(range);
        while let Some(range) = rest {
            let (covered, rows) = self.source.scan(&range, Query::rows(ts, PAGE_BYTES)).await?;
            rows.into_iter().for_each(&mut take);
            rest = range.after(&covered);
        }
        Ok(())
    }
}

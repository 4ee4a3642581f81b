//! Writes a TiKV with the requests of an ordinary client, at TiKV's own timestamps.
//!
//! The caller writes the changes of each key in order. A transaction checks the generation after it has its `start_ts`, so
//! one of a replaced process conflicts with every later write of its keys. It also commits within [`COMMIT_WINDOW`] or
//! checks again, so that a promotion knows when the last one is over.

use std::time::Duration;

use base::KeyRange;
use base::TimeStamp;
use client::{Attempt, Change, Failure, LockPolicy, Region};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use proto::kvrpcpb::{self as kv, KvPair, Mutation, Op};

use super::{Query, Writer, mismatches, row_of};
use crate::Result;
use crate::side::OWN_SOURCE;

/// The TTL of a lock, should TiKV decline a 1PC.
const LOCK_TTL_MS: u64 = 3000;
/// How long after its start a transaction may commit in one phase.
pub(crate) const COMMIT_WINDOW: Duration = Duration::from_secs(2);

impl Writer<'_> {
    /// Writes rows of different keys in one region, once.
    pub(super) async fn write_to_tikv(&self, region: &Region, rows: &[Row]) -> Attempt<()> {
        let start_ts = self.checked_timestamp().await?;
        if self.side.is_raw(&rows[0].key) {
            self.put_raw(region, rows).await
        } else {
            self.commit(region, rows, start_ts).await
        }
    }

    /// Returns a timestamp from before the end of the writer's generation.
    async fn checked_timestamp(&self) -> Attempt<u64> {
        let ts = self.side.pd.timestamps(1).await?;
        if self.side.pd.mirror_record().await?.is_none_or(|record| record.generation != self.generation) {
            return Err(Failure::Permanent("the role has changed, or another mirror process has taken over".into()));
        }
        Ok(ts)
    }

    async fn commit(&self, region: &Region, rows: &[Row], start_version: u64) -> Attempt<()> {
        let (side, primary) = (self.side, &rows[0].key);
        let mutation = |row: &Row| Mutation {
            op: (if row.op_type() == OpType::Put { Op::Put } else { Op::Del }).into(),
            key: row.key.clone(),
            value: row.value.clone(),
            ..Default::default()
        };
        let request = kv::PrewriteRequest {
            context: Some(kv::Context { txn_source: OWN_SOURCE, ..Default::default() }),
            mutations: rows.iter().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version,
            lock_ttl: LOCK_TTL_MS,
            txn_size: rows.len() as u64,
            try_one_pc: true,
            max_commit_ts: start_version + TimeStamp::from_millis(COMMIT_WINDOW.as_millis() as u64).0,
            ..Default::default()
        };
        let response = side.send(region, primary, request).await?;
        if side.clear_obstacles(response.errors.iter(), LockPolicy::Wait).await?.is_some() {
            return Err(Failure::Transient("another transaction has locked a key".into()));
        }
        if response.one_pc_commit_ts > 0 {
            // The commit may be one above PD's last timestamp, and the next must not equal it.
            return Ok(side.pd.timestamps(1).await.map(drop)?);
        }
        let (keys, commit_version) =
            (rows.iter().map(|row| row.key.clone()).collect(), self.checked_timestamp().await?);
        let response = side
            .send(region, primary, kv::CommitRequest { start_version, keys, commit_version, ..Default::default() })
            .await?;
        response.error.map_or(Ok(()), |error| Err(Failure::Transient(client::describe_key_error(&error))))
    }

    async fn put_raw(&self, region: &Region, rows: &[Row]) -> Attempt<()> {
        let (side, key, mut now) = (self.side, &rows[0].key, executor::unix_time().seconds());
        if rows.iter().any(|row| row.expire_ts_unix_secs != 0) {
            // This machine's clock alone must not end a TTL. A standby's PD may be behind, but not behind these rows.
            let newest = rows.iter().map(|row| row.commit_ts).fold(side.pd.timestamps(1).await?, u64::max);
            now = now.min(TimeStamp(newest).millis() / 1000);
        }
        let is_alive = |row: &&Row| row.op_type() == OpType::Put && !(1..=now).contains(&row.expire_ts_unix_secs);
        let (puts, deletes): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(is_alive);
        let check = |error: String| if error.is_empty() { Ok(()) } else { Err(Failure::Unknown(error)) };
        if !puts.is_empty() {
            let pairs =
                puts.iter().map(|row| KvPair { key: row.key.clone(), value: row.value.clone(), ..Default::default() });
            let ttls = puts.iter().map(|row| row.expire_ts_unix_secs.saturating_sub(now)).collect();
            check(
                side.send(region, key, kv::RawBatchPutRequest { pairs: pairs.collect(), ttls, ..Default::default() })
                    .await?
                    .error,
            )?;
        }
        if !deletes.is_empty() {
            let keys = deletes.iter().map(|row| row.key.clone()).collect();
            check(side.send(region, key, kv::RawBatchDeleteRequest { keys, ..Default::default() }).await?.error)?;
        }
        Ok(())
    }

    /// Makes `wanted` the present rows of a range. Returns the number of keys that it has changed.
    pub(super) async fn replace_on_tikv(&self, range: &KeyRange, mut wanted: &[Row]) -> Result<u64> {
        let (mut rest, mut changed) = (Some(range.clone()), 0);
        while let Some(range) = rest {
            let query = Query::rows(self.side.timestamp().await?, self.options.page_bytes);
            let (covered, present) = self.side.scan(&range, query).await?;
            let inside;
            (inside, wanted) =
                wanted.split_at(wanted.partition_point(|row| covered.end.is_empty() || row.key < covered.end));
            // A scan does not show expiry times, so all raw values are written again.
            let is_raw = self.side.is_raw(&range.start);
            let delete = |key| row_of(Change { commit_ts: query.ts, key, ..Change::default() });
            let changes = mismatches(inside, &present, false)
                .map(|found| found.source.cloned().unwrap_or_else(|| delete(found.key.clone())));
            let changes: Vec<Row> = changes.chain(inside.iter().filter(|_| is_raw).cloned()).collect();
            changed += changes.len() as u64;
            self.write(changes).await?;
            rest = range.after(&covered);
        }
        Ok(changed)
    }
}

//! A fresh range that only one client changes, so that its contents at each moment are known, and its copies can be checked.

use std::time::Duration;

use backup::ExistingKeys;
use bytes::Bytes;
use checkers::keys;
use checkers::txn::TxnOutcome;
use proto::kvrpcpb as kv;

use super::bank::{TTL_MS, Teller};
use super::coordinator::{Change, Coordinator, TxnOptions};
use super::delete_range::remove_part;
use super::scratch::{KEYS, bounds, key};
use crate::sim::backup_client::{self, Mode, Selection};

/// How long a backup or a restore may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// A late commit waits for less than this.
const LATE_TTL_MS: u64 = 5000;

pub(in crate::sim) type Pairs = Vec<(Bytes, Bytes)>;

/// The keys of one TiDB table. A method returns `None` if the site has refused, or the outcome is unknown.
pub(in crate::sim) struct Sample<'a> {
    teller: &'a Teller,
    pub(in crate::sim) prefix: String,
}

impl<'a> Sample<'a> {
    pub(in crate::sim) async fn fill(teller: &'a Teller) -> Option<Sample<'a>> {
        let sample = Sample { teller, prefix: format!("tz{:07x}", teller.client.below(1 << 28)) };
        sample.commit((0..KEYS).map(|number| (key(&sample.prefix, number), None))).await.map(|()| sample)
    }

    /// Commits these values, or new ones.
    async fn commit(&self, pairs: impl Iterator<Item = (Bytes, Option<Bytes>)>) -> Option<()> {
        let mut txn = Coordinator::begin(&self.teller.client, TxnOptions::plain(TTL_MS)).await.ok()?;
        for (key, value) in pairs {
            txn.change(&key, Change::Put(value.unwrap_or_else(|| keys::value(txn.start_ts, "", 300))));
        }
        matches!(Box::pin(txn.commit()).await.reported, TxnOutcome::Committed(_)).then_some(())
    }

    pub(in crate::sim) async fn now(&self) -> Option<u64> {
        self.teller.client.timestamp().await.ok()
    }

    /// Returns the keys at `ts` on the site of `reader`.
    pub(in crate::sim) async fn read(&self, reader: &Teller, ts: u64) -> Option<Pairs> {
        let [start, end] = bounds(&self.prefix);
        reader.client.scan(&start, &end, ts).await.ok()
    }

    /// Returns the present and its keys.
    pub(in crate::sim) async fn observe(&self) -> Option<(u64, Pairs)> {
        let ts = self.now().await?;
        Some((ts, self.read(self.teller, ts).await?))
    }

    pub(in crate::sim) async fn remove(&self) -> Option<()> {
        let [start, end] = bounds(&self.prefix);
        remove_part(&self.teller.client, &start, &end).await.ok().map(drop)
    }

    /// Rewrites a key past the feed, and records the end of a `MODIFY COLUMN` as TiDB does.
    pub(in crate::sim) async fn run_ddl_job(&self) -> Option<()> {
        let (start_ts, id) = (self.now().await?, *self.prefix.as_bytes().last_chunk()?);
        self.teller.rewrite(&self.prefix).await;
        let table_id = i64::from_be_bytes(id) ^ i64::MIN;
        let job = serde_json::json!({ "id": start_ts, "type": 12, "table_id": table_id, "start_ts": start_ts });
        let hash = base::codec::memcomparable(b"DDLJobHistory");
        let field = [&b"m"[..], &hash, &u64::from(b'h').to_be_bytes(), &id].concat();
        self.commit([(field.into(), Some(job.to_string().into()))].into_iter()).await
    }

    /// Commits a key at a timestamp from well before its prewrite, as a primary or after its primary.
    pub(in crate::sim) async fn commit_late(&self) -> Option<()> {
        let client = &self.teller.client;
        let (start_version, commit_version) = (self.now().await?, self.now().await?);
        let (late, primary) = (key(&self.prefix, 1), key(&self.prefix, client.below(2)));
        let write = async |key: &Bytes, commit_version| {
            let value = keys::value(start_version, "late", 0);
            let prewrite = kv::PrewriteRequest {
                mutations: vec![kv::Mutation { key: key.clone(), value, ..Default::default() }],
                primary_lock: primary.clone(),
                start_version,
                lock_ttl: LATE_TTL_MS,
                ..Default::default()
            };
            client.send_once(key, &prewrite, None, false).await.ok().filter(|response| response.errors.is_empty())?;
            let commit =
                kv::CommitRequest { keys: vec![key.clone()], start_version, commit_version, ..Default::default() };
            client.send_once(key, &commit, None, false).await.ok().map(|response| response.error)
        };
        let is_ready = primary == late || write(&primary, commit_version).await?.is_none();
        if is_ready {
            client.pause(LATE_TTL_MS / 2).await;
        }
        let pending = if is_ready { &late } else { &primary };
        match write(pending, commit_version).await? {
            None => Some(()),
            Some(kv::KeyError { commit_ts_expired: Some(_), .. }) => {
                write(pending, self.now().await?).await?.is_none().then_some(())
            }
            Some(_) => None,
        }
    }

    /// Makes a full backup, or one of the changes `since`. Returns its timestamp.
    pub(in crate::sim) async fn back_up(&self, pd: &str, since: Option<u64>) -> Option<u64> {
        let ([start, end], location) = (bounds(&self.prefix), self.location(since.is_some()));
        let selection = Selection { keyspace: None, start, end };
        let backup = backup_client::back_up_from(pd, &location, (Mode::Txn, since), selection);
        executor::timeout(COPY_TIMEOUT, Box::pin(backup)).await.ok()?.ok()
    }

    /// Replaces the keys by those of the full and the incremental backup.
    pub(in crate::sim) async fn restore(&self, pd: &str) -> Option<()> {
        for (is_incremental, existing_keys) in [(false, ExistingKeys::Replace), (true, ExistingKeys::Refuse)] {
            let location = self.location(is_incremental);
            let restore = backup_client::restore_to(pd, &location, None, existing_keys);
            executor::timeout(COPY_TIMEOUT, Box::pin(restore)).await.ok()?.ok()?;
        }
        Some(())
    }

    fn location(&self, is_incremental: bool) -> String {
        format!("{}-{is_incremental}", self.prefix)
    }
}

//! Flashbacks, backups, restores and drops of a table.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use proto::kvrpcpb as kv;

use super::{ROWS, Table, prefix};
use crate::client::call_context;
use crate::sim::backup_client::{self, Mode, Selection};
use crate::sim::workload::count;
use crate::sim::{Feature, log_backup};

const DESTROY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a prepared flashback waits for the safe point to reach it.
const GC_WAIT: Duration = Duration::from_secs(8);

impl Table {
    /// Returns the rows of one region to a past version. Nothing keeps the safe point below that version.
    pub(super) async fn flash_back(&self) {
        let (hold, version) = (self.holds().hold(), self.draw_moment());
        let races_gc = self.history.plan.has(Feature::Gc) && !self.client.one_in(3);
        if races_gc {
            // Every row of the version becomes garbage.
            let keys = self.keys_in(&self.key(0), &self.key(ROWS));
            self.commit(keys.into_iter().map(|key| (key, Some(self.draw_value()))).collect()).await;
        }
        let (start, start_ts) = (self.key(self.client.below(ROWS / 2)), self.timestamp().await);
        hold.raise(start_ts - 1);
        let (end, error) = self.prepare_flashback(&start, version, start_ts).await;
        if !error.is_empty() {
            self.check_refusal(version, &error);
        }
        let deadline = executor::now() + GC_WAIT;
        while races_gc && error.is_empty() && self.holds().safe_point() < start_ts - 1 && executor::now() < deadline {
            executor::sleep(GC_WAIT / 50).await;
        }
        let commit_ts = self.timestamp().await;
        self.client.pause(if error.is_empty() { 3000 } else { 0 }).await;
        // The second phase also follows a refusal, because an earlier attempt may have closed the region.
        let attempt = async || {
            let response = self.send_for_range((&start, &end), None, async |stub, context, cx, end_key| {
                let (context, start_key) = (Some(context), start.clone());
                let request =
                    kv::FlashbackToVersionRequest { context, start_key, end_key, version, start_ts, commit_ts };
                // A store may have opened a gap in the log, and failed before it could close that.
                let had_gap = self.has_gap.replace(true);
                let mut response = stub.kv_flashback_to_version(cx, &request).await?;
                self.has_gap.set(had_gap);
                let is_open = response.region_error.take_if(|error| error.flashback_not_prepared.is_some()).is_some();
                Ok((response.region_error, (is_open, response.error)))
            });
            response.await
        };
        let (upper, (is_open, error)) = self.retry("finish a flashback", attempt).await;
        if !error.is_empty() {
            self.check_refusal(version, &error);
        }
        let mut rows = self.rows.borrow_mut();
        for key in self.keys_in(&start, &end) {
            // The flashback writes nothing to a row that looks unchanged, so an import in doubt may still appear there.
            let is_certain = !is_open && error.is_empty() && key < upper && rows.at(&key, start_ts).len() == 1;
            let values = rows.at(&key, version);
            if is_certain && values.len() == 1 && values != rows.at(&key, start_ts) {
                self.history.feeds.expect(&key, commit_ts, values.first().cloned().flatten());
            }
            rows.record(key, commit_ts, values, is_certain);
        }
    }

    /// Closes the region of `start`. Returns the end of the table's rows in it, and the response's error.
    async fn prepare_flashback(&self, start: &Bytes, version: u64, start_ts: u64) -> (Bytes, String) {
        let end = self.key(ROWS);
        let attempt = async || {
            let response = self.send_for_range((start, &end), None, async |stub, context, cx, end_key| {
                let (context, start_key) = (Some(context), start.clone());
                let request = kv::PrepareFlashbackToVersionRequest { context, start_key, end_key, start_ts, version };
                let response = stub.kv_prepare_flashback_to_version(cx, &request).await?;
                Ok((response.region_error, response.error))
            });
            response.await
        };
        self.retry("prepare a flashback", attempt).await
    }

    /// Backs the table up, changes or deletes its rows, and restores it.
    pub(super) async fn back_up_and_restore(&self, now: u64) {
        let (location, start, end) = (format!("table-{now}"), self.key(0), self.key(ROWS));
        let keys = self.keys_in(&start, &end);
        let Ok(backup_ts) =
            backup_client::back_up(&location, Mode::Txn, Selection { keyspace: None, start, end }).await
        else {
            return;
        };
        match self.client.one_in(2) {
            true => self.write().await,
            false => self.commit(keys.iter().map(|key| (key.clone(), None)).collect()).await,
        }
        let (hold, now) = (self.holds().hold(), self.timestamp().await);
        self.has_gap.set(true);
        let has_rows = keys.iter().any(|key| self.rows.borrow().at(key, now).iter().any(Option::is_some));
        let is_interrupted = self.history.plan.has(Feature::Cancellation) && self.client.one_in(2);
        if is_interrupted {
            hold.keep();
            backup_client::interrupt_restore(&location, has_rows).await;
        }
        let restore = async || match backup_client::restore(&location, has_rows).await {
            // The first run has finished. The next reads check that.
            Err(backup_client::Error::NotEmpty(_)) if is_interrupted => Ok(()),
            Err(error @ backup_client::Error::Checksum { .. }) if !has_rows => {
                panic!("a restore is not whole: {error}")
            }
            result => result,
        };
        self.retry("restore a backup", restore).await;
        base::rare::reached("table restored");
        // No read uses a timestamp from during the restore, so the exact one does not matter.
        let (restored_ts, mut rows) = (self.timestamp().await, self.rows.borrow_mut());
        for key in keys {
            let mut values = rows.at(&key, backup_ts);
            let may_be_absent = values.remove(&None);
            rows.record(key, restored_ts, values, !may_be_absent);
        }
    }

    /// Backs the table up, changes it, and restores a random moment in place.
    pub(super) async fn roll_forward(&self, now: u64) {
        let (location, start, end) = (format!("table-{now}"), self.key(0), self.key(ROWS));
        let (keys, mut moments) = (self.keys_in(&start, &end), Vec::new());
        if backup_client::back_up(&location, Mode::Txn, Selection { keyspace: None, start, end }).await.is_err() {
            return;
        }
        for _ in 0..4 {
            match self.client.below(5) {
                0 if self.history.plan.has(Feature::Imports) => Box::pin(self.import()).await,
                1 if self.history.plan.has(Feature::Flashback) && self.number == 0 => Box::pin(self.flash_back()).await,
                _ => self.write().await,
            }
            moments.push(self.timestamp().await);
        }
        let to = moments[self.client.below(4) as usize];
        match self.client.one_in(3) {
            true => self.commit(keys.iter().map(|key| (key.clone(), None)).collect()).await,
            false => self.write().await,
        }
        if !log_backup::reaches(moments[3]).await {
            return;
        }
        let _hold = self.holds().hold();
        let has_gap = self.has_gap.replace(true);
        let excuses = log_backup::Excuses { has_gap, may_lose_history: false };
        if !self.retry("restore a moment", async || log_backup::restore(&location, to, excuses).await).await {
            return;
        }
        base::rare::reached("table restored to a moment");
        let restored_ts = self.timestamp().await;
        for key in keys {
            let values = self.rows.borrow().at(&key, to);
            self.rows.borrow_mut().record(key, restored_ts, values, true);
        }
        drop(self.scan(restored_ts, None).await);
    }

    /// Continues in a new, adjacent range, and destroys the old one.
    pub(super) async fn drop_table(&self) {
        self.history.feeds.forget(&prefix(&self.history.plan, self.number, self.generation.get()));
        count(&self.generation);
        self.rows.take();
        self.destroy_dropped().await;
    }

    /// Sends `UnsafeDestroyRange` for all earlier generations to every store, once.
    pub(in crate::sim::txn) async fn destroy_dropped(&self) {
        let [start_key, end_key] =
            [0, self.generation.get()].map(|generation| prefix(&self.history.plan, self.number, generation));
        if start_key == end_key {
            return;
        }
        let (client, request) =
            (&self.client.inner, kv::UnsafeDestroyRangeRequest { context: None, start_key, end_key });
        let stores = client.pd.store_ids().await.unwrap_or_default();
        let destroy =
            async |store| client.stub(store).await?.unsafe_destroy_range(call_context(DESTROY_TIMEOUT), &request).await;
        count(&self.history.destructions.0);
        join_all(stores.into_iter().map(destroy)).await;
        count(&self.history.destructions.1);
    }
}

//! Rolls a restored backup forward. Each key gets only its last change, all at one new timestamp, so neither their order
//! nor GC matters.

use std::cell::RefCell;

use base::TokenBucket;
use executor::Class;
use futures_util::{TryStreamExt as _, stream};

use super::Run;
use super::batch::Batch;
use super::changes::Changes;
use super::record::Record;
use crate::{Error, Result, Unit};

const BATCH_BYTES: usize = 512 << 10;

/// Some rows, and the bytes that the merge has read for them.
type Step = (Batch, u64);

fn next_batch(mut changes: Box<Changes>, ts: u64) -> Result<Option<(Step, Box<Changes>)>> {
    let (before, Changes { rows, void, .. }) = (changes.rows.unread_bytes(), &mut *changes);
    let mut batch = Batch::new(ts, (before as usize).min(BATCH_BYTES) * 5 / 4);
    while batch.count() == 0 {
        let has_more = rows.visit(BATCH_BYTES, |record| {
            let key = record.key();
            let last = void[..void.partition_point(|(range, _)| range.start <= key)].last();
            if !last
                .is_some_and(|(range, ts)| record.ts() <= *ts && base::keys::contains(&range.start, &range.end, key))
            {
                batch.push(key, record.change());
            }
        });
        if !has_more.map_err(Error::Temporary)? {
            return Ok(None);
        }
    }
    Ok(Some(((batch, before - rows.unread_bytes()), changes)))
}

impl Run<'_> {
    /// Writes the changes at `ts`, and keeps `record` at the first key that may be missing.
    pub(super) async fn replay(&self, changes: Changes, ts: u64, record: &RefCell<Record>) -> Result<()> {
        let limiter = TokenBucket::new(self.options.bytes_per_second, 0);
        self.progress.start("replaying", changes.rows.unread_bytes(), Unit::Bytes);
        let batches = stream::try_unfold(Box::new(changes), |changes| {
            executor::blocking(Class::Foreground, move || next_batch(changes, ts))
        });
        let write = async |(batch, bytes): Step| {
            executor::sleep(limiter.take(executor::now(), batch.bytes() as u64)).await;
            let mut next = 0;
            while next < batch.count() {
                next = self.cluster.retry("replay the log", async || batch.write(self.cluster, next).await).await?;
            }
            self.progress.advance(bytes);
            Ok((next as u64, Some([batch.key(next - 1), &[0]].concat().into())))
        };
        let advance = async |(count, next_key): (u64, _)| {
            let record = &mut *record.borrow_mut();
            (record.replayed_keys, record.next_key) = (record.replayed_keys + count, next_key);
            Ok(())
        };
        batches.map_ok(&write).try_buffered(self.concurrency).try_for_each(&advance).await
    }
}

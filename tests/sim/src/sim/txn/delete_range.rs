//! Key ranges that are written once and then deleted as a whole, like the data of a table that TiDB drops.
//!
//! KvDeleteRange bypasses transactions: it deletes everything in the range whenever it arrives. A range is therefore
//! never reused, just as TiDB never reuses a table id. However late a duplicate arrives, no deleted key may reappear,
//! and the adjacent range must stay intact.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::requests::{Duplicates, RpcError, RpcFaults, TxnClient, clamp_to_region};
use super::scenarios::one_pc_prewrite;
use crate::client::Route;
use crate::sim::workload::{Blocked, History, count};

const KEYS: u64 = 8;
/// Maximum attempts of a rejected request.
const ATTEMPTS: u32 = 30;
const PAUSE_MS: u64 = 500;
/// A quarter of the deletes are duplicated at once, and half are duplicated after a delay.
const RPC_FAULTS: RpcFaults =
    RpcFaults { duplicate_one_in: 4, delay_one_in: 2, delay_ms_max: u64::MAX, cancel_one_in: 0 };

/// The expected contents of all ranges of a run.
#[derive(Default)]
pub(super) struct DeleteRangeWorkload {
    present: RefCell<BTreeSet<Bytes>>,
    /// Keys whose write or delete has an unknown outcome.
    in_doubt: RefCell<BTreeSet<Bytes>>,
}

/// Returns a range's start key, which also ends the previous range. It sorts above the keys of the transactions.
fn start(range: u64) -> Bytes {
    format!("tA{range:06}").into()
}

impl DeleteRangeWorkload {
    /// Returns bounds that cover all ranges.
    pub(super) fn bounds() -> (Bytes, Bytes) {
        ("tA".into(), "tB".into())
    }

    /// Writes one range after another, and deletes the previous one each time.
    pub(super) async fn run(
        self: Rc<Self>,
        pd: String,
        delayed: Rc<Duplicates>,
        history: Rc<History>,
        stop: Rc<Cell<bool>>,
    ) {
        // The writer sends no duplicates, because a delayed one would restore deleted keys.
        let (writer, remover) =
            (TxnClient::new(&pd, 3, RpcFaults::default(), &delayed), TxnClient::new(&pd, 4, RPC_FAULTS, &delayed));
        let mut range = 0;
        while !stop.get() {
            if history.blocked.get() == Blocked::Nothing {
                range += 1;
                for number in 0..KEYS {
                    self.write(&writer, format!("tA{range:06}-{number}").into()).await;
                }
                self.remove(&remover, range - 1).await;
                self.verify(&writer).await;
            }
            writer.pause(PAUSE_MS).await;
        }
        count(&history.workers_done);
    }

    async fn write(&self, client: &TxnClient, key: Bytes) {
        self.in_doubt.borrow_mut().insert(key.clone());
        for _ in 0..ATTEMPTS {
            let Ok(start_ts) = client.timestamp().await else { return };
            let request = kv::PrewriteRequest { lock_ttl: 100, ..one_pc_prewrite(slice::from_ref(&key), start_ts) };
            let mut call = client.inner.write_call(Route::Leader);
            match client.send(&mut call, &key, &request).await {
                // An attempt may still arrive, even after the range is deleted.
                _ if call.unknown_attempts > 0 => return,
                Ok(response) if response.one_pc_commit_ts > 0 => {
                    self.in_doubt.borrow_mut().remove(&key);
                    self.present.borrow_mut().insert(key);
                    return;
                }
                Ok(_) => return,
                Err(_) => client.pause(100).await,
            }
        }
    }

    async fn remove(&self, client: &TxnClient, range: u64) {
        let (mut cursor, end) = (start(range), start(range + 1));
        let removed: Vec<Bytes> = self.present.borrow().range(cursor.clone()..end.clone()).cloned().collect();
        self.present.borrow_mut().retain(|key| !removed.contains(key));
        self.in_doubt.borrow_mut().extend(removed.iter().cloned());
        for _ in 0..ATTEMPTS {
            match remove_part(client, &cursor, &end).await {
                Ok(next) => cursor = next,
                Err(_) => client.pause(100).await,
            }
            if cursor == end {
                self.in_doubt.borrow_mut().retain(|key| !removed.contains(key));
                return;
            }
        }
    }

    /// Scans all ranges and checks their contents, unless the scan fails.
    async fn verify(&self, client: &TxnClient) {
        let Ok(ts) = client.timestamp().await else { return };
        let (start, end) = DeleteRangeWorkload::bounds();
        if let Ok(found) = client.scan(&start, &end, ts).await
            && let Err(violation) = self.check(&found)
        {
            panic!("{violation}");
        }
    }

    /// Compares a scan of all ranges with the expected contents.
    ///
    /// # Errors
    /// Names a key that was lost or has reappeared.
    pub(super) fn check(&self, found: &[(Bytes, Bytes)]) -> Result<(), String> {
        let found: BTreeSet<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
        let (present, in_doubt) = (self.present.borrow(), self.in_doubt.borrow());
        if let Some(lost) = present.difference(&found).next() {
            return Err(format!("{lost:?} is missing although its range was not deleted"));
        }
        match found.iter().find(|key| !present.contains(*key) && !in_doubt.contains(*key)) {
            Some(resurrected) => Err(format!("{resurrected:?} exists although its range was deleted")),
            None => Ok(()),
        }
    }
}

/// Deletes the part of `[cursor, end)` that is in `cursor`'s region. Returns the end of that part.
pub(super) async fn remove_part(client: &TxnClient, cursor: &Bytes, end: &Bytes) -> Result<Bytes, RpcError> {
    let cached = client.locate(cursor).await?;
    let upper = clamp_to_region(&cached, end)?;
    let request = kv::DeleteRangeRequest { start_key: cursor.clone(), end_key: upper.clone(), ..Default::default() };
    match client.send_to_region(cached, cursor, &request).await? {
        response if response.error.is_empty() => Ok(upper),
        response => Err(RpcError::Rejected(response.error)),
    }
}

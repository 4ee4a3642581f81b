//! The transactional commands at the core of their region. What they mean is in `mvcc`; here they get their latches,
//! their view and their place in the log.
//!
//! ```text
//!  latches ─▶ lease, max_ts, snapshot ─▶ command ─▶ locks into memory ─▶ one raft entry ─▶ applied ─▶ answer
//!                  (one moment)        (perhaps on      (one moment,
//!                                       a helper)        nothing read)
//! ```
//!
//! Pessimistic locks stay in memory, most of the time (`core/pessimistic.rs`): then there is no entry.

mod commands;
pub(crate) mod concurrency_manager;
mod fault;
mod flashback;
mod gc_horizon;
mod pessimistic_lock;
mod pipelined_dml;
mod propose;
mod read;
mod replica_read;
mod resolved_ts;
mod response;
mod scheduler;
mod stale_read;
pub(crate) mod waiter_manager;

pub(super) use stale_read::StaleReads;

use base::RegionId;
use bytes::Bytes;
use mvcc::Modify;
use mvcc::txn::{ReadOptions, Reader, TimeStamp, TxnError, key};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::LocalFuture;
use proto::shallow::tag;

use crate::request::Request;
use crate::response::{Outcome, Refusal};
use crate::{command, raw};
use engine::{RegionView, Tier};
use shard::{Answered, ApiMode, PlantedFault, RegionError, RegionRead};

/// Longest key in its encoded form (`storage.max-key-size` of TiKV).
const KEY_BYTES_MAX: usize = 8 << 10;

/// Entries that a command looks at on the core.
const STEPS_ON_CORE: u64 = 2048;

/// Serves one encoded request on this core.
pub(super) fn execute(r: Request, number: u32, body: Bytes) -> LocalFuture<Answered> {
    match number {
        tag::GET => r.serve(number, body, async |r, m: kv::GetRequest| r.kv_get(m).await),
        tag::BATCH_GET => r.serve(number, body, async |r, m| r.kv_batch_get(m).await),
        tag::SCAN => r.serve(number, body, async |r, m| r.kv_scan(m).await),
        tag::SCAN_LOCK => r.serve(number, body, async |r, m| r.kv_scan_lock(m).await),
        tag::PREWRITE => r.serve(number, body, async |r, m| r.kv_prewrite(m).await),
        tag::COMMIT => r.serve(number, body, async |r, m| r.kv_commit(m).await),
        tag::CLEANUP => r.serve(number, body, async |r, m| r.kv_cleanup(m).await),
        tag::BATCH_ROLLBACK => r.serve(number, body, async |r, m| r.kv_batch_rollback(m).await),
        tag::RESOLVE_LOCK => r.serve(number, body, async |r, m| r.kv_resolve_lock(m).await),
        tag::CHECK_TXN_STATUS => r.serve(number, body, async |r, m| r.kv_check_txn_status(m).await),
        tag::TXN_HEART_BEAT => r.serve(number, body, async |r, m| r.kv_heart_beat(m).await),
        tag::CHECK_SECONDARY_LOCKS => r.serve(number, body, async |r, m| r.kv_check_secondary_locks(m).await),
        tag::PESSIMISTIC_LOCK => r.serve(number, body, async |r, m| r.kv_pessimistic_lock(m).await),
        tag::PESSIMISTIC_ROLLBACK => r.serve(number, body, async |r, m| r.kv_pessimistic_rollback(m).await),
        tag::FLUSH => r.serve(number, body, async |r, m| r.kv_flush(m).await),
        tag::BUFFER_BATCH_GET => r.serve(number, body, async |r, m| r.kv_buffer_batch_get(m).await),
        tag::BROADCAST_TXN_STATUS => r.serve(number, body, async |r, m| r.broadcast_txn_status(m).await),
        tag::PREPARE_FLASHBACK_TO_VERSION => r.serve(number, body, async |r, m| r.kv_prepare_flashback(m).await),
        tag::FLASHBACK_TO_VERSION => r.serve(number, body, async |r, m| r.kv_flashback(m).await),
        tag::DELETE_RANGE => r.serve(number, body, async |r, m| r.kv_delete_range(m).await),
        command::READ_INDEX => r.serve(number, body, async |r, m| r.read_index(m).await),
        command::MVCC_GET_BY_KEY => r.serve(number, body, async |r, m| r.mvcc_get_by_key(m).await),
        command::MVCC_GET_BY_START_TS => r.serve(number, body, async |r, m| r.mvcc_get_by_start_ts(m).await),
        _ => raw::execute(r, number, body),
    }
}

impl From<TxnError> for Refusal {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Read(error) => error.into(),
            error => Refusal::Key(Box::new(error.key_error())),
        }
    }
}

impl Request {
    /// Checks the API version and the mode byte of every key, for reads and for commands that take locks.
    fn check_txn<'a>(&self, context: &Context, keys: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
        let storage = self.storage_version();
        let asked = kv::ApiVersion::try_from(context.api_version).ok();
        let modes: &[u8] = match (self.service.host.node.api, asked) {
            (ApiMode::V1, Some(kv::ApiVersion::V1)) => &[],
            (ApiMode::V2, Some(kv::ApiVersion::V2)) => b"x",
            (ApiMode::V2, Some(kv::ApiVersion::V1)) => b"mt",
            _ => {
                let asked = asked.map_or("unknown", |version| version.as_str_name());
                return Err(Refusal::Request(format!(
                    "ApiVersionNotMatched: storage_api_version: {storage}, req_api_version: {asked}"
                )));
            }
        };
        for key in keys {
            if !modes.is_empty() && !key.first().is_some_and(|mode| modes.contains(mode)) {
                let key = shard::hex(key);
                return Err(Refusal::Request(format!(
                    "InvalidKeyMode: command: txn, storage_api_version: {storage}, key: {key}"
                )));
            }
        }
        Ok(())
    }

    /// The check for commands that end or inspect a transaction. A store of API V2 serves them for keys of any mode, because a
    /// garbage collector without a keyspace resolves the locks of all keyspaces.
    fn check_txn_api(&self, context: &Context) -> Outcome<()> {
        self.check_txn(context, [])
    }

    /// A range of API V2 must lie within one mode byte.
    fn check_txn_range(&self, context: &Context, start: &Bytes, end: &Bytes) -> Outcome<()> {
        self.check_txn(context, [])?;
        if self.service.host.node.api != ApiMode::V2 {
            return Ok(());
        }
        let modes: &[u8] = if context.api_version == kv::ApiVersion::V2 as i32 { b"x" } else { b"mt" };
        let is_inside = modes.iter().any(|mode| {
            start.first() == Some(mode) && (end.first() == Some(mode) || end[..] == [mode.saturating_add(1)])
        });
        if is_inside {
            return Ok(());
        }
        let (start, end) = (shard::hex(start), shard::hex(end));
        Err(Refusal::Request(format!("InvalidKeyRangeMode: command: txn, range: ({start}, {end})")))
    }

    /// Whether keys are in the region that was read; the epoch has said so already.
    fn check_inside<'a>(&self, read: &RegionRead, encoded: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
        for key in encoded {
            if !base::keys::contains(&read.region.start_key, &read.region.end_key, key) {
                let (key, region) = (key.to_vec(), Box::new((*read.region).clone()));
                return Err(RegionError::KeyNotInRegion { key, region }.into());
            }
        }
        Ok(())
    }

    /// How a request of this `context` reads at `ts`.
    fn options(&self, context: &Context, ts: u64) -> ReadOptions {
        ReadOptions { fates: self.service.fates.borrow().clone(), ..ReadOptions::of(context, ts) }
    }

    /// A view for a read of `ranges`. From this moment on no transaction commits at or below its timestamp of its own
    /// choice; the caller looks at the locks in memory before it awaits anything.
    async fn view_at(
        &mut self,
        context: &Context,
        options: &ReadOptions,
        ranges: impl FnOnce() -> Vec<kv::KeyRange>,
    ) -> Outcome<RegionRead> {
        let service = self.service.clone();
        self.admit_read(context, options.ts).await?;
        let beside = match (context.stale_read, context.replica_read) {
            (true, _) => self.view_of_past(context, options, ranges).await?,
            (false, true) => self.view_beside_leader(context, options, ranges()).await?,
            (false, false) => None,
        };
        if let Some(read) = beside {
            return Ok(read);
        }
        let read = self.view_of_leader_at(context, options.ts).await?.1;
        if !self.is_planted(context, PlantedFault::ReadsLeaveMaxTs) {
            service.memory.read_at(options.ts);
        }
        Ok(read)
    }

    /// Notes what a scan looked at for what it found: regions with much garbage are collected first.
    fn note_stepped(&self, context: &Context, stepped: u64, found: u64) {
        if let Ok(shard) = self.service.host.local(RegionId(context.region_id)) {
            shard.note_stepped(RegionId(context.region_id), stepped, found);
        }
    }

    fn note_found(&mut self, context: &Context, keys: u64, bytes: u64) {
        self.ledger.keys += keys;
        self.ledger.bytes += bytes;
        if let Ok(shard) = self.service.host.local(RegionId(context.region_id)) {
            shard.note_read(RegionId(context.region_id), keys, bytes);
        }
    }
}

/// A reader that does not hold the core for long: what takes many steps goes on on a helper, as what is not in memory does.
fn reader(view: &RegionView) -> Reader<'_, RegionView> {
    match view.tier() {
        Tier::Cache => Reader::limited(view, STEPS_ON_CORE),
        Tier::Disk => Reader::new(view),
    }
}

fn encode_all<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    keys.into_iter().map(|user_key| key::encode(user_key)).collect()
}

/// The ranges that hold one key each.
fn ranges_of<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<kv::KeyRange> {
    let range = |key: &Bytes| kv::KeyRange { start_key: key.clone(), end_key: [&key[..], &[0]].concat().into() };
    keys.into_iter().map(range).collect()
}

/// Longer keys are not stored. Reads and rollbacks find them absent.
fn check_length(key: &Bytes) -> Outcome<()> {
    let size = base::codec::memcomparable_len(key.len());
    if size > KEY_BYTES_MAX {
        return Err(Refusal::Request(format!("max key size exceeded, size: {size}, limit: {KEY_BYTES_MAX}")));
    }
    Ok(())
}

/// Whether a change is on a key that [`check_length`] lets pass. A rollback record on any other would guard against nothing.
fn is_storable(change: &Modify) -> bool {
    !matches!(change, Modify::Put { key, .. } if key.len() > KEY_BYTES_MAX + size_of::<TimeStamp>())
}

//! Transactional commands. The `mvcc` crate defines their semantics; this module supplies latches, snapshots and
//! replication.
//!
//! ```text
//!  latches ─▶ lease, max_ts, snapshot ─▶ command ─▶ memory locks ─▶ one Raft entry ─▶ applied ─▶ response
//!               (no await between)     (may run in   (no await since
//!                                       the pool)     reading max_ts)
//! ```
//!
//! Most pessimistic locks stay in the leader's memory and need no Raft entry.

pub(crate) mod commands;
pub(crate) mod coprocessor;
mod coprocessor_pool;
pub(crate) mod delete_range;
mod fault;
mod finish;
pub(crate) mod flashback;
mod full_disk;
mod gc_horizon;
mod get_group;
pub(crate) mod index_lookup;
mod late_commit;
mod max_ts;
mod outcomes;
pub(crate) mod pessimistic_lock;
pub(crate) mod pipelined_dml;
mod propose;
pub(crate) mod read;
pub(crate) mod replica_read;
mod resolve_hibernating;
mod resolved_ts;
mod response;
mod scheduler;
mod stale_read;
mod timestamps;

pub(super) use get_group::TxnGetGroup;
pub(super) use replica_read::request_read_index;

use self::fault::has_bug;
use self::replica_read::replica_snapshot;
use self::stale_read::{admit_read, stale_snapshot};
use base::RegionId;
use bytes::Bytes;
use mvcc::Modify;
use mvcc::txn::{ReadOptions, Reader, TimeStamp, TxnError, key};
use proto::kvrpcpb::{self as kv, Context};

use crate::request::{BYTES_PER_POOL_JOB, Request};
use crate::types::response::{CommandError, Outcome};
use crate::types::response_quota::{COUNTED_MIN, RESPONSE_BYTES_MAX};
use engine::{RegionView, Tier};
use shard::{ApiMode, InjectedBug, RegionError, RegionRead};

/// Entries that a command may visit on the core before it moves to the blocking pool.
const STEPS_ON_CORE: u64 = 2048;

impl From<TxnError> for CommandError {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Read(error) => error.into(),
            error => CommandError::Key(Box::new(error.key_error())),
        }
    }
}

/// Checks the API version and the isolation level, for reads and for commands that take locks. Under API V2, also
/// checks the mode (first byte) of every key: `x` in a V2 request, and TiDB's `m` or `t` in a V1 request.
fn check_txn<'a>(request: &Request, context: &Context, keys: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
    check_isolation(context)?;
    let storage = request.storage_version();
    let requested = kv::ApiVersion::try_from(context.api_version).ok();
    let modes: &[u8] = match (request.service.host.node.api, requested) {
        (ApiMode::V1, Some(kv::ApiVersion::V1)) => &[],
        (ApiMode::V2, Some(kv::ApiVersion::V2)) => b"x",
        (ApiMode::V2, Some(kv::ApiVersion::V1)) => b"mt",
        _ => {
            let requested = requested.map_or("unknown", |version| version.as_str_name());
            return Err(CommandError::Request(format!(
                "ApiVersionNotMatched: storage_api_version: {storage}, req_api_version: {requested}"
            )));
        }
    };
    for key in keys {
        if !modes.is_empty() && !key.first().is_some_and(|mode| modes.contains(mode)) {
            let key = shard::hex(key);
            return Err(CommandError::Request(format!(
                "InvalidKeyMode: command: txn, storage_api_version: {storage}, key: {key}"
            )));
        }
    }
    Ok(())
}

/// Checks only the API version, for commands that finish or inspect a transaction. Under API V2 they accept keys of
/// any mode, because a GC worker without a keyspace resolves the locks of all keyspaces.
fn check_txn_api(request: &Request, context: &Context) -> Outcome<()> {
    check_txn(request, context, [])
}

/// Under API V2, checks that both bounds lie within one key mode.
fn check_txn_range(request: &Request, context: &Context, start: &Bytes, end: &Bytes) -> Outcome<()> {
    check_txn(request, context, [])?;
    if request.service.host.node.api != ApiMode::V2 {
        return Ok(());
    }
    let modes: &[u8] = if context.api_version == kv::ApiVersion::V2 as i32 { b"x" } else { b"mt" };
    if modes.iter().any(|mode| base::keyspace::is_within_mode(*mode, start, end)) {
        return Ok(());
    }
    let (start, end) = (shard::hex(start), shard::hex(end));
    Err(CommandError::Request(format!("InvalidKeyRangeMode: command: txn, range: ({start}, {end})")))
}

/// Checks that the encoded keys lie within the region. A matching epoch normally implies this.
fn check_inside(
    request: &Request,
    read: &RegionRead,
    encoded: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Outcome<()> {
    for key in encoded {
        let key = key.as_ref();
        if !base::keys::contains(&read.region.start_key, &read.region.end_key, key) {
            let (key, region) = (key.to_vec(), Box::new((*read.region).clone()));
            return Err(RegionError::KeyNotInRegion { key, region }.into());
        }
        request.sample_key(read, || key);
    }
    Ok(())
}

fn check_length(request: &Request, user_key: &Bytes) -> Outcome<()> {
    request.check_key_size(base::codec::memcomparable_len(user_key.len()))
}

fn read_options(request: &Request, context: &Context, ts: u64) -> ReadOptions {
    let status_cache = request.service.txn_statuses.borrow().clone();
    ReadOptions { status_cache, ..ReadOptions::from_context(context, request.read_ts(TimeStamp(ts)).0) }
}

/// Takes a snapshot for a read of `ranges`. Afterwards no async commit or 1PC gets a commit timestamp at or below
/// the read's. The caller must check the memory locks before its next await.
async fn snapshot_at(
    request: &mut Request,
    context: &Context,
    options: &ReadOptions,
    ranges: impl FnOnce() -> Vec<kv::KeyRange>,
) -> Outcome<RegionRead> {
    request.wait_until_readable(context, options.ts).await?;
    let read = any_snapshot_at(request, context, options, ranges).await?;
    // A rewind may have begun meanwhile.
    request.check_readable(context, options.ts).map(|()| read)
}

/// Like [`snapshot_at`], also for a timestamp at which a standby lacks data.
async fn any_snapshot_at(
    request: &mut Request,
    context: &Context,
    options: &ReadOptions,
    ranges: impl FnOnce() -> Vec<kv::KeyRange>,
) -> Outcome<RegionRead> {
    let service = request.service.clone();
    admit_read(request, context, options.ts).await?;
    let follower_read = match (context.stale_read, context.replica_read) {
        (true, _) => stale_snapshot(request, context, options, ranges).await?,
        (false, true) => replica_snapshot(request, context, options, ranges()).await?,
        (false, false) => None,
    };
    if let Some(read) = follower_read {
        return Ok(read);
    }
    let read = request.leader_snapshot_at(context, options.ts).await?.1;
    if !has_bug(request, context, InjectedBug::ReadSkipsMaxTsUpdate) {
        service.concurrency.update_max_ts(options.ts);
    }
    Ok(read)
}

/// Records how many entries a read visited for its `found` results. Many entries per result indicate old versions,
/// and GC starts with the regions that have the most.
fn record_visited(request: &Request, context: &Context, entries_visited: u64, found: u64) {
    if let Ok(shard) = request.service.host.local(RegionId(context.region_id)) {
        shard::gc::record_scan(&shard, RegionId(context.region_id), entries_visited, found);
    }
}

fn record_keys_read(request: &mut Request, context: &Context, keys: u64, bytes: u64) {
    request.tracker.keys += keys;
    request.tracker.bytes += bytes;
    request.account.charge_read(keys, bytes);
    if let Ok(shard) = request.service.host.local(RegionId(context.region_id)) {
        shard.record_read(RegionId(context.region_id), keys, bytes);
    }
}

/// Returns a reader that cannot block the core. On the core, it reports a cache miss after `STEPS_ON_CORE` entries, so
/// that the caller repeats the read in the blocking pool.
fn reader(view: &RegionView) -> Reader<'_, RegionView> {
    match view.tier() {
        Tier::Cache => Reader::limited(view, STEPS_ON_CORE),
        Tier::Disk => Reader::new(view),
    }
}

fn encode_all<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    keys.into_iter().map(|user_key| key::encode(user_key)).collect()
}

/// Returns ranges that cover the user keys.
fn ranges_of(keys: &[Bytes]) -> Vec<kv::KeyRange> {
    let range = |key: &Bytes| kv::KeyRange { start_key: key.clone(), end_key: [&key[..], &[0]].concat().into() };
    replica_read::ranges_to_check(keys.iter().map(range))
}

/// Refuses an unknown isolation level, which prost would take for snapshot isolation.
fn check_isolation(context: &Context) -> Outcome<()> {
    match kv::IsolationLevel::is_valid(context.isolation_level) {
        true => Ok(()),
        false => Err(CommandError::Request(format!("unknown isolation level {}", context.isolation_level))),
    }
}

/// Returns whether a client has left a timestamp out, or has given a Unix time in seconds, milliseconds or microseconds.
/// As timestamps, those lie before 1972.
fn is_no_timestamp(ts: u64) -> bool {
    matches!(ts, 0 | 1_000_000_000..10_000_000_000_000_000)
}

/// Refuses what [is no timestamp](is_no_timestamp). Such a transaction would see no data, and could count as another.
fn check_is_set(field: &str, ts: u64) -> Outcome<()> {
    match is_no_timestamp(ts) {
        true => Err(CommandError::Request(format!("{field} is {ts}; set it to a timestamp from PD"))),
        false => Ok(()),
    }
}

/// Checks that some node could accept a primary key. Each lock of the transaction stores a copy of it.
fn check_primary(user_key: &[u8]) -> Outcome<()> {
    let (size, limit) = (user_key.len(), shard::KeyLimit::BYTES_MAX);
    if size > limit {
        return Err(CommandError::Request(format!(
            "max key size exceeded by the primary, size: {size}, limit: {limit}"
        )));
    }
    Ok(())
}

/// Returns the memory to reserve for the copies of `primary` in `locks`, or 0 if the request's own charge covers them.
/// Refuses copies that are far too large for an entry, before they take that memory.
fn lock_bytes(request: &Request, context: &Option<Context>, primary: &[u8], locks: &[kv::Mutation]) -> Outcome<u64> {
    let Some(context) = context.as_ref().filter(|_| primary.len() * locks.len() > COUNTED_MIN) else { return Ok(0) };
    let is_locked = |mutation: &&kv::Mutation| mutation.op() != kv::Op::CheckNotExists;
    let (region, entry_bytes) =
        (RegionId(context.region_id), (primary.len() * locks.iter().filter(is_locked).count()) as u64);
    if entry_bytes > BYTES_PER_POOL_JOB && entry_bytes > 2 * request.shard(context)?.ctx.config.entry_max_bytes {
        return Err(RegionError::EntryTooLarge { region, entry_bytes }.into());
    }
    if entry_bytes <= 2 * request.body_bytes as u64 {
        return Ok(0);
    }
    // The plan and its entry each have the locks.
    Ok((2 * entry_bytes).min(RESPONSE_BYTES_MAX))
}

/// Returns whether any node could accept a change's key. A rollback record on a longer key would protect nothing.
fn is_storable(change: &Modify) -> bool {
    !matches!(change, Modify::Put { key, .. } if key.len() > shard::KeyLimit::BYTES_MAX + size_of::<TimeStamp>())
}

//! `KvFlush` and `KvBufferBatchGet`: pipelined transactions, which are too large for the client's memory.
//!
//! The client flushes its write buffer as locks whenever it is full, and reads flushed keys back from the locks. A key
//! may appear in several flushes. Each flush has a generation, so that a late one does not undo a newer one. The
//! transaction finally commits like any other.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::prewrite::{must_not_exist, prewrite_generation};
use crate::txn::{LockKind, Planned, Reader, TimeStamp, TxnError, key};
use crate::{ReadError, ReadView};

/// Returns the timestamp that the request raises `max_ts` to.
pub fn flush_read_ts(request: &kv::FlushRequest) -> TimeStamp {
    let checks_absence = request.mutations.iter().any(|mutation| must_not_exist(mutation.op()));
    if checks_absence { TimeStamp(request.start_ts) } else { TimeStamp::ZERO }
}

/// Writes the locks of one flush atomically. Keys that a later generation has written stay unchanged.
///
/// # Errors
/// [`TxnError::Invalid`] for generation 0, [`TxnError::Read`]. Key errors are in the response, as for a prewrite.
pub fn flush<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::FlushRequest,
) -> Result<Planned<kv::FlushResponse>, TxnError> {
    if request.generation == 0 {
        return Err(TxnError::Invalid("generation should be greater than 0 for Flush requests".into()));
    }
    let prewrite = kv::PrewriteRequest {
        context: request.context.clone(),
        mutations: request.mutations.clone(),
        primary_lock: request.primary_key.clone(),
        start_version: request.start_ts,
        lock_ttl: request.lock_ttl,
        // The size is unknown. The maximum makes lock resolution scan the whole region.
        txn_size: u64::MAX,
        // Readers can push `min_commit_ts` only if it is not zero.
        min_commit_ts: request.min_commit_ts.max(TimeStamp(request.start_ts).next().0),
        assertion_level: request.assertion_level,
        ..Default::default()
    };
    let Planned { plan, response } =
        prewrite_generation(reader, &prewrite, request.generation)?.finish(TimeStamp::ZERO);
    Ok(Planned { plan, response: kv::FlushResponse { errors: response.errors, ..Default::default() } })
}

/// Returns the value that a transaction has flushed for a key. A delete is an empty value.
///
/// Cost: a point read, and one more for a long value.
pub fn buffer_get<V: ReadView>(
    reader: &Reader<'_, V>,
    user_key: &Bytes,
    start_ts: TimeStamp,
) -> Result<Option<Bytes>, ReadError> {
    let encoded = key::encode(user_key);
    let Some(lock) = reader.lock(&encoded)?.filter(|lock| lock.start_ts == start_ts) else { return Ok(None) };
    match lock.kind {
        LockKind::Put => reader.value(&encoded, lock.short_value.as_ref(), start_ts).map(Some),
        LockKind::Delete => Ok(Some(Bytes::new())),
        LockKind::Lock | LockKind::Pessimistic => Ok(None),
    }
}

//! The table of transactional commands. `raw` has its own.

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::rpc::LocalFuture;
use proto::shallow::tag;
use shard::RemoteResponse;

use crate::raw;
use crate::request::Request;
use crate::types::command;

/// Serves one encoded request on this core.
pub(super) fn execute(r: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    match tag {
        tag::GET => r.serve(tag, body, async |r, m: kv::GetRequest| r.kv_get(m).await),
        tag::BATCH_GET => r.serve(tag, body, async |r, m| r.kv_batch_get(m).await),
        tag::SCAN => r.serve(tag, body, async |r, m| r.kv_scan(m).await),
        tag::COPROCESSOR => r.serve(tag, body, async |r, m| r.coprocess(m).await),
        tag::SCAN_LOCK => r.serve(tag, body, async |r, m| r.kv_scan_lock(m).await),
        tag::PREWRITE => r.serve(tag, body, async |r, m| r.kv_prewrite(m).await),
        tag::COMMIT => r.serve(tag, body, async |r, m| r.kv_commit(m).await),
        tag::CLEANUP => r.serve(tag, body, async |r, m| r.kv_cleanup(m).await),
        tag::BATCH_ROLLBACK => r.serve(tag, body, async |r, m| r.kv_batch_rollback(m).await),
        tag::RESOLVE_LOCK => r.serve(tag, body, async |r, m| r.kv_resolve_lock(m).await),
        tag::CHECK_TXN_STATUS => r.serve(tag, body, async |r, m| r.kv_check_txn_status(m).await),
        tag::TXN_HEART_BEAT => r.serve(tag, body, async |r, m| r.kv_heart_beat(m).await),
        tag::CHECK_SECONDARY_LOCKS => r.serve(tag, body, async |r, m| r.kv_check_secondary_locks(m).await),
        tag::PESSIMISTIC_LOCK => r.serve(tag, body, async |r, m| r.kv_pessimistic_lock(m).await),
        tag::PESSIMISTIC_ROLLBACK => r.serve(tag, body, async |r, m| r.kv_pessimistic_rollback(m).await),
        tag::FLUSH => r.serve(tag, body, async |r, m| r.kv_flush(m).await),
        tag::BUFFER_BATCH_GET => r.serve(tag, body, async |r, m| r.kv_buffer_batch_get(m).await),
        tag::BROADCAST_TXN_STATUS => r.serve(tag, body, async |r, m| r.broadcast_txn_status(m).await),
        tag::PREPARE_FLASHBACK_TO_VERSION => r.serve(tag, body, async |r, m| r.kv_prepare_flashback(m).await),
        tag::FLASHBACK_TO_VERSION => r.serve(tag, body, async |r, m| r.kv_flashback(m).await),
        tag::DELETE_RANGE => r.serve(tag, body, async |r, m| r.kv_delete_range(m).await),
        command::LOOK_UP_ROWS => r.serve(tag, body, async |r, m| r.look_up_rows(m).await),
        command::READ_INDEX => r.serve(tag, body, async |r, m| r.read_index(m).await),
        command::MVCC_GET_BY_KEY => r.serve(tag, body, async |r, m| r.mvcc_get_by_key(m).await),
        command::MVCC_GET_BY_START_TS => r.serve(tag, body, async |r, m| r.mvcc_get_by_start_ts(m).await),
        _ => raw::execute(r, tag, body),
    }
}

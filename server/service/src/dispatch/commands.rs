//! The table of transactional commands. `raw` has its own.

use bytes::Bytes;
use proto::rpc::LocalFuture;
use proto::shallow::tag;
use shard::RemoteResponse;

use super::store_batch::coprocess;
use crate::raw;
use crate::request::Request;
use crate::split::split_region;
use crate::txn::commands::{
    kv_batch_rollback, kv_check_secondary_locks, kv_check_txn_status, kv_cleanup, kv_commit, kv_heart_beat,
    kv_pessimistic_rollback, kv_prewrite, kv_resolve_lock,
};
use crate::txn::delete_range::kv_delete_range;
use crate::txn::flashback::{kv_flashback, kv_prepare_flashback};
use crate::txn::index_lookup::look_up_rows;
use crate::txn::pessimistic_lock::kv_pessimistic_lock;
use crate::txn::pipelined_dml::{broadcast_txn_status, kv_buffer_batch_get, kv_flush};
use crate::txn::read::{kv_batch_get, kv_get, kv_scan, kv_scan_lock, mvcc_get_by_key, mvcc_get_by_start_ts};
use crate::txn::replica_read::read_index;
use crate::types::command;

/// Serves one encoded request on this core.
pub(super) fn execute(r: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    match tag {
        tag::GET => r.serve(tag, body, kv_get),
        tag::BATCH_GET => r.serve(tag, body, kv_batch_get),
        tag::SCAN => r.serve(tag, body, kv_scan),
        tag::COPROCESSOR => r.serve(tag, body, coprocess),
        tag::SCAN_LOCK => r.serve(tag, body, kv_scan_lock),
        tag::PREWRITE => r.serve(tag, body, kv_prewrite),
        tag::COMMIT => r.serve(tag, body, kv_commit),
        tag::CLEANUP => r.serve(tag, body, kv_cleanup),
        tag::BATCH_ROLLBACK => r.serve(tag, body, kv_batch_rollback),
        tag::RESOLVE_LOCK => r.serve(tag, body, kv_resolve_lock),
        tag::CHECK_TXN_STATUS => r.serve(tag, body, kv_check_txn_status),
        tag::TXN_HEART_BEAT => r.serve(tag, body, kv_heart_beat),
        tag::CHECK_SECONDARY_LOCKS => r.serve(tag, body, kv_check_secondary_locks),
        tag::PESSIMISTIC_LOCK => r.serve(tag, body, kv_pessimistic_lock),
        tag::PESSIMISTIC_ROLLBACK => r.serve(tag, body, kv_pessimistic_rollback),
        tag::FLUSH => r.serve(tag, body, kv_flush),
        tag::BUFFER_BATCH_GET => r.serve(tag, body, kv_buffer_batch_get),
        tag::BROADCAST_TXN_STATUS => r.serve(tag, body, broadcast_txn_status),
        tag::PREPARE_FLASHBACK_TO_VERSION => r.serve(tag, body, kv_prepare_flashback),
        tag::FLASHBACK_TO_VERSION => r.serve(tag, body, kv_flashback),
        tag::DELETE_RANGE => r.serve(tag, body, kv_delete_range),
        command::LOOK_UP_ROWS => r.serve(tag, body, look_up_rows),
        command::READ_INDEX => r.serve(tag, body, read_index),
        command::MVCC_GET_BY_KEY => r.serve(tag, body, mvcc_get_by_key),
        command::MVCC_GET_BY_START_TS => r.serve(tag, body, mvcc_get_by_start_ts),
        command::SPLIT_REGION => r.serve(tag, body, split_region),
        _ => raw::execute(r, tag, body),
    }
}

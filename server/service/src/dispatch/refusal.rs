//! The responses to commands that authorization refuses. Each has the form that stock clients return as an error.
//!
//! client-go retries most region errors, takes a failed call for a dead store, and ignores the errors in the pairs of a
//! raw response and in a checksum.

use bytes::Bytes;
use net::Refusal;
use proto::rpc::Status;
use proto::shallow::tag;
use proto::{coprocessor, kvrpcpb as kv};
use shard::RegionError;

use crate::types::response::{ErrorResponse, encode_region_error, list_failure};
use crate::types::{command, errors};

/// Returns the response, or the status for a command whose response has no place for an error.
pub(super) fn response(tag: u32, refusal: Refusal) -> Result<Bytes, Status> {
    fn error<R: ErrorResponse>(message: String) -> Bytes {
        R::read(message).encode_with(&[]).into()
    }
    let encode: fn(String) -> Bytes = match tag {
        tag::RAW_GET => error::<kv::RawGetResponse>,
        tag::RAW_BATCH_GET => error::<kv::RawBatchGetResponse>,
        tag::RAW_SCAN => error::<kv::RawScanResponse>,
        tag::RAW_BATCH_SCAN => error::<kv::RawBatchScanResponse>,
        tag::RAW_PUT => error::<kv::RawPutResponse>,
        tag::RAW_BATCH_PUT => error::<kv::RawBatchPutResponse>,
        tag::RAW_DELETE => error::<kv::RawDeleteResponse>,
        tag::RAW_BATCH_DELETE => error::<kv::RawBatchDeleteResponse>,
        tag::RAW_DELETE_RANGE => error::<kv::RawDeleteRangeResponse>,
        tag::RAW_COPROCESSOR => error::<kv::RawCoprocessorResponse>,
        command::RAW_GET_KEY_TTL => error::<kv::RawGetKeyTtlResponse>,
        command::RAW_COMPARE_AND_SWAP => error::<kv::RawCasResponse>,
        command::RAW_CHECKSUM => |message| proto::rpc::encode(&list_failure::<kv::RawChecksumResponse>(message)),
        command::SPLIT_REGION => |message| proto::rpc::encode(&list_failure::<kv::SplitRegionResponse>(message)),
        tag::GET => error::<kv::GetResponse>,
        tag::BATCH_GET => error::<kv::BatchGetResponse>,
        tag::SCAN => error::<kv::ScanResponse>,
        tag::COPROCESSOR => error::<coprocessor::Response>,
        tag::BUFFER_BATCH_GET => error::<kv::BufferBatchGetResponse>,
        tag::PREWRITE => error::<kv::PrewriteResponse>,
        tag::PESSIMISTIC_LOCK => error::<kv::PessimisticLockResponse>,
        tag::FLUSH => error::<kv::FlushResponse>,
        tag::TXN_HEART_BEAT => error::<kv::TxnHeartBeatResponse>,
        tag::COMMIT => error::<kv::CommitResponse>,
        tag::BATCH_ROLLBACK => error::<kv::BatchRollbackResponse>,
        tag::DELETE_RANGE => error::<kv::DeleteRangeResponse>,
        tag::SCAN_LOCK => error::<kv::ScanLockResponse>,
        tag::CLEANUP => error::<kv::CleanupResponse>,
        tag::RESOLVE_LOCK => error::<kv::ResolveLockResponse>,
        tag::PESSIMISTIC_ROLLBACK => error::<kv::PessimisticRollbackResponse>,
        tag::CHECK_TXN_STATUS => error::<kv::CheckTxnStatusResponse>,
        tag::CHECK_SECONDARY_LOCKS => error::<kv::CheckSecondaryLocksResponse>,
        tag::PREPARE_FLASHBACK_TO_VERSION => error::<kv::PrepareFlashbackToVersionResponse>,
        tag::FLASHBACK_TO_VERSION => error::<kv::FlashbackToVersionResponse>,
        command::MVCC_GET_BY_KEY => error::<kv::MvccGetByKeyResponse>,
        _ => return Err(refusal.into()),
    };
    Ok(if refusal.is_temporary { busy(tag, refusal.message) } else { encode(refusal.message) })
}

/// Returns a response after which the client retries.
pub(super) fn busy(tag: u32, reason: String) -> Bytes {
    encode_region_error(tag, &errors::region_error(RegionError::ServerIsBusy { reason, backoff_ms: 100 }))
}

//! Responses to writes that may or may not be applied. Each form is chosen for how TiKV's clients handle it.
//!
//! | command | response | clients |
//! |---|---|---|
//! | raw writes, `KvDeleteRange` | the `error` text | return the text and do not retry |
//! | `KvCommit`, an async or one-phase `KvPrewrite` | a failed call | retry; client-go reports "undetermined" unless a retry decides |
//! | all others | `StaleCommand` | retry, which is safe and decides no transaction |
//!
//! `errorpb.UndeterminedResult` is unsuitable: client-rust, older client-go and every client-go raw client retry it.

use bytes::Bytes;
use prost::Message as _;
use proto::kvrpcpb::RawPutResponse;
use proto::rpc::Status;
use proto::shallow::tag;

use crate::types::command;
use crate::types::errors::region_error;
use crate::types::response::encode_region_error;
use shard::RegionError;

const MESSAGE: &str = "result undetermined: the leader was lost before the write was decided, and it may or may not be applied; \
                       read the key before writing it again";

/// Returns the response to an undetermined command with this tag, or the status that its RPC must fail with.
pub(crate) fn response(tag: u32) -> Result<Bytes, Status> {
    match tag {
        tag::RAW_PUT
        | tag::RAW_BATCH_PUT
        | tag::RAW_DELETE
        | tag::RAW_BATCH_DELETE
        | tag::RAW_DELETE_RANGE
        | tag::DELETE_RANGE
        | command::RAW_COMPARE_AND_SWAP => Ok(non_retryable_response()),
        tag::PREWRITE | tag::COMMIT => {
            Err(Status::unavailable("result undetermined: the leader was lost; send the request again"))
        }
        _ => Ok(encode_region_error(tag, &region_error(RegionError::StaleCommand))),
    }
}

/// Returns the response to a write that must not be retried. All such responses have `error` as field 2.
pub(crate) fn non_retryable_response() -> Bytes {
    RawPutResponse { error: MESSAGE.into(), ..Default::default() }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb as kv;

    use super::*;

    fn decoded<M: prost::Message + Default>(tag: u32) -> M {
        M::decode(response(tag).expect("a response")).expect("the command's response type")
    }

    #[test]
    fn a_write_that_must_not_be_retried_has_only_the_error_text() {
        macro_rules! check {
            ($($tag:expr => $response:ident),+) => {$(
                assert_eq!(decoded::<kv::$response>($tag), kv::$response { error: MESSAGE.into(), ..Default::default() });
            )+};
        }
        check!(
            tag::RAW_PUT => RawPutResponse,
            tag::RAW_BATCH_PUT => RawBatchPutResponse,
            tag::RAW_DELETE => RawDeleteResponse,
            tag::RAW_BATCH_DELETE => RawBatchDeleteResponse,
            tag::RAW_DELETE_RANGE => RawDeleteRangeResponse,
            tag::DELETE_RANGE => DeleteRangeResponse,
            command::RAW_COMPARE_AND_SWAP => RawCasResponse
        );
    }

    #[test]
    fn only_a_command_that_can_commit_fails_its_call() {
        assert!(response(tag::COMMIT).is_err() && response(tag::PREWRITE).is_err());
        let rollback: kv::BatchRollbackResponse = decoded(tag::BATCH_ROLLBACK);
        assert!(rollback.region_error.is_some_and(|error| error.stale_command.is_some()));
    }
}

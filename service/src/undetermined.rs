//! The response to a write that may or may not be applied. Its form follows from what stock clients do with each.
//!
//! | command | response | clients |
//! |---|---|---|
//! | raw writes, `KvDeleteRange` | the `error` text | return the text and do not retry |
//! | `KvCommit`, an async or one-phase `KvPrewrite` | a failed call | retry; client-go reports "undetermined" unless a retry tells it more |
//! | all others | `StaleCommand` | retry, which is safe and decides no transaction |
//!
//! `errorpb.UndeterminedResult` would not do: client-rust, older versions of client-go and the raw client of every version retry it.

use bytes::Bytes;
use prost::Message as _;
use proto::kvrpcpb::RawPutResponse;
use proto::rpc::Status;
use proto::shallow::tag;

use crate::command;
use crate::errors::region_error;
use crate::response::refusal;
use shard::RegionError;

const MESSAGE: &str = "result undetermined: the leader was lost before the write was decided, and it may or may not be applied; \
                       read the key before writing it again";

/// The response to the command with this number.
///
/// # Errors
/// The status with which its call is to fail.
pub(super) fn response(number: u32) -> Result<Bytes, Status> {
    match number {
        tag::RAW_PUT
        | tag::RAW_BATCH_PUT
        | tag::RAW_DELETE
        | tag::RAW_BATCH_DELETE
        | tag::RAW_DELETE_RANGE
        | tag::DELETE_RANGE
        | command::RAW_COMPARE_AND_SWAP => Ok(error_text()),
        tag::PREWRITE | tag::COMMIT => {
            Err(Status::unavailable("result undetermined: the leader was lost; send the request again"))
        }
        _ => Ok(refusal(&region_error(RegionError::StaleCommand))),
    }
}

/// The response to a write that must not be retried. All of them have `error` as field 2.
pub(super) fn error_text() -> Bytes {
    RawPutResponse { error: MESSAGE.into(), ..Default::default() }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb as kv;

    use super::*;

    fn decoded<M: prost::Message + Default>(number: u32) -> M {
        M::decode(response(number).expect("a response")).expect("of its type")
    }

    #[test]
    fn a_write_that_must_not_be_retried_has_only_the_error_text() {
        macro_rules! check {
            ($($number:expr => $response:ident),+) => {$(
                assert_eq!(decoded::<kv::$response>($number), kv::$response { error: MESSAGE.into(), ..Default::default() });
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

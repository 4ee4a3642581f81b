//! The fields in which transactional responses carry their errors.

use proto::{errorpb, kvrpcpb as kv};

use crate::types::response::ErrorResponse;

macro_rules! impl_error_response {
    ($($response:ty $(, $details:ident)?: $fill:expr;)+) => {$(
        impl ErrorResponse for $response {
            fn region(error: errorpb::Error) -> Self {
                Self { region_error: Some(error), ..Default::default() }
            }

            fn request(error: String) -> Self {
                Self::key(kv::KeyError { abort: error, ..Default::default() })
            }

            fn key(error: kv::KeyError) -> Self {
                let fill: fn(&mut Self, kv::KeyError) = $fill;
                let mut response = Self::default();
                fill(&mut response, error);
                response
            }

            $(fn exec_details(&mut self) -> Option<&mut Option<kv::ExecDetailsV2>> {
                Some(&mut self.$details)
            })?
        }
    )+};
}

impl_error_response! {
    kv::GetResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::BatchGetResponse, exec_details_v2: |response, error| {
        response.pairs = vec![pair(error.clone())];
        response.error = Some(error);
    };
    kv::ScanResponse: |response, error| {
        response.pairs = vec![pair(error.clone())];
        response.error = Some(error);
    };
    kv::ScanLockResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::PrewriteResponse, exec_details_v2: |response, error| response.errors = vec![error];
    kv::PessimisticLockResponse, exec_details_v2: |response, error| response.errors = vec![error];
    kv::PessimisticRollbackResponse, exec_details_v2: |response, error| response.errors = vec![error];
    kv::CommitResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::CleanupResponse: |response, error| response.error = Some(error);
    kv::BatchRollbackResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::ResolveLockResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::CheckTxnStatusResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::TxnHeartBeatResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::CheckSecondaryLocksResponse, exec_details_v2: |response, error| response.error = Some(error);
    kv::FlushResponse, exec_details_v2: |response, error| response.errors = vec![error];
    kv::BufferBatchGetResponse, exec_details_v2: |response, error| {
        response.pairs = vec![pair(error.clone())];
        response.error = Some(error);
    };
    kv::DeleteRangeResponse: |response, error| response.error = text(error);
    kv::PrepareFlashbackToVersionResponse: |response, error| response.error = text(error);
    kv::FlashbackToVersionResponse: |response, error| response.error = text(error);
    kv::MvccGetByKeyResponse: |response, error| response.error = text(error);
    kv::MvccGetByStartTsResponse: |response, error| response.error = text(error);
}

/// This response has no error fields.
impl ErrorResponse for kv::BroadcastTxnStatusResponse {
    fn region(_: errorpb::Error) -> Self {
        Self::default()
    }

    fn request(_: String) -> Self {
        Self::default()
    }
}

/// Returns a pair that holds an error instead of a key.
pub(super) fn pair(error: kv::KeyError) -> kv::KvPair {
    kv::KvPair { error: Some(Box::new(error)), ..Default::default() }
}

/// Formats a key error for a response whose error field is a string.
pub(super) fn text(error: kv::KeyError) -> String {
    if error.abort.is_empty() { format!("{error:?}") } else { error.abort }
}

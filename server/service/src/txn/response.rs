//! The fields in which transactional responses carry their errors.

use proto::{errorpb, kvrpcpb as kv};

use crate::types::response::ErrorResponse;

macro_rules! impl_error_response {
    ($($response:ty $(, details = $details:literal)?: $fill:expr;)+) => {$(
        impl ErrorResponse for $response {
            $(const DETAILS_FIELD: Option<u8> = Some($details);)?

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
        }
    )+

    #[test]
    fn details_have_the_field_numbers_of_the_protocol() {
        $($(assert_has_details::<$response>($details, |response| response.exec_details_v2);)?)+
        assert_has_details::<proto::coprocessor::Response>(11, |response| response.exec_details_v2);
    }};
}

impl_error_response! {
    kv::GetResponse, details = 6: |response, error| response.error = Some(error);
    kv::BatchGetResponse, details = 4: |response, error| {
        response.pairs = vec![pair(error.clone())];
        response.error = Some(error);
    };
    kv::ScanResponse: |response, error| {
        response.pairs = vec![pair(error.clone())];
        response.error = Some(error);
    };
    kv::ScanLockResponse, details = 4: |response, error| response.error = Some(error);
    kv::PrewriteResponse, details = 5: |response, error| response.errors = vec![error];
    kv::PessimisticLockResponse, details = 7: |response, error| response.errors = vec![error];
    kv::PessimisticRollbackResponse, details = 3: |response, error| response.errors = vec![error];
    kv::CommitResponse, details = 4: |response, error| response.error = Some(error);
    kv::CleanupResponse: |response, error| response.error = Some(error);
    kv::BatchRollbackResponse, details = 3: |response, error| response.error = Some(error);
    kv::ResolveLockResponse, details = 3: |response, error| response.error = Some(error);
    kv::CheckTxnStatusResponse, details = 7: |response, error| response.error = Some(error);
    kv::TxnHeartBeatResponse, details = 4: |response, error| response.error = Some(error);
    kv::CheckSecondaryLocksResponse, details = 5: |response, error| response.error = Some(error);
    kv::FlushResponse, details = 3: |response, error| response.errors = vec![error];
    kv::BufferBatchGetResponse, details = 4: |response, error| {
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

#[cfg(test)]
fn assert_has_details<R: ErrorResponse + prost::Message + Default>(field: u8, get: fn(R) -> Option<kv::ExecDetailsV2>) {
    let (tracker, now) = (crate::types::tracker::Tracker::default(), base::Instant(5));
    let details = crate::types::details::Details::new(field, &tracker, now);
    let decoded = R::decode(details.as_bytes()).ok().and_then(get);
    assert_eq!(
        (R::DETAILS_FIELD, decoded),
        (Some(field), Some(tracker.details(now))),
        "{}",
        std::any::type_name::<R>()
    );
}

//! Where the answers of transactional commands say no (`compat/4-store.md`, 4.5).

use proto::{errorpb, kvrpcpb as kv};

use crate::response::Refuse;

macro_rules! refuse {
    ($($answer:ty $(, $details:ident)?: $fill:expr;)+) => {$(
        impl Refuse for $answer {
            fn region(error: errorpb::Error) -> Self {
                Self { region_error: Some(error), ..Default::default() }
            }

            fn request(error: String) -> Self {
                Self::key(kv::KeyError { abort: error, ..Default::default() })
            }

            fn key(error: kv::KeyError) -> Self {
                let fill: fn(&mut Self, kv::KeyError) = $fill;
                let mut answer = Self::default();
                fill(&mut answer, error);
                answer
            }

            $(fn exec_details(&mut self) -> Option<&mut Option<kv::ExecDetailsV2>> {
                Some(&mut self.$details)
            })?
        }
    )+};
}

refuse! {
    kv::GetResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::BatchGetResponse, exec_details_v2: |answer, error| {
        answer.pairs = vec![pair(error.clone())];
        answer.error = Some(error);
    };
    kv::ScanResponse: |answer, error| {
        answer.pairs = vec![pair(error.clone())];
        answer.error = Some(error);
    };
    kv::ScanLockResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::PrewriteResponse, exec_details_v2: |answer, error| answer.errors = vec![error];
    kv::PessimisticLockResponse, exec_details_v2: |answer, error| answer.errors = vec![error];
    kv::PessimisticRollbackResponse, exec_details_v2: |answer, error| answer.errors = vec![error];
    kv::CommitResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::CleanupResponse: |answer, error| answer.error = Some(error);
    kv::BatchRollbackResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::ResolveLockResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::CheckTxnStatusResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::TxnHeartBeatResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::CheckSecondaryLocksResponse, exec_details_v2: |answer, error| answer.error = Some(error);
    kv::FlushResponse, exec_details_v2: |answer, error| answer.errors = vec![error];
    kv::BufferBatchGetResponse, exec_details_v2: |answer, error| {
        answer.pairs = vec![pair(error.clone())];
        answer.error = Some(error);
    };
    kv::DeleteRangeResponse: |answer, error| answer.error = text(error);
    kv::PrepareFlashbackToVersionResponse: |answer, error| answer.error = text(error);
    kv::FlashbackToVersionResponse: |answer, error| answer.error = text(error);
    kv::MvccGetByKeyResponse: |answer, error| answer.error = text(error);
    kv::MvccGetByStartTsResponse: |answer, error| answer.error = text(error);
}

/// It has no field for any of them.
impl Refuse for kv::BroadcastTxnStatusResponse {
    fn region(_: errorpb::Error) -> Self {
        Self::default()
    }

    fn request(_: String) -> Self {
        Self::default()
    }
}

/// A place in a list that holds an error instead of a key.
pub(super) fn pair(error: kv::KeyError) -> kv::KvPair {
    kv::KvPair { error: Some(Box::new(error)), ..Default::default() }
}

/// For answers whose error is a text.
fn text(error: kv::KeyError) -> String {
    if error.abort.is_empty() { format!("{error:?}") } else { error.abort }
}

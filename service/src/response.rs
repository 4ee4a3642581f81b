//! Request failures, and how each response type encodes them.

use bytes::Bytes;
use mvcc::ReadError;
use proto::kvrpcpb as kv;

use crate::memory_quota::ANSWER_BYTES_MAX;
use shard::RegionError;

pub(crate) type Outcome<T> = Result<T, Refusal>;

/// Why a command did not do what it was asked.
pub(crate) enum Refusal {
    /// The region.
    Region(RegionError),
    /// The request itself; the text for its `error` field.
    Request(String),
    /// A valid read that the engine failed, or whose answer is too large.
    Read(String),
    /// A key, for a transaction.
    Key(Box<kv::KeyError>),
    /// The region, in the words of its leader on another store.
    Relayed(Box<proto::errorpb::Error>),
}

impl From<RegionError> for Refusal {
    fn from(error: RegionError) -> Self {
        Refusal::Region(error)
    }
}

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Self {
        Refusal::Read(error.to_string())
    }
}

/// An answer that can say no.
pub(crate) trait Refuse: Default + prost::Message {
    /// An answer with only a region error.
    fn region(error: proto::errorpb::Error) -> Self;
    /// An answer with only an error text.
    fn request(error: String) -> Self;
    /// An answer to a read that has failed.
    fn read(error: String) -> Self {
        Self::request(error)
    }
    /// An answer with only a key error, which no raw command meets.
    fn key(error: kv::KeyError) -> Self {
        Self::request(format!("{error:?}"))
    }
    /// Where it says what it took, if it can.
    fn exec_details(&mut self) -> Option<&mut Option<kv::ExecDetailsV2>> {
        None
    }
}

macro_rules! refuse {
    ($($answer:ty: $text:expr $(, $read:ident)?;)+) => {$(
        impl Refuse for $answer {
            fn region(error: proto::errorpb::Error) -> Self {
                Self { region_error: Some(error), ..Default::default() }
            }
            fn request(error: String) -> Self {
                let fill: fn(&mut Self, String) = $text;
                let mut answer = Self::default();
                fill(&mut answer, error);
                answer
            }
            $(fn read(error: String) -> Self {
                $read(error)
            })?
        }
    )+};
}

refuse! {
    kv::RawGetResponse: |answer, error| answer.error = error;
    kv::RawBatchGetResponse: |answer, error| answer.pairs = vec![abort(error)], list_failure;
    kv::RawPutResponse: |answer, error| answer.error = error;
    kv::RawBatchPutResponse: |answer, error| answer.error = error;
    kv::RawDeleteResponse: |answer, error| answer.error = error;
    kv::RawBatchDeleteResponse: |answer, error| answer.error = error;
    kv::RawScanResponse: |answer, error| answer.kvs = vec![abort(error)], list_failure;
    kv::RawBatchScanResponse: |answer, error| answer.kvs = vec![abort(error)], list_failure;
    kv::RawDeleteRangeResponse: |answer, error| answer.error = error;
    kv::RawGetKeyTtlResponse: |answer, error| answer.error = error;
    kv::RawCasResponse: |answer, error| answer.error = error;
    kv::RawChecksumResponse: |answer, error| answer.error = error;
    kv::RawCoprocessorResponse: |answer, error| answer.error = error;
    kv::SplitRegionResponse: |answer, error| answer.region_error = Some(message(error));
    kv::ReadIndexResponse: |answer, error| answer.region_error = Some(message(error));
}

/// The failure of a command whose response has only a region error and a list of pairs.
///
/// TiKV reports it in a pair, which client-go's raw client takes for data, so here it is a region error. Clients retry most region
/// errors until their backoff ends and then lose the text. `RaftEntryTooLarge` is the kind that they return at once, with the message.
fn list_failure<A: Refuse>(error: String) -> A {
    let raft_entry_too_large = Some(proto::errorpb::RaftEntryTooLarge::default());
    A::region(proto::errorpb::Error { raft_entry_too_large, ..message(error) })
}

pub(crate) fn answer_too_large() -> String {
    format!("the answer is larger than {} MiB: lower the limit or ask for fewer keys", ANSWER_BYTES_MAX >> 20)
}

fn abort(error: String) -> kv::KvPair {
    kv::KvPair { error: Some(Box::new(kv::KeyError { abort: error, ..Default::default() })), ..Default::default() }
}

fn message(text: String) -> proto::errorpb::Error {
    proto::errorpb::Error { message: text, ..Default::default() }
}

/// A batch may name a large value a thousand times.
pub(crate) fn check_answer(bytes: usize) -> Result<(), ReadError> {
    if bytes as u64 <= ANSWER_BYTES_MAX {
        return Ok(());
    }
    Err(ReadError::Failed(answer_too_large()))
}

/// An answer with only a region error: field 1 of every answer of a region's command.
pub(crate) fn refusal(error: &proto::errorpb::Error) -> Bytes {
    use prost::Message as _;
    kv::RawPutResponse { region_error: Some(error.clone()), ..Default::default() }.encode_to_vec().into()
}

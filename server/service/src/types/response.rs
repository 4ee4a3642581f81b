//! Request failures, and how each response type encodes them.

use std::marker::PhantomData;

use bytes::Bytes;
use mvcc::{EncodedPairs, ReadError};
use proto::kvrpcpb as kv;

use crate::types::response_quota::RESPONSE_BYTES_MAX;
use shard::RegionError;

pub(crate) type Outcome<T> = Result<T, CommandError>;

/// Why a command failed.
#[derive(derive_more::From)]
pub(crate) enum CommandError {
    #[from]
    Region(RegionError),
    /// The request is invalid. The text goes into the response's `error` field.
    Request(String),
    /// The engine failed a valid read, or the response is too large.
    Read(String),
    /// A read hit a corrupt SST.
    Corrupt(String),
    /// A transaction's key error.
    Key(Box<kv::KeyError>),
    /// A region error from the leader on another store.
    Relayed(Box<proto::errorpb::Error>),
}

impl From<ReadError> for CommandError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Corrupt(_) => CommandError::Corrupt(error.to_string()),
            ReadError::NotCached | ReadError::Failed(_) => CommandError::Read(error.to_string()),
        }
    }
}

/// A response that can be sent.
pub(crate) trait Encode: Send {
    /// Returns how many bytes `encode_with` has to write.
    fn bytes_to_encode(&self) -> usize;

    /// Encodes the response and then the encoded fields of `suffix`. It may take the response's contents.
    fn encode_with(&mut self, suffix: &[u8]) -> Vec<u8>;
}

impl<M: prost::Message> Encode for M {
    fn bytes_to_encode(&self) -> usize {
        self.encoded_len()
    }

    fn encode_with(&mut self, suffix: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(self.encoded_len() + suffix.len());
        self.encode_raw(&mut encoded);
        encoded.extend_from_slice(suffix);
        encoded
    }
}

/// The response to a scan, which has encoded its pairs as it read them. `R` is the message type.
pub(crate) struct ScanResponse<R>(Vec<u8>, PhantomData<R>);

impl<R> From<EncodedPairs> for ScanResponse<R> {
    fn from(pairs: EncodedPairs) -> Self {
        ScanResponse(pairs.into_response(), PhantomData)
    }
}

impl<R: Send> Encode for ScanResponse<R> {
    fn bytes_to_encode(&self) -> usize {
        0
    }

    fn encode_with(&mut self, suffix: &[u8]) -> Vec<u8> {
        self.0.extend_from_slice(suffix);
        std::mem::take(&mut self.0)
    }
}

impl<R: ErrorResponse> ErrorResponse for ScanResponse<R> {
    fn region(error: proto::errorpb::Error) -> Self {
        ScanResponse(R::region(error).encode_with(&[]), PhantomData)
    }

    fn request(error: String) -> Self {
        ScanResponse(R::request(error).encode_with(&[]), PhantomData)
    }

    fn read(error: String) -> Self {
        ScanResponse(R::read(error).encode_with(&[]), PhantomData)
    }

    fn key(error: kv::KeyError) -> Self {
        ScanResponse(R::key(error).encode_with(&[]), PhantomData)
    }
}

/// A response type that can carry errors.
pub(crate) trait ErrorResponse: Encode + Sized + 'static {
    /// The number of the field for execution details, if the type has one. No handler sets that field.
    const DETAILS_FIELD: Option<u8> = None;

    /// Returns a response with only a region error.
    fn region(error: proto::errorpb::Error) -> Self;
    /// Returns a response with only an error text.
    fn request(error: String) -> Self;
    /// Returns the response to a failed read.
    fn read(error: String) -> Self {
        Self::request(error)
    }
    /// Returns a response with only a key error. Raw commands have none.
    fn key(error: kv::KeyError) -> Self {
        Self::request(format!("{error:?}"))
    }
}

macro_rules! impl_error_response {
    ($($response:ty: $text:expr $(, $read:ident)?;)+) => {$(
        impl ErrorResponse for $response {
            fn region(error: proto::errorpb::Error) -> Self {
                Self { region_error: Some(error), ..Default::default() }
            }
            fn request(error: String) -> Self {
                let fill: fn(&mut Self, String) = $text;
                let mut response = Self::default();
                fill(&mut response, error);
                response
            }
            $(fn read(error: String) -> Self {
                $read(error)
            })?
        }
    )+};
}

impl_error_response! {
    kv::RawGetResponse: |response, error| response.error = error;
    kv::RawBatchGetResponse: |response, error| response.pairs = vec![abort(error)], list_failure;
    kv::RawPutResponse: |response, error| response.error = error;
    kv::RawBatchPutResponse: |response, error| response.error = error;
    kv::RawDeleteResponse: |response, error| response.error = error;
    kv::RawBatchDeleteResponse: |response, error| response.error = error;
    kv::RawScanResponse: |response, error| response.kvs = vec![abort(error)], list_failure;
    kv::RawBatchScanResponse: |response, error| response.kvs = vec![abort(error)], list_failure;
    kv::RawDeleteRangeResponse: |response, error| response.error = error;
    kv::RawGetKeyTtlResponse: |response, error| response.error = error;
    kv::RawCasResponse: |response, error| response.error = error;
    kv::RawChecksumResponse: |response, error| response.error = error;
    kv::RawCoprocessorResponse: |response, error| response.error = error;
    kv::SplitRegionResponse: |response, error| response.region_error = Some(text_error(error));
    kv::ReadIndexResponse: |response, error| response.region_error = Some(text_error(error));
}

/// Reports a failed read in a response that has only a region error and a list of pairs.
///
/// TiKV puts the error in a pair, which client-go's raw client mistakes for data, so Basalt uses a region error.
/// Clients retry most region errors and then lose the text, but return `RaftEntryTooLarge` and its message at once.
pub(crate) fn list_failure<R: ErrorResponse>(error: String) -> R {
    let raft_entry_too_large = Some(proto::errorpb::RaftEntryTooLarge::default());
    R::region(proto::errorpb::Error { raft_entry_too_large, ..text_error(error) })
}

pub(crate) fn response_too_large() -> String {
    format!("the response is larger than {} MiB; lower the limit or request fewer keys", RESPONSE_BYTES_MAX >> 20)
}

fn abort(error: String) -> kv::KvPair {
    kv::KvPair { error: Some(Box::new(kv::KeyError { abort: error, ..Default::default() })), ..Default::default() }
}

/// Returns a region error that has only a message.
pub(crate) fn text_error(message: String) -> proto::errorpb::Error {
    proto::errorpb::Error { message, ..Default::default() }
}

/// Checks the size of a growing response. A batch get may name one large value a thousand times.
pub(crate) fn check_response_size(bytes: usize) -> Result<(), ReadError> {
    if bytes as u64 <= RESPONSE_BYTES_MAX {
        return Ok(());
    }
    Err(ReadError::Failed(response_too_large()))
}

/// Encodes a response with only a region error. That is field 1 in the response of every command but the coprocessor.
pub(crate) fn encode_region_error(tag: u32, error: &proto::errorpb::Error) -> Bytes {
    match tag {
        proto::shallow::tag::COPROCESSOR => proto::rpc::encode(&proto::coprocessor::Response::region(error.clone())),
        _ => proto::rpc::encode(&kv::RawPutResponse::region(error.clone())),
    }
}

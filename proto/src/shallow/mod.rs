//! Reads routing fields from encoded messages without decoding them.
//!
//! A connection's core needs only a request's region and a batch's commands. The region's core decodes the rest. These
//! functions scan the fields of one or two levels and skip all others by length.
//!
//! They agree with a full decoder whenever it succeeds: the last occurrence of a scalar wins, occurrences of a message
//! are merged, and unknown fields and groups are skipped. Skipped fields may be malformed, so a later decode can still
//! fail. No input makes them panic.

mod batch;
pub mod wire;

/// The field numbers of the commands in `BatchCommandsRequest.Request.cmd`. Responses use the same numbers.
pub mod tag {
    include!(concat!(env!("OUT_DIR"), "/commands.rs"));
}

pub use batch::{
    BATCH_COMMANDS_MAX, Command, StoreStatus, batch_commands, batch_responses, encode_batch_request,
    encode_batch_response,
};

use crate::rpc::Status;
use wire::Fields;

/// The field number of a request's `kvrpcpb.Context`.
const CONTEXT: u32 = 1;

/// Reads `Context.region_id` (field 1) from a request whose field 1 is its `kvrpcpb.Context`; 0 if it is absent.
///
/// This holds for `coprocessor.Request` and for every request of `kvrpcpb` that goes to a region. It does not hold
/// for `BatchCommandsEmptyRequest` ([`tag::EMPTY`]), whose field 1 is a number.
///
/// Cost: a few nanoseconds per top-level field; all are visited, since a second `Context` would override the first.
///
/// # Errors
/// [`ShallowError`] if the request or its field 1 is not a valid message.
pub fn region_id(request: &[u8]) -> Result<u64, ShallowError> {
    context_varint::<1>(request)
}

/// Returns the encoded `Context` (field 1) of a request. `None` if it is absent or repeated, or on malformed input.
pub fn context(request: &[u8]) -> Option<&[u8]> {
    let mut context = None;
    for field in Fields::new(request) {
        let (CONTEXT, value) = field.ok()? else { continue };
        if context.replace(value.message(CONTEXT).ok()?).is_some() {
            return None;
        }
    }
    context
}

/// Reads `Context.cluster_id` (field 35) like [`region_id`]; 0 if it is absent.
///
/// # Errors
/// [`ShallowError`] if the request or its field 1 is not a valid message.
pub fn cluster_id(request: &[u8]) -> Result<u64, ShallowError> {
    context_varint::<35>(request)
}

fn context_varint<const FIELD: u32>(request: &[u8]) -> Result<u64, ShallowError> {
    let mut number = 0;
    for field in Fields::new(request) {
        let (CONTEXT, value) = field? else { continue };
        for field in Fields::new(value.message(CONTEXT)?) {
            let (tag, value) = field?;
            if tag == FIELD {
                number = value.varint(FIELD)?;
            }
        }
    }
    Ok(number)
}

/// Why a message is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum ShallowError {
    /// A field extends beyond the end of its message.
    #[error("a field goes beyond the end of its message")]
    Truncated,
    /// A varint does not fit into 64 bits.
    #[error("an integer does not fit into 64 bits")]
    VarintTooLong,
    /// A field's number is 0 or above 2^29-1, or its wire type does not exist.
    #[error("invalid field key {0}")]
    BadKey(u64),
    /// A field has the wrong wire type.
    #[error("field {field} has the wrong wire type")]
    WrongType { field: u32 },
    /// A group's start and end do not match, or groups are nested more than 100 levels deep.
    #[error("a group is unbalanced or nested too deep")]
    BadGroup,
    /// A batch has different numbers of commands and ids.
    #[error("the batch has {commands} commands but {ids} ids")]
    IdsDoNotMatch { commands: usize, ids: usize },
    /// A batch holds more than [`BATCH_COMMANDS_MAX`] commands or ids.
    #[error("the batch has more than {BATCH_COMMANDS_MAX} commands")]
    TooMany,
}

/// An oversized batch maps to RESOURCE_EXHAUSTED. Other errors map to INTERNAL, like any decoding error.
impl From<ShallowError> for Status {
    fn from(error: ShallowError) -> Status {
        match error {
            ShallowError::TooMany => Status::resource_exhausted(error.to_string()),
            _ => Status::internal(format!("malformed message: {error}")),
        }
    }
}

//! gRPC status codes and errors.

/// gRPC's status codes, with their numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::FromRepr)]
pub enum Code {
    /// Success.
    Ok = 0,
    /// The caller cancelled the call.
    Cancelled = 1,
    /// An unclassified error. PD's clients also expect it for many rejected requests.
    Unknown = 2,
    /// The request is invalid regardless of the server's state.
    InvalidArgument = 3,
    /// The deadline expired. The operation may still have taken effect.
    DeadlineExceeded = 4,
    /// A requested entity does not exist.
    NotFound = 5,
    /// The entity to create already exists.
    AlreadyExists = 6,
    /// The caller lacks permission.
    PermissionDenied = 7,
    /// A limit was reached, such as memory, message size or a quota.
    ResourceExhausted = 8,
    /// The server's state does not allow the operation. A retry fails until that state changes.
    FailedPrecondition = 9,
    /// A conflict occurred. Retry the whole sequence of operations.
    Aborted = 10,
    /// A position is outside the valid range.
    OutOfRange = 11,
    /// The method is unknown or not served.
    Unimplemented = 12,
    /// An invariant was violated, or a message is malformed.
    Internal = 13,
    /// The service is temporarily unavailable. A retry may succeed.
    Unavailable = 14,
    /// Data was irrecoverably lost.
    DataLoss = 15,
    /// The caller has no valid credentials.
    Unauthenticated = 16,
}

impl Code {
    /// Returns the number on the wire.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// Returns the code for a wire number. An undefined number maps to UNKNOWN, as gRPC specifies.
    pub fn from_number(number: u32) -> Code {
        Code::from_repr(number as usize).unwrap_or(Code::Unknown)
    }
}

/// Why a call failed: `grpc-status` and `grpc-message`.
///
/// The message is arbitrary Unicode text. The transport percent-encodes it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code:?}: {message}")]
pub struct Status {
    /// The status code.
    pub code: Code,
    /// A human-readable description. Some clients match on its text.
    pub message: String,
}

macro_rules! constructors {
    ($($(#[$doc:meta])* $name:ident => $code:ident;)*) => {
        $($(#[$doc])* pub fn $name(message: impl Into<String>) -> Status { Status::new(Code::$code, message) })*
    };
}

impl Status {
    /// Creates a status with the given code.
    pub fn new(code: Code, message: impl Into<String>) -> Status {
        Status { code, message: message.into() }
    }

    /// Creates the UNIMPLEMENTED status for a method that a service lacks.
    pub fn no_method(service: &str, method: &str) -> Status {
        Status::unimplemented(format!("method {method} of service {service} is not implemented"))
    }

    constructors! {
        /// CANCELLED: the caller cancelled the call.
        cancelled => Cancelled;
        /// UNKNOWN: the code that Go servers return for a plain error.
        unknown => Unknown;
        /// INVALID_ARGUMENT: the request is invalid regardless of the server's state.
        invalid_argument => InvalidArgument;
        /// DEADLINE_EXCEEDED: the deadline expired.
        deadline_exceeded => DeadlineExceeded;
        /// NOT_FOUND: a requested entity does not exist.
        not_found => NotFound;
        /// PERMISSION_DENIED: the caller lacks permission.
        permission_denied => PermissionDenied;
        /// RESOURCE_EXHAUSTED: a limit was reached.
        resource_exhausted => ResourceExhausted;
        /// FAILED_PRECONDITION: the server's state does not allow the operation.
        failed_precondition => FailedPrecondition;
        /// ABORTED: a conflict occurred.
        aborted => Aborted;
        /// OUT_OF_RANGE: a position is outside the valid range.
        out_of_range => OutOfRange;
        /// UNIMPLEMENTED: the method is unknown or not served.
        unimplemented => Unimplemented;
        /// INTERNAL: an invariant was violated, or a message is malformed.
        internal => Internal;
        /// UNAVAILABLE: a retry may succeed.
        unavailable => Unavailable;
        /// DATA_LOSS: data was irrecoverably lost.
        data_loss => DataLoss;
        /// UNAUTHENTICATED: the caller has no valid credentials.
        unauthenticated => Unauthenticated;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_keep_their_numbers_and_unknown_numbers_are_unknown() {
        for number in 0..=16 {
            assert_eq!(Code::from_number(number).number(), number);
        }
        assert_eq!(Code::from_number(17), Code::Unknown);
        assert_eq!(Code::from_number(u32::MAX), Code::Unknown);
        assert_eq!(Code::Unauthenticated.number(), 16);
    }

    #[test]
    fn constructors_set_their_code() {
        assert_eq!(Status::unavailable("later"), Status { code: Code::Unavailable, message: "later".into() });
        assert_eq!(Status::out_of_range("x").code, Code::OutOfRange);
        assert_eq!(Status::not_found("no such lease").to_string(), "NotFound: no such lease");
    }
}

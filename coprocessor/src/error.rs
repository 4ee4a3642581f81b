//! The errors of coprocessor requests, and MySQL's error codes.

use std::fmt::Display;

/// MySQL's error codes.
#[allow(missing_docs, reason = "MySQL's error reference describes them under the same names")]
pub mod code {
    pub const UNKNOWN: i32 = 1105;
    pub const REGEXP: i32 = 1139;
    pub const ZLIB_DATA: i32 = 1259;
    pub const DATA_TRUNCATED: i32 = 1265;
    pub const TRUNCATED_WRONG_VALUE: i32 = 1292;
    pub const INVALID_CHARACTER_STRING: i32 = 1300;
    pub const ALLOWED_PACKET_OVERFLOWED: i32 = 1301;
    pub const QUERY_INTERRUPTED: i32 = 1317;
    pub const DIVISION_BY_ZERO: i32 = 1365;
    pub const DATA_TOO_LONG: i32 = 1406;
    pub const WRONG_VALUE_FOR_TYPE: i32 = 1411;
    pub const DATETIME_OVERFLOW: i32 = 1441;
    pub const DATA_OUT_OF_RANGE: i32 = 1690;
    pub const CANNOT_CONVERT_STRING: i32 = 3854;
}

/// The result of building or running a plan.
pub type Result<T> = std::result::Result<T, Error>;

/// An error that ends a request, or a warning. It is boxed so that results stay small.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.message)]
pub struct Error(Box<Details>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Details {
    code: Option<i32>,
    message: String,
}

impl Error {
    /// Returns an error that TiDB shows to the user with this MySQL code.
    #[cold]
    pub fn sql(code: i32, message: impl Into<String>) -> Error {
        Error(Box::new(Details { code: Some(code), message: message.into() }))
    }

    /// Returns the error for a malformed or unsupported plan.
    #[cold]
    pub fn plan(message: impl Into<String>) -> Error {
        Error(Box::new(Details { code: None, message: message.into() }))
    }

    /// Returns the error for a malformed stored value or constant.
    #[cold]
    pub fn corrupt(what: impl Display) -> Error {
        Error::sql(code::UNKNOWN, format!("corrupt data: {what}"))
    }

    /// Returns error 1690, for example "BIGINT value is out of range in '(1 + 2)'".
    #[cold]
    pub fn out_of_range(sql_type: &str, expression: impl Display) -> Error {
        Error::sql(code::DATA_OUT_OF_RANGE, format!("{sql_type} value is out of range in '{expression}'"))
    }

    /// Returns error 1292, for example "Truncated incorrect DOUBLE value: '1x'".
    #[cold]
    pub fn truncated(sql_type: &str, value: impl Display) -> Error {
        Error::sql(code::TRUNCATED_WRONG_VALUE, format!("Truncated incorrect {sql_type} value: '{value}'"))
    }

    /// Returns the MySQL code, or `None` for an error in the plan.
    pub fn code(&self) -> Option<i32> {
        self.0.code
    }

    /// Returns the message.
    pub fn message(&self) -> &str {
        &self.0.message
    }
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Error {
        Error::plan(format!("malformed plan: {error}"))
    }
}

impl From<base::codec::DecodeError> for Error {
    fn from(error: base::codec::DecodeError) -> Error {
        Error::corrupt(error)
    }
}

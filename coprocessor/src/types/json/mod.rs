//! JSON values in TiDB's binary form: a type byte and a body.
//!
//! - `binary` reads and validates that form, and `build` writes it.
//! - `parse` and `print` convert from and to text.
//! - `order` compares values, `path` and `select` find parts of them, and `modify` derives new documents.

mod binary;
mod build;
mod modify;
mod order;
mod parse;
mod path;
mod print;
mod select;
#[cfg(test)]
mod tests;

pub use binary::Container;
pub use modify::Modification;
pub use parse::{is_valid, unquote};
pub use path::Path;

use super::{Duration, SqlType, Time, TimeKind, number};
use crate::{Error, EvalContext, Result};

/// MySQL's and TiDB's error codes for JSON.
pub(crate) mod code {
    pub(crate) const INVALID_TEXT: i32 = 3140;
    pub(crate) const INVALID_PATH: i32 = 3143;
    pub(crate) const PATH_SELECTS_MANY: i32 = 3149;
    pub(crate) const VACUOUS_PATH: i32 = 3153;
    pub(crate) const TOO_DEEP: i32 = 3157;
    pub(crate) const NULL_KEY: i32 = 3158;
    pub(crate) const KEY_TOO_LONG: i32 = 8129;
}

/// An owned JSON value.
#[derive(Clone, Debug)]
pub struct Json(Vec<u8>);

impl Json {
    /// Borrows the value.
    pub fn as_ref(&self) -> JsonRef<'_> {
        JsonRef::from_encoded(&self.0)
    }
}

/// A borrowed, well-formed JSON value.
#[derive(Clone, Copy, Debug)]
pub struct JsonRef<'a> {
    tag: u8,
    body: &'a [u8],
}

/// The top level of a JSON value.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "JSON's and MySQL's names")]
pub enum Node<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(&'a [u8]),
    /// A MySQL type code and the bytes of a value of that type.
    Opaque(u8, &'a [u8]),
    Time(Time),
    Duration(Duration),
    Array(Container<'a>),
    Object(Container<'a>),
}

/// The types that JSON_TYPE distinguishes, in ascending order. All numbers rank alike.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Null,
    Number,
    String,
    Object,
    Array,
    Boolean,
    Date,
    Time,
    DateTime,
    Opaque,
    Bit,
    Blob,
}

impl Node<'_> {
    fn kind(self) -> Kind {
        use SqlType::*;
        match self {
            Node::Null => Kind::Null,
            Node::Bool(_) => Kind::Boolean,
            Node::Int(_) | Node::Uint(_) | Node::Double(_) => Kind::Number,
            Node::String(_) => Kind::String,
            Node::Opaque(tp, _) => match SqlType::from_code(tp.into()) {
                Ok(TinyBlob | MediumBlob | LongBlob | Blob | String | VarString | VarChar) => Kind::Blob,
                Ok(Bit) => Kind::Bit,
                _ => Kind::Opaque,
            },
            Node::Time(time) if time.kind() == TimeKind::Date => Kind::Date,
            Node::Time(_) => Kind::DateTime,
            Node::Duration(_) => Kind::Time,
            Node::Array(_) => Kind::Array,
            Node::Object(_) => Kind::Object,
        }
    }
}

impl JsonRef<'_> {
    /// Returns the result of JSON_TYPE.
    pub fn type_name(self) -> &'static str {
        let node = self.node();
        match (node.kind(), node) {
            (Kind::Null, _) => "NULL",
            (Kind::Number, Node::Int(_)) => "INTEGER",
            (Kind::Number, Node::Uint(_)) => "UNSIGNED INTEGER",
            (Kind::Number, _) => "DOUBLE",
            (Kind::String, _) => "STRING",
            (Kind::Object, _) => "OBJECT",
            (Kind::Array, _) => "ARRAY",
            (Kind::Boolean, _) => "BOOLEAN",
            (Kind::Date, _) => "DATE",
            (Kind::Time, _) => "TIME",
            (Kind::DateTime, _) => "DATETIME",
            (Kind::Opaque, _) => "OPAQUE",
            (Kind::Bit, _) => "BIT",
            (Kind::Blob, _) => "BLOB",
        }
    }

    /// Converts the value as a cast to DOUBLE does.
    pub fn to_f64(self, cx: &mut EvalContext) -> Result<f64> {
        match self.node() {
            Node::Bool(value) => Ok(f64::from(value)),
            Node::Int(value) => Ok(value as f64),
            Node::Uint(value) => Ok(value as f64),
            Node::Double(value) => Ok(value),
            Node::String(text) => number::str_to_f64(cx, text),
            _ => cx.handle_truncate(Error::truncated("FLOAT", self)).map(|()| 0.0),
        }
    }
}

//! MySQL's types as TiDB implements them.

pub mod collation;
pub(crate) mod context;
pub mod decimal;
mod field_type;
pub mod json;
pub mod number;
mod shortest;
pub mod time;
pub mod vector;

pub use collation::Collation;
pub use decimal::Decimal;
pub use field_type::{EvalType, FieldFlags, FieldType, SqlType};
pub use json::{Json, JsonRef};
pub use shortest::Shortest;
pub use time::{Duration, Time, TimeKind, TimeZone};
pub use vector::{Vector, VectorRef};

/// An owned SQL string. It need not be UTF-8.
pub type Str = Vec<u8>;

//! The declared type of a column or an expression.

use std::sync::Arc;

use bytes::Bytes;
use proto::tipb;

use super::{Collation, TimeKind};
use crate::{Error, Result};

/// The representation of values during evaluation. ENUM, SET and BIT values are held as their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is named after its Rust type")]
pub enum EvalType {
    Int,
    Real,
    Decimal,
    String,
    Time,
    Duration,
    Json,
    Vector,
}

/// A MySQL column type. The discriminants are MySQL's type codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[allow(missing_docs, reason = "MySQL's names")]
pub enum SqlType {
    Unspecified = 0,
    Tiny = 1,
    Short = 2,
    Long = 3,
    Float = 4,
    Double = 5,
    Null = 6,
    Timestamp = 7,
    LongLong = 8,
    Int24 = 9,
    Date = 10,
    Duration = 11,
    DateTime = 12,
    Year = 13,
    VarChar = 15,
    Bit = 16,
    Vector = 225,
    Json = 245,
    Decimal = 246,
    Enum = 247,
    Set = 248,
    TinyBlob = 249,
    MediumBlob = 250,
    LongBlob = 251,
    Blob = 252,
    VarString = 253,
    String = 254,
}

impl SqlType {
    /// Returns the type with a MySQL type code.
    pub fn from_code(code: i32) -> Result<SqlType> {
        SqlType::from_repr(code as usize).ok_or_else(|| Error::plan(format!("unknown field type {code}")))
    }

    /// Returns the representation of this type's values.
    pub fn eval_type(self) -> EvalType {
        use SqlType::*;
        match self {
            Tiny | Short | Int24 | Long | LongLong | Year | Bit | Enum | Set => EvalType::Int,
            Float | Double => EvalType::Real,
            Decimal => EvalType::Decimal,
            Timestamp | Date | DateTime => EvalType::Time,
            Duration => EvalType::Duration,
            Json => EvalType::Json,
            Vector => EvalType::Vector,
            Unspecified | Null | VarChar | TinyBlob | MediumBlob | LongBlob | Blob | VarString | String => {
                EvalType::String
            }
        }
    }

    /// Returns whether values of this type are both a number and a string.
    pub fn is_hybrid(self) -> bool {
        matches!(self, SqlType::Bit | SqlType::Enum | SqlType::Set)
    }
}

/// The flags of a [`FieldType`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FieldFlags(pub u32);

impl FieldFlags {
    /// The column is NOT NULL.
    pub const NOT_NULL: FieldFlags = FieldFlags(1);
    /// The number is unsigned. An `i64` then holds the bits of a `u64`.
    pub const UNSIGNED: FieldFlags = FieldFlags(1 << 5);
    /// The string is binary.
    pub const BINARY: FieldFlags = FieldFlags(1 << 7);
    /// A cast to JSON parses the string.
    pub const PARSE_TO_JSON: FieldFlags = FieldFlags(1 << 18);
    /// The integer is a boolean.
    pub const BOOLEAN: FieldFlags = FieldFlags(1 << 19);
}

/// The declared type of a column or an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldType {
    /// The MySQL type.
    pub tp: SqlType,
    /// The flags.
    pub flags: FieldFlags,
    /// The length in characters, digits or bits, or -1 if it is unspecified.
    pub flen: i32,
    /// The digits after the point, or -1 if they are unspecified.
    pub decimal: i32,
    /// The collation of a string, or the one by which a function compares its arguments.
    pub collation: Collation,
    /// The names of an ENUM's or a SET's elements.
    pub elems: Option<Arc<[Bytes]>>,
}

impl FieldType {
    /// Returns a signed, nullable, binary type of unspecified length.
    pub fn new(tp: SqlType) -> FieldType {
        let flags = FieldFlags::default();
        FieldType { tp, flags, flen: -1, decimal: -1, collation: Collation::BINARY, elems: None }
    }

    /// Converts the type of an expression.
    pub fn from_proto(field: &tipb::FieldType) -> Result<FieldType> {
        Ok(FieldType {
            tp: SqlType::from_code(field.tp)?,
            flags: FieldFlags(field.flag),
            flen: field.flen,
            decimal: field.decimal,
            collation: Collation::from_id(field.collate)?,
            elems: (!field.elems.is_empty()).then(|| field.elems.as_slice().into()),
        })
    }

    /// Converts the type of a scanned column.
    pub fn from_column(column: &tipb::ColumnInfo) -> Result<FieldType> {
        Ok(FieldType {
            tp: SqlType::from_code(column.tp)?,
            flags: FieldFlags(column.flag as u32),
            flen: column.column_len,
            decimal: column.decimal,
            collation: Collation::from_id(column.collation)?,
            elems: (!column.elems.is_empty()).then(|| column.elems.as_slice().into()),
        })
    }

    /// Returns whether `flag` is set.
    pub fn has(&self, flag: FieldFlags) -> bool {
        self.flags.0 & flag.0 != 0
    }

    /// Returns whether the type has the UNSIGNED flag.
    pub fn is_unsigned(&self) -> bool {
        self.has(FieldFlags::UNSIGNED)
    }

    /// Returns the digits of fractional seconds, from 0 to 6. Unspecified means 0.
    pub fn fsp(&self) -> u8 {
        self.decimal.clamp(0, 6) as u8
    }

    /// Returns the kind of a time of this type. Types other than DATE and TIMESTAMP give DATETIME.
    pub fn time_kind(&self) -> TimeKind {
        match self.tp {
            SqlType::Date => TimeKind::Date,
            SqlType::Timestamp => TimeKind::Timestamp,
            _ => TimeKind::DateTime,
        }
    }

    /// Appends the string form of an ENUM, SET or BIT value: its name, its names or its big-endian bytes.
    pub fn write_hybrid(&self, value: u64, out: &mut Vec<u8>) -> Result<()> {
        let elems = self.elems.as_deref().unwrap_or_default();
        match self.tp {
            SqlType::Enum if value == 0 => {}
            SqlType::Enum => match elems.get(value as usize - 1) {
                Some(name) => out.extend_from_slice(name),
                None => return Err(Error::corrupt(format_args!("the ENUM has no element {value}"))),
            },
            SqlType::Set => {
                let names = elems.iter().take(64).enumerate().filter(|(bit, _)| value >> bit & 1 == 1);
                for (position, (_, name)) in names.enumerate() {
                    out.extend((position > 0).then_some(b','));
                    out.extend_from_slice(name);
                }
            }
            _ => {
                let bits = if self.flen > 0 { self.flen.min(64) as u32 } else { (value | 1).ilog2() + 1 };
                out.extend_from_slice(&value.to_be_bytes()[8 - bits.div_ceil(8) as usize..]);
            }
        }
        Ok(())
    }
}

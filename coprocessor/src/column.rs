//! The values of one column for a batch of rows.

use std::cmp::Ordering;

pub(crate) use crate::types::context::{BYTES_MAX, check_size};
use crate::types::decimal::DecimalValues;
use crate::types::{Decimal, Duration, EvalType, FieldType, Json, JsonRef, Str, Time, Vector, VectorRef, number};
use crate::{EvalContext, Result};

/// The approximate memory of one value in a column, without its variable-length data.
pub(crate) const CELL_BYTES: usize = 32;

/// Values of variable length in one buffer.
#[derive(Clone, Debug, Default)]
pub struct VarValues {
    data: Vec<u8>,
    spans: Vec<Option<(usize, usize)>>,
}

impl VarValues {
    #[inline]
    fn get(&self, row: usize) -> Option<&[u8]> {
        self.spans[row].map(|(start, end)| &self.data[start..end])
    }

    #[inline]
    fn push<T>(&mut self, value: Option<T>, write: impl FnOnce(T, &mut Vec<u8>)) {
        let start = self.data.len();
        let span = value.map(|value| {
            write(value, &mut self.data);
            (start, self.data.len())
        });
        self.spans.push(span);
    }
}

/// The owned form of an [`EvalType`]. It gives generic code typed access to columns.
pub trait Scalar: Sized + Send + 'static {
    /// The type that this Rust type represents.
    const TYPE: EvalType;
    /// The borrowed form.
    type Ref<'a>: Copy;
    /// The contents of a column.
    type Values;

    /// Returns empty contents with space for `rows` values.
    fn values(rows: usize) -> Self::Values;
    /// Returns the contents of `column`.
    ///
    /// # Panics
    /// If the column has another type. Plans are type-checked when they are built.
    fn values_of(column: &Column) -> &Self::Values;
    /// Wraps the contents in a column.
    fn into_column(values: Self::Values) -> Column;
    /// Returns the value at `row`. `None` is NULL.
    fn get(values: &Self::Values, row: usize) -> Option<Self::Ref<'_>>;
    /// Appends a value.
    fn push(values: &mut Self::Values, value: Option<Self::Ref<'_>>);
    /// Borrows the value.
    fn borrow(&self) -> Self::Ref<'_>;
    /// Returns the bytes of variable-length data in `values`.
    fn data_len(_values: &Self::Values) -> usize {
        0
    }
}

macro_rules! column_access {
    ($variant:ident) => {
        const TYPE: EvalType = EvalType::$variant;

        #[inline]
        fn values_of(column: &Column) -> &Self::Values {
            match column {
                Column::$variant(values) => values,
                other => unreachable!("expected {:?} values, found {:?}", Self::TYPE, other.eval_type()),
            }
        }

        fn into_column(values: Self::Values) -> Column {
            Column::$variant(values)
        }
    };
}

macro_rules! fixed_scalars {
    ($($variant:ident: $type:ty),*) => {$(
        impl Scalar for $type {
            type Ref<'a> = $type;
            type Values = Vec<Option<$type>>;
            column_access!($variant);

            fn values(rows: usize) -> Self::Values {
                Vec::with_capacity(rows)
            }

            #[inline]
            fn get(values: &Self::Values, row: usize) -> Option<$type> {
                values[row]
            }

            #[inline]
            fn push(values: &mut Self::Values, value: Option<$type>) {
                values.push(value);
            }

            #[inline]
            fn borrow(&self) -> $type {
                *self
            }
        }
    )*};
}

macro_rules! variable_scalars {
    ($($variant:ident: $type:ty, $borrowed:ty, $read:expr, $write:expr;)*) => {$(
        impl Scalar for $type {
            type Ref<'a> = $borrowed;
            type Values = VarValues;
            column_access!($variant);

            fn values(rows: usize) -> VarValues {
                VarValues { data: Vec::new(), spans: Vec::with_capacity(rows) }
            }

            #[inline]
            fn get(values: &VarValues, row: usize) -> Option<Self::Ref<'_>> {
                values.get(row).map($read)
            }

            #[inline]
            fn push(values: &mut VarValues, value: Option<Self::Ref<'_>>) {
                values.push(value, $write);
            }

            #[inline]
            fn borrow(&self) -> Self::Ref<'_> {
                self.as_ref()
            }

            fn data_len(values: &VarValues) -> usize {
                values.data.len()
            }
        }
    )*};
}

fixed_scalars!(Int: i64, Real: f64, Time: Time, Duration: Duration);

impl Scalar for Decimal {
    type Ref<'a> = Decimal;
    type Values = DecimalValues;
    column_access!(Decimal);

    fn values(rows: usize) -> DecimalValues {
        DecimalValues::with_capacity(rows)
    }

    #[inline(always)]
    fn get(values: &DecimalValues, row: usize) -> Option<Decimal> {
        values.get(row)
    }

    #[inline(always)]
    fn push(values: &mut DecimalValues, value: Option<Decimal>) {
        values.push(value);
    }

    #[inline]
    fn borrow(&self) -> Decimal {
        *self
    }
}

variable_scalars! {
    String: Str, &'a [u8], |bytes| bytes, |bytes, out| out.extend_from_slice(bytes);
    Json: Json, JsonRef<'a>, JsonRef::from_encoded, JsonRef::encode;
    Vector: Vector, VectorRef<'a>, VectorRef::from_encoded, VectorRef::encode;
}

macro_rules! columns {
    ($($variant:ident: $type:ty, $borrowed:ty;)*) => {
        /// The values of one column.
        #[derive(Clone, Debug)]
        #[allow(missing_docs, reason = "one variant per `EvalType`")]
        pub enum Column {
            $($variant(<$type as Scalar>::Values),)*
        }

        /// One borrowed value of any type.
        #[derive(Clone, Copy, Debug)]
        #[allow(missing_docs, reason = "one variant per `EvalType`")]
        pub enum Value<'a> {
            Null,
            $($variant($borrowed),)*
        }

        impl Column {
            /// Returns an empty column with space for `rows` values.
            pub fn new(eval_type: EvalType, rows: usize) -> Column {
                match eval_type {
                    $(EvalType::$variant => Column::$variant(<$type>::values(rows)),)*
                }
            }

            /// Returns the type of the values.
            pub fn eval_type(&self) -> EvalType {
                match self {
                    $(Column::$variant(_) => EvalType::$variant,)*
                }
            }

            /// Returns the value at `row`.
            #[inline(always)]
            pub fn get(&self, row: usize) -> Value<'_> {
                match self {
                    $(Column::$variant(values) => <$type as Scalar>::get(values, row).map_or(Value::Null, Value::$variant),)*
                }
            }

            /// Returns whether the value at `row` is NULL.
            #[inline(always)]
            pub fn is_null(&self, row: usize) -> bool {
                match self {
                    $(Column::$variant(values) => <$type as Scalar>::get(values, row).is_none(),)*
                }
            }

            /// Appends a value.
            ///
            /// # Panics
            /// If the value is neither NULL nor of the column's type.
            #[inline(always)]
            pub fn push(&mut self, value: Value<'_>) {
                match (self, value) {
                    $(
                        (Column::$variant(values), Value::$variant(value)) => <$type as Scalar>::push(values, Some(value)),
                        (Column::$variant(values), Value::Null) => <$type as Scalar>::push(values, None),
                    )*
                    _ => unreachable!("a value was appended to a column of another type"),
                }
            }

            /// Returns a column of the values at `rows`.
            pub fn gather(&self, rows: &[u32]) -> Column {
                match self {
                    $(Column::$variant(values) => {
                        let mut gathered = <$type>::values(rows.len());
                        for row in rows {
                            <$type as Scalar>::push(&mut gathered, <$type as Scalar>::get(values, *row as usize));
                        }
                        Column::$variant(gathered)
                    })*
                }
            }

            /// Returns the bytes of variable-length data.
            pub fn data_len(&self) -> usize {
                match self {
                    $(Column::$variant(values) => <$type>::data_len(values),)*
                }
            }
        }

        impl Value<'_> {
            /// Returns the value's type, or `None` for NULL.
            pub fn eval_type(self) -> Option<EvalType> {
                match self {
                    Value::Null => None,
                    $(Value::$variant(_) => Some(EvalType::$variant),)*
                }
            }
        }
    };
}

columns! {
    Int: i64, i64;
    Real: f64, f64;
    Decimal: Decimal, Decimal;
    String: Str, &'a [u8];
    Time: Time, Time;
    Duration: Duration, Duration;
    Json: Json, JsonRef<'a>;
    Vector: Vector, VectorRef<'a>;
}

impl Column {
    /// Returns a column of one value.
    pub fn single(eval_type: EvalType, value: Value<'_>) -> Column {
        let mut column = Column::new(eval_type, 1);
        column.push(value);
        column
    }
}

impl Value<'_> {
    /// Returns whether the value is NULL.
    #[inline]
    pub fn is_null(self) -> bool {
        matches!(self, Value::Null)
    }

    /// Returns the value's truth as a condition, or `None` for NULL.
    pub fn truth(self, cx: &mut EvalContext) -> Result<Option<bool>> {
        Ok(Some(match self {
            Value::Null => return Ok(None),
            Value::Int(value) => value != 0,
            Value::Real(value) => value != 0.0,
            Value::Decimal(value) => !value.is_zero(),
            Value::String(text) => number::str_to_f64(cx, text)? != 0.0,
            Value::Time(value) => !value.is_zero(),
            Value::Duration(value) => value.nanos() != 0,
            Value::Json(value) => value.is_true(),
            Value::Vector(value) => value.is_true(),
        }))
    }

    /// Orders two values of the type `field`. NULL is the lowest, and an ENUM is ordered by its number.
    ///
    /// # Panics
    /// If the values have different types.
    pub fn compare(self, other: Value<'_>, field: &FieldType) -> Ordering {
        match (self, other) {
            (Value::Null, _) | (_, Value::Null) => other.is_null().cmp(&self.is_null()),
            (Value::Int(a), Value::Int(b)) if field.is_unsigned() || field.tp.is_hybrid() => {
                (a as u64).cmp(&(b as u64))
            }
            (Value::Int(a), Value::Int(b)) => a.cmp(&b),
            // Adding zero turns -0 into 0.
            (Value::Real(a), Value::Real(b)) => (a + 0.0).total_cmp(&(b + 0.0)),
            (Value::Decimal(a), Value::Decimal(b)) => a.cmp(&b),
            (Value::String(a), Value::String(b)) => field.collation.compare(a, b),
            (Value::Time(a), Value::Time(b)) => a.cmp(&b),
            (Value::Duration(a), Value::Duration(b)) => a.cmp(&b),
            (Value::Json(a), Value::Json(b)) => a.compare(b),
            (Value::Vector(a), Value::Vector(b)) => a.compare(b),
            _ => unreachable!("values of different types were compared"),
        }
    }

    /// Appends self-delimiting bytes that are equal exactly for the values of one GROUP BY group.
    #[inline(always)]
    pub fn write_group_key(self, field: &FieldType, out: &mut Vec<u8>) {
        out.push(u8::from(!self.is_null()));
        match self {
            Value::Null => {}
            Value::Int(value) => out.extend(value.to_le_bytes()),
            Value::Real(value) => out.extend((value + 0.0).to_le_bytes()),
            Value::Decimal(value) => value.write_group_key(out),
            Value::String(text) => {
                let start = out.len();
                out.extend([0; 4]);
                field.collation.write_sort_key(text, out);
                let len = (out.len() - start) as u32;
                out[start..start + 4].copy_from_slice(&len.to_le_bytes());
            }
            Value::Time(value) => out.extend(value.group_key().to_le_bytes()),
            Value::Duration(value) => out.extend(value.nanos().to_le_bytes()),
            Value::Json(value) => value.write_group_key(out),
            Value::Vector(value) => value.write_group_key(out),
        }
    }
}

/// A value that outlives its batch.
#[derive(Clone, Debug)]
pub(crate) enum OwnedValue {
    Fixed(Value<'static>),
    /// A column of one value.
    Variable(Column),
}

impl OwnedValue {
    pub(crate) fn new(value: Value<'_>) -> OwnedValue {
        match value {
            Value::Null => OwnedValue::Fixed(Value::Null),
            Value::Int(value) => OwnedValue::Fixed(Value::Int(value)),
            Value::Real(value) => OwnedValue::Fixed(Value::Real(value)),
            Value::Decimal(value) => OwnedValue::Fixed(Value::Decimal(value)),
            Value::Time(value) => OwnedValue::Fixed(Value::Time(value)),
            Value::Duration(value) => OwnedValue::Fixed(Value::Duration(value)),
            Value::String(_) => OwnedValue::Variable(Column::single(EvalType::String, value)),
            Value::Json(_) => OwnedValue::Variable(Column::single(EvalType::Json, value)),
            Value::Vector(_) => OwnedValue::Variable(Column::single(EvalType::Vector, value)),
        }
    }

    #[inline]
    pub(crate) fn get(&self) -> Value<'_> {
        match self {
            OwnedValue::Fixed(value) => *value,
            OwnedValue::Variable(column) => column.get(0),
        }
    }

    /// Returns the approximate memory of the value.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<OwnedValue>()
            + match self {
                OwnedValue::Fixed(_) => 0,
                OwnedValue::Variable(column) => column.data_len(),
            }
    }
}

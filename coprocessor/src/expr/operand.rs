//! The input rows and the result of an evaluation.

use std::borrow::Cow;

use crate::column::{Column, Scalar, Value};

/// The rows of a batch over which an expression is evaluated.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    /// Columns that no expression reads may be absent.
    columns: &'a [Option<Column>],
    len: usize,
    /// The selected rows of the batch, or `None` for all.
    selection: Option<&'a [u32]>,
}

impl<'a> Input<'a> {
    /// Returns all `len` rows of a batch.
    pub(crate) fn new(columns: &'a [Option<Column>], len: usize) -> Input<'a> {
        Input { columns, len, selection: None }
    }

    /// Returns the number of rows.
    pub(crate) fn len(self) -> usize {
        self.len
    }

    /// Returns the rows at the ascending `positions` of this input. `buffer` holds the new selection.
    pub(crate) fn select<'b>(self, positions: &'b [u32], buffer: &'b mut Vec<u32>) -> Input<'b>
    where
        'a: 'b,
    {
        let selection = match self.selection {
            _ if positions.len() == self.len => return self,
            None => positions,
            Some(rows) => {
                buffer.clear();
                buffer.extend(positions.iter().map(|position| rows[*position as usize]));
                buffer
            }
        };
        Input { columns: self.columns, len: selection.len(), selection: Some(selection) }
    }

    pub(super) fn column(self, position: usize) -> Operand<'a> {
        let column = self.columns[position].as_ref().expect("executors decode the columns that expressions read");
        match self.selection {
            None => Operand { column: Cow::Borrowed(column), mask: usize::MAX },
            Some(rows) => Operand::owned(column.gather(rows)),
        }
    }
}

/// The values of an expression, indexed by the position of the row in the [`Input`].
pub(crate) struct Operand<'a> {
    column: Cow<'a, Column>,
    /// Zero for a constant, so that every position reads its one value without a branch.
    mask: usize,
}

impl<'a> Operand<'a> {
    pub(super) fn constant(column: &'a Column) -> Operand<'a> {
        Operand { column: Cow::Borrowed(column), mask: 0 }
    }

    pub(super) fn owned(column: Column) -> Operand<'a> {
        Operand { column: Cow::Owned(column), mask: usize::MAX }
    }

    /// Returns the value at `position`.
    #[inline]
    pub(crate) fn value(&self, position: usize) -> Value<'_> {
        self.column.get(position & self.mask)
    }

    /// Returns whether the value at `position` is NULL.
    #[inline]
    pub(crate) fn is_null(&self, position: usize) -> bool {
        self.column.is_null(position & self.mask)
    }

    /// Returns the values. A constant has only one.
    pub(crate) fn values<T: Scalar>(&self) -> &T::Values {
        T::values_of(&self.column)
    }

    /// Returns a function from a position to its value, which checks the type only once.
    #[inline]
    pub(crate) fn reader<'b, T: Scalar>(&'b self) -> impl Fn(usize) -> Option<T::Ref<'b>> + Copy {
        let (values, mask) = (T::values_of(&self.column), self.mask);
        move |position| T::get(values, position & mask)
    }

    /// Returns the variable-length data that the operand owns.
    pub(super) fn owned_bytes(&self) -> usize {
        if matches!(self.column, Cow::Owned(_)) { self.column.data_len() } else { 0 }
    }

    /// Returns the variable-length data that [`into_column`](Self::into_column) would copy.
    pub(crate) fn borrowed_bytes(&self, len: usize) -> usize {
        (self.column.data_len() - self.owned_bytes()) * if self.mask == 0 { len } else { 1 }
    }

    /// Returns the values as a column of `len` rows.
    pub(crate) fn into_column(self, len: usize) -> Column {
        if self.mask == 0 { self.column.gather(&vec![0; len]) } else { self.column.into_owned() }
    }
}

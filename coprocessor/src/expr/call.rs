//! Turns a function of single values into an expression that loops over a batch.

use bytes::Bytes;
use prost::Message;
use proto::tipb;

use super::{Expr, Input, Operand};
use crate::column::{CELL_BYTES, Column, Scalar, Value, check_size};
use crate::types::{EvalType, FieldType};
use crate::{Error, EvalContext, Result};

/// A call of a scalar function while its plan is built. Each method that takes `self` checks the number and the types
/// of the arguments, and returns the finished expression.
pub(crate) struct Call {
    /// The type of the result.
    pub(crate) field: FieldType,
    args: Vec<Expr>,
    metadata: Bytes,
}

impl Call {
    pub(crate) fn new(field: FieldType, args: Vec<Expr>) -> Call {
        Call { field, args, metadata: Bytes::new() }
    }

    pub(crate) fn with_metadata(self, metadata: Bytes) -> Call {
        Call { metadata, ..self }
    }

    /// Returns the arguments.
    pub(crate) fn args(&self) -> &[Expr] {
        &self.args
    }

    /// Returns a copy of an argument's declared type.
    pub(crate) fn arg_field(&self, index: usize) -> Result<FieldType> {
        let arg = self.args.get(index).ok_or_else(|| Error::plan(format!("argument {} is missing", index + 1)))?;
        Ok(arg.field.clone())
    }

    /// Returns whether a cast is part of a UNION, where a negative number becomes an unsigned 0.
    pub(crate) fn in_union(&self) -> Result<bool> {
        Ok(tipb::InUnionMetadata::decode(self.metadata.clone())?.in_union)
    }

    /// A function of one argument. NULL gives NULL.
    pub(crate) fn unary<A: Scalar, R: Scalar>(
        self,
        f: impl Fn(&mut EvalContext, A::Ref<'_>) -> Result<Option<R>> + Send + 'static,
    ) -> Result<Expr> {
        self.unary_nullable::<A, R>(move |cx, a| a.map_or(Ok(None), |a| f(cx, a)))
    }

    /// A function of one argument that may be NULL.
    pub(crate) fn unary_nullable<A: Scalar, R: Scalar>(
        self,
        f: impl Fn(&mut EvalContext, Option<A::Ref<'_>>) -> Result<Option<R>> + Send + 'static,
    ) -> Result<Expr> {
        self.vectorized::<R>(&[A::TYPE], move |cx, args, input| {
            let a = args[0].eval(cx, input)?;
            let a = a.reader::<A>();
            collect(input.len(), |row| f(cx, a(row)))
        })
    }

    /// A function of two arguments. Any NULL gives NULL.
    pub(crate) fn binary<A: Scalar, B: Scalar, R: Scalar>(
        self,
        f: impl Fn(&mut EvalContext, A::Ref<'_>, B::Ref<'_>) -> Result<Option<R>> + Send + 'static,
    ) -> Result<Expr> {
        self.binary_nullable::<A, B, R>(move |cx, a, b| match (a, b) {
            (Some(a), Some(b)) => f(cx, a, b),
            _ => Ok(None),
        })
    }

    /// A function of two arguments that may be NULL.
    pub(crate) fn binary_nullable<A: Scalar, B: Scalar, R: Scalar>(
        self,
        f: impl Fn(&mut EvalContext, Option<A::Ref<'_>>, Option<B::Ref<'_>>) -> Result<Option<R>> + Send + 'static,
    ) -> Result<Expr> {
        self.vectorized::<R>(&[A::TYPE, B::TYPE], move |cx, args, input| {
            let (a, b) = (args[0].eval(cx, input)?, args[1].eval(cx, input)?);
            let (a, b) = (a.reader::<A>(), b.reader::<B>());
            collect(input.len(), |row| f(cx, a(row), b(row)))
        })
    }

    /// A function of any number of arguments, which may be NULL. All such functions with one result type share a loop,
    /// so this is also the form that compiles fastest.
    pub(crate) fn rowwise<R: Scalar>(
        self,
        types: &[EvalType],
        f: impl Fn(&mut EvalContext, Row<'_>) -> Result<Option<R>> + Send + 'static,
    ) -> Result<Expr> {
        self.rowwise_boxed(types, Box::new(f))
    }

    fn rowwise_boxed<R: Scalar>(self, types: &[EvalType], f: RowFunction<R>) -> Result<Expr> {
        self.vectorized::<R>(types, move |cx, args, input| {
            cx.hold(args.iter().filter(|arg| arg.as_constant().is_none()).count() * input.len() * CELL_BYTES)?;
            // Unlike iterator adapters, a plain loop adds no stack frames to the recursion through nested expressions.
            let mut operands = Vec::with_capacity(args.len());
            for arg in args {
                operands.push(arg.eval(cx, input)?);
            }
            collect(input.len(), |position| {
                cx.interrupt.check()?;
                f(cx, Row { operands: &operands, position })
            })
        })
    }

    /// A function that evaluates its own arguments, possibly for only some rows. It returns one `R` per input row.
    pub(crate) fn vectorized<R: Scalar>(
        self,
        types: &[EvalType],
        kernel: impl Fn(&mut EvalContext, &[Expr], Input<'_>) -> Result<Column> + Send + 'static,
    ) -> Result<Expr> {
        Ok(Expr::function::<R>(self.field, coerce_all(self.args, types)?, Box::new(kernel)))
    }
}

type RowFunction<R> = Box<dyn Fn(&mut EvalContext, Row<'_>) -> Result<Option<R>> + Send>;

fn coerce_all(args: Vec<Expr>, types: &[EvalType]) -> Result<Vec<Expr>> {
    if args.len() != types.len() {
        return Err(Error::plan(format!("expected {} arguments, got {}", types.len(), args.len())));
    }
    args.into_iter().zip(types).map(|(arg, target)| arg.coerce(*target)).collect()
}

/// Returns the column of the results of `f` for `len` rows.
#[inline]
pub(crate) fn collect<R: Scalar>(len: usize, mut f: impl FnMut(usize) -> Result<Option<R>>) -> Result<Column> {
    let mut values = R::values(len);
    for row in 0..len {
        R::push(&mut values, f(row)?.as_ref().map(R::borrow));
        check_size(R::data_len(&values))?;
    }
    Ok(R::into_column(values))
}

/// The arguments of a [`Call::rowwise`] function for one row.
#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    operands: &'a [Operand<'a>],
    position: usize,
}

impl<'a> Row<'a> {
    /// Returns the number of arguments.
    pub(crate) fn len(self) -> usize {
        self.operands.len()
    }

    /// Returns an argument, which must have been declared as a `T`. `None` is NULL.
    pub(crate) fn get<T: Scalar>(self, index: usize) -> Option<T::Ref<'a>> {
        self.operands[index].reader::<T>()(self.position)
    }

    /// Returns an argument of any type.
    pub(crate) fn value(self, index: usize) -> Value<'a> {
        self.operands[index].value(self.position)
    }
}

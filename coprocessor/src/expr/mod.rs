//! Type-checked expression trees, evaluated over a batch of rows at a time.

mod call;
mod operand;

pub(crate) use call::{Call, Row, collect};
pub(crate) use operand::{Input, Operand};

use crate::column::{Column, Scalar, Value};
use crate::types::{EvalType, FieldType, SqlType, Str};
use crate::{Error, EvalContext, Result};

/// Computes a function's result for all rows of the input. It evaluates the arguments that it needs.
type Kernel = Box<dyn Fn(&mut EvalContext, &[Expr], Input<'_>) -> Result<Column> + Send>;

/// An expression over the columns of an executor's input.
pub(crate) struct Expr {
    field: FieldType,
    eval_type: EvalType,
    node: Node,
}

enum Node {
    /// The position of a column in the input.
    Column(usize),
    /// A column of one value.
    Constant(Column),
    Function {
        args: Vec<Expr>,
        kernel: Kernel,
    },
}

impl Expr {
    /// Returns a reference to the input column at `position`.
    pub(crate) fn column(position: usize, field: FieldType) -> Expr {
        Expr { eval_type: field.tp.eval_type(), field, node: Node::Column(position) }
    }

    /// Returns a constant.
    pub(crate) fn constant(value: Value<'_>, field: FieldType) -> Expr {
        let eval_type = value.eval_type().unwrap_or(field.tp.eval_type());
        Expr { field, eval_type, node: Node::Constant(Column::single(eval_type, value)) }
    }

    /// Returns the declared type.
    pub(crate) fn field(&self) -> &FieldType {
        &self.field
    }

    /// Returns the type of the columns that [`eval`](Self::eval) returns.
    pub(crate) fn eval_type(&self) -> EvalType {
        self.eval_type
    }

    /// Returns the value of a constant.
    pub(crate) fn as_constant(&self) -> Option<Value<'_>> {
        match &self.node {
            Node::Constant(column) => Some(column.get(0)),
            _ => None,
        }
    }

    /// Appends the positions of the input columns that the expression reads.
    pub(crate) fn collect_columns(&self, positions: &mut Vec<usize>) {
        match &self.node {
            Node::Column(position) => positions.push(*position),
            Node::Constant(_) => {}
            Node::Function { args, .. } => args.iter().for_each(|arg| arg.collect_columns(positions)),
        }
    }

    /// Returns one value for each row of `input`.
    pub(crate) fn eval<'a>(&'a self, cx: &mut EvalContext, input: Input<'a>) -> Result<Operand<'a>> {
        cx.interrupt.check()?;
        let held_bytes = cx.held_bytes;
        let operand = match &self.node {
            Node::Column(position) => input.column(*position),
            Node::Constant(column) => Operand::constant(column),
            Node::Function { args, kernel } => Operand::owned(kernel(cx, args, input)?),
        };
        // The arguments have been dropped, so only the result still counts toward the batch's memory.
        cx.held_bytes = held_bytes;
        cx.hold(operand.owned_bytes())?;
        Ok(operand)
    }

    /// Makes the expression return `target` values. Only NULL and the hybrid types (ENUM, SET and BIT) change their
    /// type without a cast.
    pub(crate) fn coerce(self, target: EvalType) -> Result<Expr> {
        let field = self.field.clone();
        let value = match (self.as_constant(), self.eval_type, target) {
            (_, source, _) if source == target => return Ok(self),
            (Some(Value::Null), _, _) => Value::Null,
            _ if field.tp == SqlType::Null => Value::Null,
            (_, EvalType::Int, EvalType::String) if field.tp.is_hybrid() => return self.hybrid_to_string(),
            (Some(Value::String(_)), _, EvalType::Int) => return self.bits_to_int(),
            (_, EvalType::String, EvalType::Int) if field.tp == SqlType::Bit => return self.bits_to_int(),
            (_, source, _) => {
                return Err(Error::plan(format!("expected an operand of type {target:?}, got {source:?}")));
            }
        };
        Ok(Expr { field, eval_type: target, node: Node::Constant(Column::single(target, value)) })
    }

    fn hybrid_to_string(self) -> Result<Expr> {
        let field = self.field.clone();
        Call::new(field.clone(), vec![self]).unary::<i64, Str>(move |_, number| {
            let mut text = Vec::new();
            field.write_hybrid(number as u64, &mut text)?;
            Ok(Some(text))
        })
    }

    /// Reads a BIT value or a binary literal as a big-endian number.
    fn bits_to_int(self) -> Result<Expr> {
        Call::new(self.field.clone(), vec![self]).unary::<Str, i64>(|cx, bytes| {
            let number = bytes.iter().try_fold(0u64, |number, byte| Some(number.checked_mul(256)? | u64::from(*byte)));
            if number.is_none() {
                cx.handle_truncate(Error::truncated("BINARY", format_args!("0x{}", hex::encode(bytes))))?;
            }
            Ok(Some(number.unwrap_or(u64::MAX) as i64))
        })
    }

    fn function<R: Scalar>(field: FieldType, args: Vec<Expr>, kernel: Kernel) -> Expr {
        Expr { field, eval_type: R::TYPE, node: Node::Function { args, kernel } }
    }
}

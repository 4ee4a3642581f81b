//! Builds expressions from their protobuf form.

use prost::Message;
use proto::tipb::{self, ExprType};

use super::{Call, Expr};
use crate::codec::datum::{decode_f64, decode_i64, decode_u64};
use crate::column::Value;
use crate::types::{Decimal, Duration, FieldType, JsonRef, SqlType, Time, VectorRef};
use crate::{Error, EvalContext, Result, functions};

/// The deepest nesting of an expression. Building and evaluating it recurse.
const DEPTH_MAX: usize = 1000;

impl Expr {
    /// Builds an expression over input columns of the types in `schema`.
    pub(crate) fn build(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext) -> Result<Expr> {
        build(expr, schema, cx, 1)
    }

    /// Builds the arguments of a scalar or an aggregate function.
    pub(crate) fn build_args(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext) -> Result<Vec<Expr>> {
        build_args(expr, schema, cx, 1)
    }
}

fn build(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext, depth: usize) -> Result<Expr> {
    if expr.tp == ExprType::ScalarFunc as i32 {
        cx.signatures.push(expr.sig);
        function(expr, build_args(expr, schema, cx, depth)?)
    } else {
        leaf(expr, schema, cx)
    }
}

fn build_args(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext, depth: usize) -> Result<Vec<Expr>> {
    if depth >= DEPTH_MAX {
        return Err(Error::plan(format!("an expression is nested more than {DEPTH_MAX} levels deep")));
    }
    let mut args = Vec::with_capacity(expr.children.len());
    for child in &expr.children {
        args.push(build(&*decode(child)?, schema, cx, depth + 1)?);
    }
    Ok(args)
}

// This function, `function` and `leaf` are not inlined, so that the frames of the recursion stay small.
#[inline(never)]
fn decode(bytes: &bytes::Bytes) -> Result<Box<tipb::Expr>> {
    Ok(Box::new(tipb::Expr::decode(bytes.clone())?))
}

#[inline(never)]
fn function(expr: &tipb::Expr, args: Vec<Expr>) -> Result<Expr> {
    functions::build(expr.sig, Call::new(field_of(expr)?, args).with_metadata(expr.val.clone()))
}

fn field_of(expr: &tipb::Expr) -> Result<FieldType> {
    FieldType::from_proto(expr.field_type.as_ref().ok_or_else(|| Error::plan("an expression has no field type"))?)
}

#[inline(never)]
fn leaf(expr: &tipb::Expr, schema: &[FieldType], cx: &EvalContext) -> Result<Expr> {
    let bytes = &mut &expr.val[..];
    let unsupported = || Error::plan(format!("unsupported expression type {}", expr.tp));
    let tp = ExprType::try_from(expr.tp).map_err(|_| unsupported())?;
    if tp == ExprType::ColumnRef {
        return column_ref(expr, decode_i64(bytes)?, schema);
    }
    let field = field_of(expr)?;
    let value = match tp {
        ExprType::Null => Value::Null,
        ExprType::Int64 => Value::Int(decode_i64(bytes)?),
        ExprType::Uint64 | ExprType::MysqlEnum | ExprType::MysqlSet => Value::Int(decode_u64(bytes)? as i64),
        ExprType::Float32 | ExprType::Float64 => Value::Real(decode_f64(bytes)?),
        ExprType::String | ExprType::Bytes | ExprType::MysqlBit => Value::String(bytes),
        ExprType::MysqlDecimal => Value::Decimal(Decimal::decode(bytes)?),
        ExprType::MysqlDuration => {
            let fsp = if field.tp == SqlType::Duration && field.decimal >= 0 { field.fsp() } else { 6 };
            Value::Duration(Duration::new(decode_i64(bytes)?, fsp)?)
        }
        ExprType::MysqlTime => {
            Value::Time(Time::from_packed(decode_u64(bytes)?, field.time_kind(), field.fsp(), &cx.time_zone)?)
        }
        ExprType::MysqlJson => Value::Json(JsonRef::decode(bytes)?),
        ExprType::TiDbVectorFloat32 => Value::Vector(VectorRef::decode(bytes)?),
        _ => return Err(unsupported()),
    };
    Ok(Expr::constant(value, field))
}

fn column_ref(expr: &tipb::Expr, position: i64, schema: &[FieldType]) -> Result<Expr> {
    let Some(column) = usize::try_from(position).ok().and_then(|position| schema.get(position)) else {
        return Err(Error::plan(format!("column {position} is not among the {} input columns", schema.len())));
    };
    // The reference may have other flags or another collation than the column, but not another representation.
    let declared = expr.field_type.as_ref().map(FieldType::from_proto).transpose()?;
    let field = match declared.filter(|field| field.tp.eval_type() == column.tp.eval_type()) {
        Some(field) => FieldType { elems: column.elems.clone().or(field.elems), ..field },
        None => column.clone(),
    };
    Ok(Expr::column(position as usize, field))
}

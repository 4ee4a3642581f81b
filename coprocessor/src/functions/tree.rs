//! Builds expressions from their protobuf form.

use prost::Message;
use proto::tipb::{self, ExprType};

use crate::codec::datum::{decode_f64, decode_i64, decode_u64};
use crate::column::Value;
use crate::expr::{Call, Expr};
use crate::types::{Collation, Decimal, Duration, EvalType, FieldType, JsonRef, SqlType, Time, VectorRef};
use crate::{Error, EvalContext, Result, functions};

/// The deepest nesting of an expression. Building and evaluating it recurse.
const DEPTH_MAX: usize = 1000;

impl Expr {
    /// Builds an expression over input columns of the types in `schema`.
    pub(crate) fn build(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext) -> Result<Expr> {
        build(expr, schema, cx, 1)
    }

    /// Builds a column of a projection. Its values have the representation of its declared type.
    pub(crate) fn build_projected(expr: &tipb::Expr, schema: &[FieldType], cx: &mut EvalContext) -> Result<Expr> {
        let expr = build(expr, schema, cx, 1)?;
        let eval_type = expr.field().tp.eval_type();
        expr.coerce(eval_type)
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
    let call = Call::new(result_field_of(expr)?, args);
    functions::build(expr.sig, call.with_metadata(expr.val.clone()))
}

/// Returns the result type of a function.
///
/// TiDB overwrites the collation of that type with one derived from the arguments or the connection. When a string is
/// converted to another character set, only the type's `charset` field therefore names the target. The result then gets
/// that set's default collation.
fn result_field_of(expr: &tipb::Expr) -> Result<FieldType> {
    let field = field_of(expr)?;
    let target = (expr.field_type.as_ref())
        .filter(|sent| field.tp.eval_type() == EvalType::String && sent.collate < 0)
        .filter(|sent| sent.charset != field.collation.charset().name())
        .and_then(|sent| Collation::default_of(&sent.charset));
    Ok(FieldType { collation: target.unwrap_or(field.collation), ..field })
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
        ExprType::MysqlDecimal => Value::Decimal(pad(Decimal::decode(bytes)?, field.decimal)),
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

/// A constant has at least the scale of its type.
fn pad(value: Decimal, scale: i32) -> Decimal {
    if scale > value.scale().into() { value.truncate(scale) } else { value }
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

#[cfg(test)]
mod tests {
    use proto::tipb::ScalarFuncSig as Sig;

    use super::*;
    use crate::expr::Input;
    use crate::functions::testing::{context, show};

    /// Returns a type with the collation utf8mb4_general_ci, whatever the character set.
    fn sent(tp: SqlType, flen: i32, charset: &str) -> tipb::FieldType {
        tipb::FieldType { tp: tp as i32, flen, collate: -45, charset: charset.into(), ..Default::default() }
    }

    fn constant(tp: ExprType, val: &[u8], field: tipb::FieldType) -> tipb::Expr {
        tipb::Expr { tp: tp as i32, val: val.to_vec().into(), field_type: Some(field), ..Default::default() }
    }

    fn apply(sig: Sig, field: tipb::FieldType, arg: tipb::Expr) -> tipb::Expr {
        let children = vec![arg.encode_to_vec().into()];
        tipb::Expr { sig: sig as i32, children, ..constant(ExprType::ScalarFunc, &[], field) }
    }

    /// Returns the result, and the codes of the error or the warnings.
    fn evaluate(expr: &tipb::Expr) -> (String, Vec<i32>) {
        let mut cx = context();
        let expr = Expr::build(expr, &[], &mut cx).expect("a valid plan");
        match expr.eval(&mut cx, Input::new(&[], 1)) {
            Ok(result) => (show(result.value(0), expr.field()), cx.warnings().iter().filter_map(Error::code).collect()),
            Err(error) => ("error".into(), error.code().into_iter().collect()),
        }
    }

    #[test]
    fn conversions_follow_the_name_of_the_character_set_and_fail_even_in_a_cast() {
        let text = |charset| sent(SqlType::VarString, -1, charset);
        let bytes = |val: &[u8]| constant(ExprType::Bytes, val, text("binary"));
        let decoded = |val: &[u8], charset| apply(Sig::FromBinary, text(charset), bytes(val));
        for (expr, result, codes) in [
            (apply(Sig::CastStringAsString, sent(SqlType::String, 3, "binary"), bytes(b"a")), "a\0\0", &[][..]),
            (apply(Sig::CastStringAsString, sent(SqlType::String, 3, "utf8mb4"), bytes(b"a")), "a", &[]),
            (decoded(b"\xd6\xd0", "gbk"), "中", &[]),
            (decoded("é".as_bytes(), "ascii"), "error", &[3854]),
            (apply(Sig::CastStringAsString, text("utf8mb4"), decoded(b"\xff", "utf8mb4")), "error", &[3854]),
        ] {
            assert_eq!(evaluate(&expr), (result.into(), codes.to_vec()));
        }
    }

    #[test]
    fn a_decimal_constant_is_padded_but_not_rounded() {
        let one_and_a_half = |decimal| {
            let field = tipb::FieldType { decimal, ..sent(SqlType::Decimal, -1, "binary") };
            evaluate(&constant(ExprType::MysqlDecimal, &[2, 1, 0x81, 5], field)).0
        };
        assert_eq!([-1, 0, 3].map(one_and_a_half), ["1.5", "1.5", "1.500"]);
        assert!(one_and_a_half(i32::MAX).len() < 100);
    }
}

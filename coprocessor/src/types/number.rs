//! Conversions between numbers and text.
#![allow(unused, missing_docs, clippy::all)]
use super::Decimal;
use crate::{EvalContext, Result};

/// Parses the numeric prefix of `text`. A remainder is a truncation.
pub fn str_to_f64(cx: &mut EvalContext, text: &[u8]) -> Result<f64> {
    todo!()
}
pub fn str_to_i64(cx: &mut EvalContext, text: &[u8]) -> Result<i64> {
    todo!()
}
pub fn str_to_decimal(cx: &mut EvalContext, text: &[u8]) -> Result<Decimal> {
    todo!()
}

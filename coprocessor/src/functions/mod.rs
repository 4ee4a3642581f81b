//! The scalar functions that TiDB pushes down, in one table per family. TiDB's own evaluation defines their results.

mod arithmetic;
mod cast;
mod compare;
mod control;
mod date_arithmetic;
mod json;
mod like;
mod logic;
mod math;
mod memo;
mod misc;
mod regexp;
mod string;
#[cfg(test)]
pub(crate) mod testing;
mod time;
mod tree;
mod uuids;
mod vector;

use proto::tipb::ScalarFuncSig as Sig;

use crate::expr::{Call, Expr};
use crate::{Error, Result};

/// Signatures, each with the function that builds its expression.
type Table = &'static [(Sig, fn(Call) -> Result<Expr>)];

/// The most frequent families come first.
static TABLES: &[Table] = &[
    compare::FUNCTIONS,
    logic::FUNCTIONS,
    arithmetic::FUNCTIONS,
    control::FUNCTIONS,
    like::FUNCTIONS,
    cast::number::FUNCTIONS,
    cast::string::FUNCTIONS,
    cast::time::FUNCTIONS,
    cast::json::FUNCTIONS,
    string::FUNCTIONS,
    math::FUNCTIONS,
    time::FUNCTIONS,
    date_arithmetic::FUNCTIONS,
    json::FUNCTIONS,
    regexp::FUNCTIONS,
    vector::FUNCTIONS,
    misc::FUNCTIONS,
    uuids::FUNCTIONS,
];

/// Returns all supported signatures.
pub fn signatures() -> impl Iterator<Item = Sig> {
    TABLES.iter().copied().flatten().map(|(sig, _)| *sig)
}

/// Returns whether one call of a function may take milliseconds, even on short arguments.
pub(crate) fn is_regexp(sig: i32) -> bool {
    has(regexp::FUNCTIONS, sig)
}

/// Returns whether a function's cost may be out of proportion to the size of its arguments.
pub(crate) fn is_costly(sig: i32) -> bool {
    let others = [Sig::LikeSig, Sig::Space, Sig::Replace];
    is_regexp(sig) || has(json::FUNCTIONS, sig) || others.iter().any(|other| *other as i32 == sig)
}

fn has(table: Table, sig: i32) -> bool {
    table.iter().any(|(known, _)| *known as i32 == sig)
}

/// Builds a call of the function with the signature number `sig`.
pub(crate) fn build(sig: i32, call: Call) -> Result<Expr> {
    let name = || Sig::try_from(sig).map_or_else(|_| sig.to_string(), |sig| sig.as_str_name().to_owned());
    let Some((_, build)) = TABLES.iter().copied().flatten().find(|(known, _)| *known as i32 == sig) else {
        return Err(Error::plan(format!("the scalar function {} is not supported", name())));
    };
    build(call).map_err(|error| match error.code() {
        None => Error::plan(format!("{}: {error}", name())),
        Some(_) => error,
    })
}

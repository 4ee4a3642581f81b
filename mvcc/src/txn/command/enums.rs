//! The enums of a request. prost's accessors map an unknown value to the default, which would turn a new kind of
//! mutation into a Put, or skip a check that the client asked for.

use crate::txn::TxnError;

/// Converts `value`. `name` is what the error calls it.
pub(super) fn known<E: TryFrom<i32>>(value: i32, name: &str) -> Result<E, TxnError> {
    E::try_from(value).map_err(|_| TxnError::Invalid(format!("unknown {name} {value}")))
}

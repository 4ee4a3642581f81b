//! Casts. The result type holds the length, scale, sign and character set to convert to.

pub(super) mod json;
pub(super) mod number;
pub(super) mod string;
pub(super) mod time;

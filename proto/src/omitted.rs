//! What a decoder does with a field of a request that its message does not have.
//!
//! | The field | In a plan | In another request |
//! |---|---|---|
//! | is `harmless` in `omitted-fields.txt` | skipped | skipped |
//! | is `refused` there | an error with its name | an error with its name |
//! | is unknown | an error with its number | skipped, counted and logged once |
//!
//! A field that is zero or empty never fails a request. Go's encoders write many fields whether or not they are set, so
//! a later TiDB may add one to every plan.

use bytes::Buf;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The decoder's knowledge of the fields that one message lacks.
pub(crate) struct Omitted {
    message: &'static str,
    is_plan: bool,
    /// The number of each known field, and the error if it is refused.
    known: &'static [(u32, Option<&'static str>)],
    /// One bit for each unknown field that has been logged, by its number modulo 64. That bounds the log.
    logged: AtomicU64,
}

/// A counter with a cache line of its own, because a newer client may send an unknown field with every request.
#[repr(align(64))]
struct Counter(AtomicU64);

static COUNTERS: [Counter; 64] = [const { Counter(AtomicU64::new(0)) }; 64];
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static COUNTER: &'static Counter = &COUNTERS[THREADS.fetch_add(1, Relaxed) % COUNTERS.len()];
}

/// Returns how many unknown fields this process has skipped in requests.
pub fn unknown_fields() -> u64 {
    COUNTERS.iter().map(|counter| counter.0.load(Relaxed)).sum()
}

impl Omitted {
    /// Skips the field `number`, whose key has been read from `buf`.
    #[inline(never)]
    fn skip(&self, wire_type: WireType, number: u32, buf: &mut impl Buf, cx: DecodeContext) -> Result<(), DecodeError> {
        let known = self.known.iter().find(|(known, _)| *known == number);
        let is_set = || !is_zero(wire_type, buf.chunk());
        match known {
            Some((_, Some(refusal))) if is_set() => return Err(error((*refusal).to_owned())),
            Some(_) => {}
            None if self.is_plan && is_set() => {
                return Err(error(format!("the field {number} of {} is unknown to this release", self.message)));
            }
            None => self.record(number),
        }
        prost::encoding::skip_field(wire_type, number, buf, cx)
    }

    /// Counts the field `number`, which a decoder has skipped, unless it is known.
    pub(crate) fn skipped(&self, number: u32) {
        if self.known.iter().all(|(known, _)| *known != number) {
            self.record(number);
        }
    }

    fn record(&self, number: u32) {
        COUNTER.with(|counter| counter.0.fetch_add(1, Relaxed));
        let bit = 1 << (number % 64);
        if self.logged.load(Relaxed) & bit == 0 && self.logged.fetch_or(bit, Relaxed) & bit == 0 {
            tracing::warn!(
                request = self.message,
                field = number,
                "a request has a field that this release does not know, and ignores; its client may need a later release"
            );
        }
    }
}

/// Returns whether `bytes` start with the value zero, or with an empty string or message.
fn is_zero(wire_type: WireType, bytes: &[u8]) -> bool {
    match wire_type {
        WireType::Varint | WireType::LengthDelimited => bytes.starts_with(&[0]),
        WireType::ThirtyTwoBit => bytes.starts_with(&[0; 4]),
        WireType::SixtyFourBit => bytes.starts_with(&[0; 8]),
        WireType::StartGroup | WireType::EndGroup => false,
    }
}

#[allow(deprecated, reason = "prost has no other way to fail a decoding with a text")]
fn error(text: String) -> DecodeError {
    DecodeError::new(text)
}

/// For each message, a module that its derived decoder uses in place of `prost`.
#[allow(non_snake_case, unused_imports, reason = "the modules are generated, and named after their messages")]
pub(crate) mod decoders {
    macro_rules! decoder {
        ($module:ident, $message:literal, $is_plan:literal, $known:expr) => {
            pub(crate) mod $module {
                use crate::omitted::Omitted;
                pub(crate) use prost::*;

                pub(crate) static OMITTED: Omitted = Omitted {
                    message: $message,
                    is_plan: $is_plan,
                    known: &$known,
                    logged: std::sync::atomic::AtomicU64::new(0),
                };

                pub(crate) mod encoding {
                    pub(crate) use prost::encoding::*;

                    #[inline]
                    pub(crate) fn skip_field(
                        wire_type: WireType,
                        number: u32,
                        buf: &mut impl ::bytes::Buf,
                        cx: DecodeContext,
                    ) -> Result<(), prost::DecodeError> {
                        super::OMITTED.skip(wire_type, number, buf, cx)
                    }
                }
            }
        };
    }

    include!(concat!(env!("OUT_DIR"), "/omitted.rs"));
}

//! Creates and reads UUIDs (RFC 9562).

use bstr::BStr;
use uuid::Uuid;

use super::{Sig, Table};
use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::types::{Decimal, EvalType, Str};
use crate::{Error, EvalContext, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::Uuid, |call| call.rowwise::<Str>(&[], |cx, _| Ok(Some(new_uuid(cx))))),
    (Sig::UuidVersion, |call| of_uuid(call, "uuid_version", |uuid| Some(uuid.get_version_num() as i64))),
    (Sig::UuidTimestamp, |call| of_uuid(call, "uuid_timestamp", unix_time)),
];

/// The intervals of 100 ns from 1582-10-15 to 1970-01-01.
const UNIX_EPOCH_TICKS: u64 = 0x01b2_1dd2_1381_4000;

/// Returns a version 1 UUID with the request's time. Its clock sequence and node are random, 61 bits in all.
fn new_uuid(cx: &mut EvalContext) -> Str {
    let [high, low, mut node @ ..] = cx.prng.next_u64().to_be_bytes();
    // The multicast bit marks a node that is no network card's address (RFC 9562, section 6.10).
    node[0] |= 1;
    let ticks = UNIX_EPOCH_TICKS + cx.now.0 / 100;
    uuid::Builder::from_gregorian_timestamp(ticks, u16::from_be_bytes([high, low]), &node)
        .into_uuid()
        .to_string()
        .into()
}

/// Malformed text gives NULL, as in TiKV. The error with which TiDB itself fails becomes a warning.
fn of_uuid<R: Scalar>(call: Call, name: &'static str, f: fn(Uuid) -> Option<R>) -> Result<Expr> {
    call.rowwise(&[EvalType::String], move |cx, row| {
        let Some(text) = row.get::<Str>(0) else { return Ok(None) };
        let uuid = Uuid::try_parse_ascii(text).inspect_err(|_| {
            let message = format!("Incorrect string value: '{:.128}' for function {name}", BStr::new(text).to_string());
            cx.warn(Error::sql(code::WRONG_VALUE_FOR_TYPE, message));
        });
        Ok(uuid.ok().and_then(f))
    })
}

/// Returns the seconds since 1970, with six decimals. The crate's own timestamps cannot be negative.
fn unix_time(uuid: Uuid) -> Option<Decimal> {
    let (bits, _) = uuid.as_u64_pair();
    let from_ticks = |ticks: u64| (i128::from(ticks) - i128::from(UNIX_EPOCH_TICKS)) / 10;
    let micros = match uuid.get_version_num() {
        1 => from_ticks((bits & 0xfff) << 48 | (bits >> 16 & 0xffff) << 32 | bits >> 32),
        6 => from_ticks(bits >> 16 << 12 | bits & 0xfff),
        7 => i128::from(bits >> 16) * 1000,
        _ => return None,
    };
    Some(Decimal::new(micros, 6))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::functions::testing::{call, context, field};
    use crate::functions::time::testing::check;
    use crate::types::SqlType;

    #[test]
    fn uuids_hold_the_time_and_differ() {
        let uuid: Uuid = call(Sig::Uuid, field(SqlType::VarString), &[]).parse().expect("a UUID");
        assert_eq!((uuid.get_version_num(), uuid.get_variant()), (1, uuid::Variant::RFC4122));
        assert_eq!(uuid.get_timestamp().map(|time| time.to_unix()), Some((1_704_164_645, 0)));
        let mut cx = context();
        assert_eq!((0..1000).map(|_| new_uuid(&mut cx)).collect::<BTreeSet<_>>().len(), 1000);
    }

    /// The first three times are those of RFC 9562, appendix A.
    #[test]
    fn versions_and_times_are_read() {
        let table = "
            UUIDTimestamp decimal | 'C232AB00-9414-11EC-B3C8-9F6BDECED846' => 1645557742.000000
            UUIDTimestamp decimal | '1EC9414C-232A-6B00-B3C8-9F6BDECED846' => 1645557742.000000
            UUIDTimestamp decimal | '017F22E2-79B0-7CC3-98C4-DC0C0C07398F' => 1645557742.000000
            UUIDTimestamp decimal | 'c232ab13941411ecb3c89f6bdeced846' => 1645557742.000001
            UUIDTimestamp decimal | '00000000-0000-1000-8000-000000000000' => -12219292800.000000
            UUIDTimestamp decimal | '919108f7-52d1-4320-9bac-f847db4148a8' => NULL
            UUIDTimestamp decimal | '' => NULL (warning 1411)
            UUIDVersion int | '{919108f7-52d1-4320-9bac-f847db4148a8}' => 4
            UUIDVersion int | 'urn:uuid:017f22e2-79b0-7cc3-98c4-dc0c0c07398f' => 7
            UUIDVersion int | '00000000-0000-0000-0000-000000000000' => 0
            UUIDVersion int | 'ffffffff-ffff-ffff-ffff-ffffffffffff' => 15
            UUIDVersion int | '919108f7-52d1-4320-9bac-f847db4148a' => NULL (warning 1411)
            UUIDVersion int | NULL => NULL";
        check(context, table);
    }
}

//! `DATE_ADD` and `DATE_SUB`. The arguments are the start, the interval's amount and its unit.

mod interval;
mod shift;
#[cfg(test)]
mod tests;

use proto::tipb::ScalarFuncSig as Sig;

use self::shift::Direction::{Add, Sub};
use self::shift::{of_duration, of_text, of_time, of_time_today};
use super::Table;
use crate::types::EvalType::{Decimal, Int, Real, String};

pub(super) const FUNCTIONS: Table = &[
    (Sig::AddDateDatetimeInt, |call| of_time(call, Add, Int)),
    (Sig::AddDateDatetimeReal, |call| of_time(call, Add, Real)),
    (Sig::AddDateDatetimeDecimal, |call| of_time(call, Add, Decimal)),
    (Sig::AddDateDatetimeString, |call| of_time(call, Add, String)),
    (Sig::SubDateDatetimeInt, |call| of_time(call, Sub, Int)),
    (Sig::SubDateDatetimeReal, |call| of_time(call, Sub, Real)),
    (Sig::SubDateDatetimeDecimal, |call| of_time(call, Sub, Decimal)),
    (Sig::SubDateDatetimeString, |call| of_time(call, Sub, String)),
    (Sig::AddDateStringInt, |call| of_text(call, String, Add, Int)),
    (Sig::AddDateStringReal, |call| of_text(call, String, Add, Real)),
    (Sig::AddDateStringDecimal, |call| of_text(call, String, Add, Decimal)),
    (Sig::AddDateStringString, |call| of_text(call, String, Add, String)),
    (Sig::SubDateStringInt, |call| of_text(call, String, Sub, Int)),
    (Sig::SubDateStringReal, |call| of_text(call, String, Sub, Real)),
    (Sig::SubDateStringDecimal, |call| of_text(call, String, Sub, Decimal)),
    (Sig::SubDateStringString, |call| of_text(call, String, Sub, String)),
    (Sig::AddDateIntInt, |call| of_text(call, Int, Add, Int)),
    (Sig::AddDateIntReal, |call| of_text(call, Int, Add, Real)),
    (Sig::AddDateIntDecimal, |call| of_text(call, Int, Add, Decimal)),
    (Sig::AddDateIntString, |call| of_text(call, Int, Add, String)),
    (Sig::SubDateIntInt, |call| of_text(call, Int, Sub, Int)),
    (Sig::SubDateIntReal, |call| of_text(call, Int, Sub, Real)),
    (Sig::SubDateIntDecimal, |call| of_text(call, Int, Sub, Decimal)),
    (Sig::SubDateIntString, |call| of_text(call, Int, Sub, String)),
    (Sig::AddDateRealInt, |call| of_text(call, Real, Add, Int)),
    (Sig::AddDateRealReal, |call| of_text(call, Real, Add, Real)),
    (Sig::AddDateRealDecimal, |call| of_text(call, Real, Add, Decimal)),
    (Sig::AddDateRealString, |call| of_text(call, Real, Add, String)),
    (Sig::SubDateRealInt, |call| of_text(call, Real, Sub, Int)),
    (Sig::SubDateRealReal, |call| of_text(call, Real, Sub, Real)),
    (Sig::SubDateRealDecimal, |call| of_text(call, Real, Sub, Decimal)),
    (Sig::SubDateRealString, |call| of_text(call, Real, Sub, String)),
    (Sig::AddDateDecimalInt, |call| of_text(call, Decimal, Add, Int)),
    (Sig::AddDateDecimalReal, |call| of_text(call, Decimal, Add, Real)),
    (Sig::AddDateDecimalDecimal, |call| of_text(call, Decimal, Add, Decimal)),
    (Sig::AddDateDecimalString, |call| of_text(call, Decimal, Add, String)),
    (Sig::SubDateDecimalInt, |call| of_text(call, Decimal, Sub, Int)),
    (Sig::SubDateDecimalReal, |call| of_text(call, Decimal, Sub, Real)),
    (Sig::SubDateDecimalDecimal, |call| of_text(call, Decimal, Sub, Decimal)),
    (Sig::SubDateDecimalString, |call| of_text(call, Decimal, Sub, String)),
    (Sig::AddDateDurationInt, |call| of_duration(call, Add, Int)),
    (Sig::AddDateDurationReal, |call| of_duration(call, Add, Real)),
    (Sig::AddDateDurationDecimal, |call| of_duration(call, Add, Decimal)),
    (Sig::AddDateDurationString, |call| of_duration(call, Add, String)),
    (Sig::SubDateDurationInt, |call| of_duration(call, Sub, Int)),
    (Sig::SubDateDurationReal, |call| of_duration(call, Sub, Real)),
    (Sig::SubDateDurationDecimal, |call| of_duration(call, Sub, Decimal)),
    (Sig::SubDateDurationString, |call| of_duration(call, Sub, String)),
    (Sig::AddDateDurationIntDatetime, |call| of_time_today(call, Add, Int)),
    (Sig::AddDateDurationRealDatetime, |call| of_time_today(call, Add, Real)),
    (Sig::AddDateDurationDecimalDatetime, |call| of_time_today(call, Add, Decimal)),
    (Sig::AddDateDurationStringDatetime, |call| of_time_today(call, Add, String)),
    (Sig::SubDateDurationIntDatetime, |call| of_time_today(call, Sub, Int)),
    (Sig::SubDateDurationRealDatetime, |call| of_time_today(call, Sub, Real)),
    (Sig::SubDateDurationDecimalDatetime, |call| of_time_today(call, Sub, Decimal)),
    (Sig::SubDateDurationStringDatetime, |call| of_time_today(call, Sub, String)),
];

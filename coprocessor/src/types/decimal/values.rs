//! The decimals of one column. Most columns have one scale and small values, and are then computed as plain integers.

use super::binary::decode_if_short;
use super::{DIGITS_MAX, Decimal, POWERS};

/// The coefficient that stands for NULL.
const NULL: i64 = i64::MIN;
/// The largest scale of compact values. The scale of a product then stays within [`Decimal::SCALE_MAX`].
const SCALE_MAX: u8 = Decimal::SCALE_MAX / 2;

/// What all compact values of a column have in common. They display all their digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Format {
    scale: u8,
    declared_int_digits: u8,
}

/// An operator that has a fast path for compact values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Operator {
    Add,
    Subtract,
    Multiply,
}

/// A list of decimals and NULLs. It is *compact* until a value has another format or does not fit 64 bits.
#[derive(Clone, Debug)]
pub struct DecimalValues(Representation);

#[derive(Clone, Debug)]
enum Representation {
    /// The coefficients, and their format once there is one that is not NULL.
    Compact(Vec<i64>, Option<Format>),
    General(Vec<Option<Decimal>>),
}

impl Format {
    #[inline(always)]
    fn value(self, coefficient: i64) -> Decimal {
        let value = Decimal::from_narrow(coefficient.into(), self.scale, self.scale);
        Decimal { declared_int_digits: self.declared_int_digits, ..value }
    }

    #[inline(always)]
    fn split(value: &Decimal) -> Option<(i64, Format)> {
        let coefficient = i64::try_from(value.narrow()?).ok()?;
        let is_compact = coefficient != NULL && value.scale == value.display_scale && value.scale <= SCALE_MAX;
        is_compact
            .then_some((coefficient, Format { scale: value.scale, declared_int_digits: value.declared_int_digits }))
    }
}

impl DecimalValues {
    /// Returns an empty list with space for `rows` values.
    pub fn with_capacity(rows: usize) -> DecimalValues {
        DecimalValues(Representation::Compact(Vec::with_capacity(rows), None))
    }

    /// Returns the value at `row`.
    #[inline(always)]
    pub fn get(&self, row: usize) -> Option<Decimal> {
        match &self.0 {
            Representation::Compact(coefficients, format) => {
                format.filter(|_| coefficients[row] != NULL).map(|format| format.value(coefficients[row]))
            }
            Representation::General(values) => values[row],
        }
    }

    /// Appends a value.
    #[inline(always)]
    pub fn push(&mut self, value: Option<Decimal>) {
        if let Representation::Compact(coefficients, format) = &mut self.0 {
            match value.as_ref().map(Format::split) {
                None => return coefficients.push(NULL),
                Some(Some((coefficient, own))) if *format.get_or_insert(own) == own => {
                    return coefficients.push(coefficient);
                }
                Some(_) => self.generalize(),
            }
        }
        if let Representation::General(values) = &mut self.0 {
            values.push(value);
        }
    }

    #[cold]
    fn generalize(&mut self) {
        if let Representation::Compact(coefficients, _) = &self.0 {
            self.0 = Representation::General((0..coefficients.len()).map(|row| self.get(row)).collect());
        }
    }

    /// Appends a datum's payload if it is short and has the format of the earlier values. Returns whether it did.
    #[inline(always)]
    pub fn push_same_format(&mut self, payload: &[u8]) -> bool {
        if let Representation::Compact(coefficients, Some(format)) = &mut self.0
            && let [precision, scale, ..] = *payload
            && (scale, precision.wrapping_sub(scale)) == (format.scale, format.declared_int_digits)
            && let Some(value) = decode_if_short(payload)
        {
            coefficients.push(value.low[0] as i64);
            return true;
        }
        false
    }

    /// Applies `operator` to `rows` pairs of values. A list of one value is a constant. Returns `None` unless the
    /// operands and the results are compact.
    pub fn compute(&self, operator: Operator, other: &DecimalValues, rows: usize) -> Option<DecimalValues> {
        let (Representation::Compact(a, Some(left)), Representation::Compact(b, Some(right))) = (&self.0, &other.0)
        else {
            return None;
        };
        let (scale, results) = if operator == Operator::Multiply {
            let scale = Some(left.scale + right.scale).filter(|scale| *scale <= SCALE_MAX)?;
            (scale, zip_with(a, b, rows, i64::checked_mul)?)
        } else {
            let scale = left.scale.max(right.scale);
            let unit = |format: &Format| POWERS[usize::from(scale - format.scale)] as i64;
            let (left, right) = (unit(left), if operator == Operator::Add { unit(right) } else { -unit(right) });
            (scale, zip_with(a, b, rows, |a, b| a.checked_mul(left)?.checked_add(b.checked_mul(right)?))?)
        };
        Some(DecimalValues(Representation::Compact(results, Some(Format { scale, declared_int_digits: DIGITS_MAX }))))
    }

    /// Returns the sum of the values of each of `count` groups, or `None` unless the values are compact. `groups` has
    /// the group of each value.
    pub fn sum_by_group(&self, groups: &[u32], count: usize) -> Option<impl Iterator<Item = Option<Decimal>>> {
        let Representation::Compact(coefficients, Some(Format { scale, .. })) = &self.0 else { return None };
        if coefficients.len() != groups.len() {
            return None;
        }
        let mut sums = vec![(0i128, false); count];
        for (coefficient, group) in coefficients.iter().zip(groups).filter(|(coefficient, _)| **coefficient != NULL) {
            let (sum, has_value) = &mut sums[*group as usize];
            (*sum, *has_value) = (sum.wrapping_add((*coefficient).into()), true);
        }
        Some(sums.into_iter().map(|(sum, has_value)| has_value.then(|| Decimal::new(sum, *scale))))
    }
}

impl FromIterator<Option<Decimal>> for DecimalValues {
    fn from_iter<I: IntoIterator<Item = Option<Decimal>>>(values: I) -> DecimalValues {
        DecimalValues(Representation::General(values.into_iter().collect()))
    }
}

#[inline]
fn zip_with(a: &[i64], b: &[i64], rows: usize, apply: impl Fn(i64, i64) -> Option<i64>) -> Option<Vec<i64>> {
    let at = |values: &[i64], row: usize| values[row.min(values.len() - 1)];
    let mut results = vec![NULL; rows];
    for (row, result) in results.iter_mut().enumerate() {
        let (a, b) = (at(a, row), at(b, row));
        if a != NULL && b != NULL {
            *result = apply(a, b).filter(|result| *result != NULL)?;
        }
    }
    Some(results)
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    const ROWS: usize = 4;

    fn draw(prng: &mut Prng, rows: usize) -> Vec<Option<Decimal>> {
        let (scale, shift) = (prng.below(18) as u8, prng.below(64));
        let value = |_| {
            let coefficient = if prng.one_in(20) { i64::MIN } else { prng.next_u64() as i64 >> shift };
            (!prng.one_in(5)).then(|| Decimal::new(coefficient.into(), scale + u8::from(prng.one_in(30))))
        };
        (0..rows).map(value).collect()
    }

    fn pushed(values: &[Option<Decimal>]) -> DecimalValues {
        let mut list = DecimalValues::with_capacity(0);
        values.iter().for_each(|value| list.push(*value));
        list
    }

    /// The chunk shows the scales and the reserved digits as well as the number.
    fn exact(value: Option<Decimal>) -> Option<[u8; 40]> {
        value.map(Decimal::to_chunk)
    }

    #[test]
    fn compact_values_compute_like_single_decimals() {
        let (mut prng, mut computed, mut summed) = (Prng::new(1), 0, 0);
        for _ in 0..3000 {
            let other_rows = if prng.one_in(3) { 1 } else { ROWS };
            let (a, b) = (draw(&mut prng, ROWS), draw(&mut prng, other_rows));
            assert!((0..ROWS).all(|row| exact(pushed(&a).get(row)) == exact(a[row])), "{a:?}");
            for operator in [Operator::Add, Operator::Subtract, Operator::Multiply] {
                let Some(results) = pushed(&a).compute(operator, &pushed(&b), ROWS) else { continue };
                computed += 1;
                for row in 0..ROWS {
                    let expected = a[row].zip(b[row % other_rows]).and_then(|(a, b)| a.apply(operator, b).ok());
                    assert_eq!(exact(results.get(row)), exact(expected), "{a:?} {operator:?} {b:?}");
                }
            }
            if let Some(sums) = pushed(&a).sum_by_group(&[0, 1, 0, 1], 2) {
                summed += 1;
                let sum = |group| {
                    a.iter()
                        .skip(group)
                        .step_by(2)
                        .flatten()
                        .copied()
                        .reduce(|a, b| a.try_add(b).expect("small values"))
                };
                assert_eq!(sums.map(exact).collect::<Vec<_>>(), [exact(sum(0)), exact(sum(1))], "{a:?}");
            }
        }
        assert!(computed > 1000 && summed > 1000, "{computed} {summed}");
    }

    #[test]
    fn payloads_of_one_format_decode_like_single_decimals() {
        let (mut prng, mut accepted) = (Prng::new(2), 0);
        for _ in 0..3000 {
            let precision = prng.range(1, 22) as u8;
            let (format, mut list) = (Some((precision, prng.below(precision.into()) as u8)), pushed(&[]));
            let mut payload = Vec::new();
            Decimal::ZERO.encode(format, &mut payload).expect("small values");
            list.push(Decimal::decode(&mut &payload[..]).ok());
            let at = 2 + prng.below(payload.len() as u64 - 2) as usize;
            prng.fill(&mut payload[at..]);
            payload.truncate(payload.len() - usize::from(prng.one_in(10)));
            if list.push_same_format(&payload) {
                accepted += 1;
                assert_eq!(exact(list.get(1)), exact(Decimal::decode(&mut &payload[..]).ok()), "{payload:?}");
            }
        }
        assert!(accepted > 300, "{accepted}");
    }
}

//! The shortest text that identifies a float.

use std::fmt::{self, Display, Formatter, LowerExp};
use std::str::FromStr;

/// Formats a float as Go does: if two shortest texts are equally near, it takes the one with an even last digit.
/// Rust's own formatting takes the one that is further from zero.
#[derive(Clone, Copy, Debug)]
pub struct Shortest<F>(pub F);

/// The shortest text that can tie. With fewer bytes, neighbouring texts are too far apart to identify the same float,
/// even an `f32`.
const TIE_LEN_MIN: usize = 8;

impl<F: FromStr + PartialEq> Shortest<F> {
    /// `round` formats the float with a given number of digits after the point, and rounds half to even.
    fn break_tie(&self, text: String, round: impl FnOnce(usize) -> String) -> String {
        let digits = text.split_once('e').map_or(text.as_str(), |(digits, _)| digits);
        // In a tie, the float's exact digits end in 25 or 75, which Rust rounds to 3 or 8. Only 3 is odd and needs a
        // correction.
        let may_tie = digits.len() >= TIE_LEN_MIN && digits.ends_with('3');
        let rounded = digits.split_once('.').filter(|_| may_tie).map(|(_, fraction)| round(fraction.len()));
        rounded.filter(|rounded| rounded.parse().is_ok_and(|value: F| value == self.0)).unwrap_or(text)
    }
}

impl<F: Display + FromStr + PartialEq> Display for Shortest<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.break_tie(self.0.to_string(), |digits| format!("{:.digits$}", self.0)))
    }
}

impl<F: LowerExp + FromStr + PartialEq> LowerExp for Shortest<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.break_tie(format!("{:e}", self.0), |digits| format!("{:.digits$e}", self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tie_goes_to_the_even_digit() {
        for (value, text) in [
            (99_991_231_235_959.0 + 0.125, "99991231235959.12"),
            (-99_991_231_235_959.0 - 0.375, "-99991231235959.38"),
            (1.2345673, "1.2345673"),
            (f64::NAN, "NaN"),
        ] {
            assert_eq!(Shortest(value).to_string(), text);
        }
        assert_eq!(Shortest(1_048_576f32 + 0.25).to_string(), "1048576.2");
        assert_eq!(format!("{:e}", Shortest(1.0 / f64::from(1 << 25))), "2.9802322387695312e-8");
    }
}

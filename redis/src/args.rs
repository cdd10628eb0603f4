//! Keywords and numbers, as Redis reads and prints them.

use std::ops::Range;

use crate::Error;
use crate::glob::{Glob, PATTERN_BYTES_MAX};

/// Returns whether an argument is this keyword.
pub fn is(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses a signed 64-bit number without a plus sign, leading zeros or spaces.
///
/// # Errors
/// For any other text.
pub fn integer(text: &[u8]) -> Result<i64, Error> {
    let number = match text {
        b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => parse(text),
        _ => None,
    };
    number.ok_or(Error::NOT_INTEGER)
}

/// Parses the cursor of a scan.
///
/// # Errors
/// Unless it is an unsigned 64-bit number.
pub fn cursor(text: &[u8]) -> Result<u64, Error> {
    parse(text).ok_or(Error::fixed("ERR invalid cursor"))
}

/// Compiles a pattern.
///
/// # Errors
/// If it is too long.
pub fn glob(pattern: &[u8]) -> Result<Glob, Error> {
    let too_long = || Error::limit(format!("the pattern exceeds {PATTERN_BYTES_MAX} bytes"));
    Glob::new(pattern).ok_or_else(too_long)
}

pub(crate) fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses an integer of at least `min`. Any other text gets the error `message`.
pub(crate) fn at_least(min: u64, text: &[u8], message: &'static str) -> Result<u64, Error> {
    let number = integer(text).ok().and_then(|it| u64::try_from(it).ok());
    number.filter(|it| *it >= min).ok_or(Error::fixed(message))
}

pub(crate) fn count(text: &[u8]) -> Result<u64, Error> {
    at_least(0, text, "ERR value is out of range, must be positive")
}

/// Parses an integer that can be negated.
pub(crate) fn symmetric(text: &[u8]) -> Result<i64, Error> {
    match integer(text)? {
        i64::MIN => Err(Error::fixed(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        number => Ok(number),
    }
}

/// Parses a number that may be infinite, but has not overflowed or underflowed.
pub(crate) fn double(text: &[u8]) -> Result<f64, Error> {
    let digits = || text.iter().take_while(|it| !b"eE".contains(it));
    let is_exact = |number: &f64| {
        if number.is_infinite() {
            !digits().any(u8::is_ascii_digit)
        } else {
            !number.is_nan() && (*number != 0.0 || !digits().any(|it| (b'1'..=b'9').contains(it)))
        }
    };
    parse(text).filter(is_exact).ok_or(Error::NOT_FLOAT)
}

/// Prints the shortest text that reads back as this number, in the notation that Redis 7.2 chooses.
pub(crate) fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.fract() == 0.0 && number != 0.0 && number.abs() <= (i64::MAX / 2) as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific;
    };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count();
    let zeros = exponent + 1 - i32::try_from(digits).unwrap_or(0);
    if (-6..8).contains(&zeros) || (zeros < 0 && exponent.abs() < 4) {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

/// Returns the positions from `first` to `last` among `len`. Negative ones count from the end.
pub(crate) fn positions(first: i64, last: i64, len: u64) -> Range<u64> {
    let offset = |given: i64| i128::from(given) + if given < 0 { i128::from(len) } else { 0 };
    let end = (offset(last) + 1).clamp(0, len.into());
    offset(first).clamp(0, end) as u64..end as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_print_as_in_redis() {
        for text in [
            "0",
            "-0",
            "1.5",
            "0.1",
            "-inf",
            "1e+30",
            "1e-7",
            "0.000001",
            "1700000000.123456",
            "1.7000000001234567e+9",
            "4503599627370497",
            "1.7976931348623157e+308",
        ] {
            assert_eq!(format_double(double(text.as_bytes()).unwrap()), text);
        }
        for text in ["nan", "1e999", "1e-999", "", " 1"] {
            assert!(double(text.as_bytes()).is_err(), "{text}");
        }
    }
}

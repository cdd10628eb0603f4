//! The arithmetic of `INCRBYFLOAT`.
//!
//! Redis adds x87 `long double`s and prints 17 decimals, so that 0.1 + 0.2 is 0.3. Rust has no such type. Every one is a
//! whole multiple of 2^-16445, so this module computes with those multiples, and rounds them to 64 significant bits.

use num_bigint::{BigInt, BigUint, Sign};

const FRACTION_BITS: u64 = 16_445;
const BITS_MAX: u64 = FRACTION_BITS + 16_384;
const SIGNIFICANT_BITS: u64 = 64;
const DECIMALS: u32 = 17;
/// Redis refuses text of this length.
const TEXT_BYTES_LIMIT: usize = 5 << 10;

/// The reason that there is no sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatError {
    /// An operand is not a number.
    Invalid,
    /// The sum is infinite or not a number.
    NotFinite,
}

/// Adds two numbers that are given as C's `strtold` reads them.
///
/// # Errors
/// Unless both and their sum are finite numbers.
pub fn add(a: &[u8], b: &[u8]) -> Result<String, FloatError> {
    let (a, b) = (parse(a), parse(b));
    if a == Err(FloatError::Invalid) || b == Err(FloatError::Invalid) {
        return Err(FloatError::Invalid);
    }
    let (sign, exact) = (a? + b?).into_parts();
    let sum = round(&exact, &BigUint::from(1_u8)).ok_or(FloatError::NotFinite)?;
    let one = BigUint::from(1_u8) << FRACTION_BITS;
    let scaled = divide(&(sum * 10_u64.pow(DECIMALS)), &one);
    let digits = format!("{scaled:0>width$}", width = DECIMALS as usize + 1);
    let (whole, fraction) = digits.split_at(digits.len() - DECIMALS as usize);
    let is_negative = sign == Sign::Minus && scaled.bits() > 0;
    let text = format!("{}{whole}.{fraction}", if is_negative { "-" } else { "" });
    Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}

fn parse(text: &[u8]) -> Result<BigInt, FloatError> {
    let text = std::str::from_utf8(text).ok();
    let text = text.filter(|text| text.len() < TEXT_BYTES_LIMIT);
    let text = text.ok_or(FloatError::Invalid)?.to_ascii_lowercase();
    let (sign, unsigned) = match text.strip_prefix('-') {
        Some(rest) => (Sign::Minus, rest),
        None => (Sign::Plus, text.strip_prefix('+').unwrap_or(&text)),
    };
    if matches!(unsigned, "inf" | "infinity") {
        return Err(FloatError::NotFinite);
    }
    let magnitude = magnitude(unsigned).ok_or(FloatError::Invalid)?;
    Ok(BigInt::from_biguint(sign, magnitude))
}

/// Returns `None` for malformed text, on overflow, and on underflow to zero.
fn magnitude(text: &str) -> Option<BigUint> {
    // No number of digits brings an exponent beyond the maximum back into range.
    let (text, radix, marker, base, exponent_max) = match text.strip_prefix("0x") {
        Some(hex) => (hex, 16, 'p', 2_u8, 40_000),
        None => (text, 10, 'e', 10, 10_100),
    };
    let (digits, exponent) = text.split_once(marker).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits = [whole, fraction].concat();
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }
    let mantissa = BigUint::parse_bytes(digits.as_bytes(), radix)?;
    let per_digit = if radix == 16 { 4 } else { 1 };
    let exponent = exponent.parse::<i64>().ok()?;
    let exponent = exponent.saturating_sub(per_digit * i64::try_from(fraction.len()).ok()?);
    if mantissa.bits() == 0 {
        return Some(mantissa);
    }
    let size = u32::try_from(exponent.unsigned_abs()).ok();
    let power = BigUint::from(base).pow(size.filter(|size| *size <= exponent_max)?);
    let units = mantissa << FRACTION_BITS;
    let rounded = if exponent < 0 {
        round(&units, &power)
    } else {
        round(&(units * power), &BigUint::from(1_u8))
    };
    rounded.filter(|number| number.bits() > 0)
}

/// Rounds a fraction to the significant bits. Returns `None` on overflow.
fn round(numerator: &BigUint, denominator: &BigUint) -> Option<BigUint> {
    let bits = (numerator / denominator).bits();
    let excess = bits.saturating_sub(SIGNIFICANT_BITS);
    let rounded = divide(numerator, &(denominator << excess)) << excess;
    (rounded.bits() <= BITS_MAX).then_some(rounded)
}

/// Divides, and rounds half to even.
fn divide(numerator: &BigUint, denominator: &BigUint) -> BigUint {
    let quotient = numerator / denominator;
    let twice_remainder = (numerator % denominator) << 1_u8;
    let is_up =
        twice_remainder > *denominator || (twice_remainder == *denominator && quotient.bit(0));
    quotient + u8::from(is_up)
}

//! Human-readable sizes and durations: `64MiB`, `250ms`.

use std::time::Duration;

const SIZES: [(&str, u64); 7] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("B", 1),
];

/// Units in milliseconds, largest first so that the output is shortest.
const TIMES: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

/// Parses a size in bytes: an integer and one of `B KiB MiB GiB TiB kB MB`. Returns `None` for anything else, including
/// a missing unit or `u64` overflow.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    scaled(text, &SIZES)
}

/// Parses a duration: an integer and one of `ms s m h d`. Returns `None` for anything else, such as a missing unit.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    scaled(text, &TIMES).map(Duration::from_millis)
}

/// Parses a TTL of at least 1 ms: seconds (`60`, `1.5`), or numbers with units (`1h30m`).
#[must_use]
pub fn parse_ttl(text: &str) -> Option<Duration> {
    let ttl = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) if text.bytes().all(|b| b.is_ascii_digit() || b == b'.') => {
            Duration::try_from_secs_f64(text.parse().ok()?).ok()?
        }
        // humantime would read `10M` as months.
        Err(_) => humantime::parse_duration(&text.to_ascii_lowercase()).ok()?,
    };
    let millis = u64::try_from(ttl.as_millis()).ok()?;
    (millis > 0).then_some(Duration::from_millis(millis))
}

/// Formats a size so that it round-trips through [`parse_size`].
#[must_use]
pub fn format_size(bytes: u64) -> String {
    let binary = SIZES.iter().filter(|(unit, _)| unit.ends_with("iB"));
    print(bytes, binary, "B")
}

/// Formats a duration, in whole milliseconds, so that it round-trips through [`parse_duration`].
#[must_use]
pub fn format_duration(time: Duration) -> String {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    print(millis, TIMES.iter(), "ms")
}

fn scaled(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let scale = units.iter().find(|(name, _)| *name == unit)?.1;
    number.parse::<u64>().ok()?.checked_mul(scale)
}

fn print<'a>(
    amount: u64,
    mut units: impl Iterator<Item = &'a (&'a str, u64)>,
    smallest: &str,
) -> String {
    match units.find(|(_, scale)| amount > 0 && amount.is_multiple_of(*scale)) {
        Some((unit, scale)) => format!("{}{unit}", amount / scale),
        None => format!("{amount}{smallest}"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn units_are_read_and_required() {
        assert_eq!(parse_size("64MiB"), Some(64 << 20));
        assert_eq!(parse_size("0B"), Some(0));
        assert_eq!(parse_duration("250ms"), Some(Duration::from_millis(250)));
        assert_eq!(parse_duration("7d"), Some(Duration::from_secs(7 * 86_400)));
        for bad in [
            "",
            "64",
            "MiB",
            "64 MiB",
            "64mib",
            "-1B",
            "+1B",
            "1.5MiB",
            "99999999999TiB",
            "ß",
        ] {
            assert_eq!(parse_size(bad), None, "{bad}");
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn formatting_uses_largest_exact_unit() {
        assert_eq!(format_size(64 << 20), "64MiB");
        assert_eq!(format_size(1025), "1025B");
        assert_eq!(format_size(0), "0B");
        assert_eq!(format_duration(Duration::from_secs(90)), "90s");
        assert_eq!(format_duration(Duration::from_secs(120)), "2m");
    }

    proptest! {
        #[test]
        fn sizes_and_durations_round_trip(amount in any::<u64>()) {
            prop_assert_eq!(parse_size(&format_size(amount)), Some(amount));
            let time = Duration::from_millis(amount);
            prop_assert_eq!(parse_duration(&format_duration(time)), Some(time));
        }
    }
}

//! Value size distributions, written as `1KiB`, `100B-10KiB`, `zipf:100B-10KiB` or `1KiB*9,64KiB*1`.

use std::fmt;
use std::str::FromStr;

use rand::Rng;
use serde::Serialize;

use super::zipf::Zipfian;
use crate::error::Error;

/// The maximum size of a value in bytes, which is the highest limit that a node can be configured with.
pub const VALUE_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of sizes in a weighted list.
const CHOICES_MAX: usize = 64;

/// A distribution of value sizes.
#[derive(Clone, Debug)]
pub struct ValueSize {
    text: String,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    Fixed(u64),
    Uniform(u64, u64),
    /// Small sizes are the most frequent.
    Zipfian(u64, Zipfian),
    /// Sizes with cumulative weights.
    Weighted(Vec<(u64, u32)>),
}

impl ValueSize {
    /// Returns a random size in bytes.
    pub(crate) fn draw(&self, rng: &mut impl Rng) -> usize {
        let size = match &self.kind {
            Kind::Fixed(size) => *size,
            Kind::Uniform(min, max) => rng.random_range(*min..=*max),
            Kind::Zipfian(min, zipfian) => min + zipfian.draw(rng),
            Kind::Weighted(choices) => {
                let total = choices.last().map_or(1, |(_, cumulative)| *cumulative);
                let at = rng.random_range(0..total);
                let chosen = choices.iter().find(|(_, cumulative)| at < *cumulative);
                chosen.map_or(0, |(size, _)| *size)
            }
        };
        size as usize
    }

    /// Returns the largest possible size in bytes.
    pub(crate) fn max_bytes(&self) -> usize {
        let max = match &self.kind {
            Kind::Fixed(size) => *size,
            Kind::Uniform(_, max) => *max,
            Kind::Zipfian(min, zipfian) => min + zipfian.items() - 1,
            Kind::Weighted(choices) => choices.iter().map(|(size, _)| *size).max().unwrap_or(0),
        };
        max as usize
    }
}

impl FromStr for ValueSize {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::BadValueSize {
            given: text.chars().take(100).collect(),
        };
        let range = |text: &str| {
            let (min, max) = text.split_once('-').ok_or_else(bad)?;
            let (min, max) = (
                parse_bytes(min).ok_or_else(bad)?,
                parse_bytes(max).ok_or_else(bad)?,
            );
            if min <= max {
                Ok((min, max))
            } else {
                Err(bad())
            }
        };
        let kind = if let Some(sizes) = text.strip_prefix("zipf:") {
            let (min, max) = range(sizes)?;
            Kind::Zipfian(min, Zipfian::new(max - min + 1))
        } else if text.contains('*') {
            let mut cumulative = 0_u32;
            let mut choices = Vec::new();
            for part in text.split(',') {
                let (size, weight) = part.split_once('*').ok_or_else(bad)?;
                let weight: u32 = weight.trim().parse().map_err(|_| bad())?;
                cumulative = cumulative.checked_add(weight).ok_or_else(bad)?;
                choices.push((parse_bytes(size).ok_or_else(bad)?, cumulative));
            }
            if cumulative == 0 || choices.len() > CHOICES_MAX {
                return Err(bad());
            }
            Kind::Weighted(choices)
        } else if text.contains('-') {
            let (min, max) = range(text)?;
            Kind::Uniform(min, max)
        } else {
            Kind::Fixed(parse_bytes(text).ok_or_else(bad)?)
        };
        Ok(Self {
            text: text.to_owned(),
            kind,
        })
    }
}

impl fmt::Display for ValueSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Serialize for ValueSize {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Parses a size such as `100`, `100B`, `1KiB` or `2MiB`.
fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let units = [("KiB", 1 << 10), ("MiB", 1 << 20), ("B", 1)];
    let (number, unit) = units
        .into_iter()
        .find_map(|(name, unit)| Some((text.strip_suffix(name)?, unit)))
        .unwrap_or((text, 1));
    let size = number.trim().parse::<u64>().ok()?.checked_mul(unit)?;
    (size <= VALUE_BYTES_MAX).then_some(size)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn sizes_stay_in_their_range_and_reach_its_ends() {
        let mut rng = SmallRng::seed_from_u64(3);
        for (text, min, max) in [
            ("1KiB", 1024, 1024),
            ("7-9", 7, 9),
            ("zipf:10B-12B", 10, 12),
            ("1B*9, 2KiB*1", 1, 2048),
            ("0", 0, 0),
        ] {
            let size: ValueSize = text.parse().expect(text);
            let drawn: Vec<usize> = (0..2_000).map(|_| size.draw(&mut rng)).collect();
            assert_eq!(drawn.iter().min(), Some(&min), "{text}");
            assert_eq!(drawn.iter().max(), Some(&max), "{text}");
            assert_eq!(size.max_bytes(), max, "{text}");
        }
    }

    #[test]
    fn sizes_follow_their_weights() {
        let mut rng = SmallRng::seed_from_u64(4);
        let size: ValueSize = "1*3,100*1".parse().expect("valid");
        let large = (0..40_000).filter(|_| size.draw(&mut rng) == 100).count();
        assert!((9_000..11_000).contains(&large), "{large}");
    }

    #[test]
    fn invalid_sizes_are_rejected() {
        for bad in [
            "", "KiB", "1GiB", "9-7", "1*0", "1*x", "1*1,2", "zipf:5", "-1", "65MiB",
        ] {
            assert!(bad.parse::<ValueSize>().is_err(), "{bad}");
        }
    }
}

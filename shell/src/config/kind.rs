//! The kinds of values that keys take: how each is parsed, and how it is described to the user.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use torc_ring::config::{is_bucket_name, is_node_name};
use torc_ring::region::is_region_name;

use super::units::{format_duration, format_size, parse_duration, parse_size};

/// Maximum number of addresses or buckets in a list.
const LIST_MAX: usize = 100;

/// A value that has not been checked against its key's type yet.
#[derive(Clone, Debug)]
pub(super) enum Raw {
    Text(String),
    Integer(i64),
    Fraction(f64),
    Flag(bool),
    List(Vec<String>),
    Other(&'static str),
}

impl Raw {
    fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    fn text_if(&self, is_valid: impl Fn(&str) -> bool) -> Option<String> {
        self.text().filter(|text| is_valid(text)).map(str::to_owned)
    }

    fn integer(&self) -> Option<u64> {
        match self {
            Self::Integer(integer) => u64::try_from(*integer).ok(),
            Self::Text(text) if text.bytes().all(|b| b.is_ascii_digit()) => text.parse().ok(),
            _ => None,
        }
    }

    /// Returns the items of a list or of comma-separated text, if their number and each of them is valid.
    fn list(&self, len: RangeInclusive<usize>, is_valid: fn(&str) -> bool) -> Option<Vec<String>> {
        let list: Vec<String> = match self {
            Self::List(list) => list.clone(),
            Self::Text(text) => text.split(',').map(|part| part.trim().to_owned()).collect(),
            _ => return None,
        };
        (len.contains(&list.len()) && list.iter().all(|item| is_valid(item))).then_some(list)
    }
}

/// A set of valid values that are read as `T`.
pub(super) trait Kind<T> {
    /// Returns `None` if the value is invalid.
    fn parse(&self, raw: &Raw) -> Option<T>;

    /// Describes the valid values, for "... is not {this}".
    fn expected(&self) -> String;

    /// Describes the range for the documented defaults; empty if the default is self-explanatory.
    fn range(&self) -> String {
        String::new()
    }
}

/// A kind without parameters.
pub(super) struct Plain<T> {
    expected: &'static str,
    parse: fn(&Raw) -> Option<T>,
}

impl<T> Kind<T> for Plain<T> {
    fn parse(&self, raw: &Raw) -> Option<T> {
        (self.parse)(raw)
    }

    fn expected(&self) -> String {
        self.expected.to_owned()
    }
}

pub(super) const NAME: Plain<String> = Plain {
    expected: "a name of 1-64 bytes of a-z A-Z 0-9 _ - .",
    parse: |raw| raw.text_if(is_node_name),
};

pub(super) const REGION: Plain<String> = Plain {
    expected: "a name of 1-32 bytes of a-z 0-9 _ -",
    parse: |raw| raw.text_if(is_region_name),
};

pub(super) const PATH: Plain<PathBuf> = Plain {
    expected: "a path",
    parse: |raw| {
        let path = raw.text_if(|text| !text.is_empty() && !text.contains('\0'));
        path.map(PathBuf::from)
    },
};

pub(super) const SOCKET: Plain<SocketAddr> = Plain {
    expected: "an IP:PORT address with a nonzero port, such as \"127.0.0.1:8081\"",
    parse: |raw| {
        let address = raw.text()?.parse::<SocketAddr>().ok();
        address.filter(|address| address.port() != 0)
    },
};

pub(super) const HOST_PORT: Plain<String> = Plain {
    expected: "a HOST:PORT address, such as \"node-1.example:7081\"",
    parse: |raw| raw.text_if(is_host_port),
};

pub(super) const HOST_PORTS: Plain<Vec<String>> = Plain {
    expected: "a list of 1-100 HOST:PORT addresses, such as [\"127.0.0.1:7081\"]",
    parse: |raw| raw.list(1..=LIST_MAX, is_host_port),
};

pub(super) const BUCKETS: Plain<Vec<String>> = Plain {
    expected: "a list of 1-100 bucket names, such as [\"default\"]",
    parse: |raw| raw.list(1..=LIST_MAX, is_bucket_name),
};

pub(super) const ORIGINS: Plain<Vec<String>> = Plain {
    expected: "a list of origins without a path, such as [\"https://app.example\"]",
    parse: |raw| raw.list(0..=usize::MAX, is_origin),
};

pub(super) const FLAG: Plain<bool> = Plain {
    expected: "true or false",
    parse: |raw| match raw {
        Raw::Flag(flag) => Some(*flag),
        _ => raw.text()?.to_ascii_lowercase().parse().ok(),
    },
};

/// A fraction, read as millionths.
pub(super) const MILLIONTHS: Plain<u32> = Plain {
    expected: "a number from 0 to 1, such as 0.01",
    parse: |raw| {
        let fraction = match raw {
            Raw::Fraction(fraction) => *fraction,
            Raw::Integer(integer) => *integer as f64,
            _ => raw.text()?.parse().ok()?,
        };
        (0.0..=1.0)
            .contains(&fraction)
            .then(|| (fraction * 1e6).round() as u32)
    },
};

pub(super) const HTTP_URL: Plain<String> = Plain {
    expected: "an http:// or https:// URL without a user or a query, such as \"http://127.0.0.1:4318\"",
    parse: |raw| raw.text_if(is_http_url),
};

/// An integer.
pub(super) struct Number(pub(super) RangeInclusive<u64>);

impl<T: TryFrom<u64>> Kind<T> for Number {
    fn parse(&self, raw: &Raw) -> Option<T> {
        let number = raw.integer().filter(|number| self.0.contains(number))?;
        number.try_into().ok()
    }

    fn expected(&self) -> String {
        format!("an integer from {} to {}", self.0.start(), self.0.end())
    }

    fn range(&self) -> String {
        format!(" Range: {} to {}.", self.0.start(), self.0.end())
    }
}

/// A size with a unit. The range is in bytes.
pub(super) struct Size(pub(super) RangeInclusive<u64>);

impl<T: TryFrom<u64>> Kind<T> for Size {
    fn parse(&self, raw: &Raw) -> Option<T> {
        let size = parse_size(raw.text()?).filter(|size| self.0.contains(size))?;
        size.try_into().ok()
    }

    fn expected(&self) -> String {
        let bounds = bounds(&self.0, format_size);
        format!("a size from {bounds} with a unit (B, KiB, MiB, GiB, TiB), such as \"64MiB\"")
    }

    fn range(&self) -> String {
        format!(" Range: {}.", bounds(&self.0, format_size))
    }
}

/// A duration with a unit. The range is in milliseconds.
pub(super) struct Time(pub(super) RangeInclusive<u64>);

impl Kind<Duration> for Time {
    fn parse(&self, raw: &Raw) -> Option<Duration> {
        parse_duration(raw.text()?).filter(|time| self.0.contains(&(time.as_millis() as u64)))
    }

    fn expected(&self) -> String {
        let bounds = bounds(&self.0, format_millis);
        format!("a duration from {bounds} with a unit (ms, s, m, h, d), such as \"250ms\"")
    }

    fn range(&self) -> String {
        format!(" Range: {}.", bounds(&self.0, format_millis))
    }
}

/// A number of shards: `auto`, or a power of two up to this.
pub(super) struct AutoOrPower(pub(super) u64);

impl Kind<usize> for AutoOrPower {
    fn parse(&self, raw: &Raw) -> Option<usize> {
        let count = match raw.text() {
            Some(text) if text.eq_ignore_ascii_case("auto") => shards_auto().min(self.0),
            _ => raw.integer()?,
        };
        (count.is_power_of_two() && count <= self.0).then_some(count as usize)
    }

    fn expected(&self) -> String {
        format!("\"auto\" or a power of two from 1 to {}", self.0)
    }
}

/// One of these words, in any letter case.
pub(super) struct Word(pub(super) &'static [&'static str]);

impl Kind<String> for Word {
    fn parse(&self, raw: &Raw) -> Option<String> {
        let word = raw.text()?.to_ascii_lowercase();
        self.0.contains(&word.as_str()).then_some(word)
    }

    fn expected(&self) -> String {
        format!("one of {}", self.0.join(", "))
    }

    fn range(&self) -> String {
        format!(" One of: {}.", self.0.join(", "))
    }
}

fn bounds(range: &RangeInclusive<u64>, show: fn(u64) -> String) -> String {
    format!("{} to {}", show(*range.start()), show(*range.end()))
}

fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

/// A shard for each two cores that this process may use, rounded up to a power of two.
fn shards_auto() -> u64 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.div_ceil(2).next_power_of_two() as u64
}

/// Whether this is `host:port`: a name, an IPv4 address or an IPv6 address in brackets, and a port above 0.
fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let host_fits = match host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            (1..=253).contains(&host.len())
                && host
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
        }
    };
    let port_fits =
        port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port != 0);
    host_fits && port_fits
}

/// Returns whether this is `*` or an origin as browsers send it: a scheme and a host, without a path.
fn is_origin(text: &str) -> bool {
    let is_name = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b".-_:[]".contains(&b))
    };
    text == "*"
        || text
            .split_once("://")
            .is_some_and(|(scheme, host)| is_name(scheme) && is_name(host))
}

fn is_http_url(text: &str) -> bool {
    let Some(("http" | "https", rest)) = text.split_once("://") else {
        return false;
    };
    let authority = rest.split('/').next().unwrap_or_default();
    (is_host_port(authority) || is_host_port(&format!("{authority}:80")))
        && rest
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"/.-_~%:[]".contains(&b))
}

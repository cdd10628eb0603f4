//! Query string parsing, without a map. Each resource lists its parameters and rejects all others, so a misspelt `w=`
//! never silently falls back to the default.

use std::borrow::Cow;
use std::time::Duration;

use torc_protocol::register::{Addition, Expiry};
use torc_protocol::scan::LIMIT_MAX;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_redis::document::Cursor;
use torc_ring::Quorum;

use super::path;
use crate::context::Call;
use crate::render::problem::{Problem, Refused};

/// Longest time to live: a hundred years.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Longest wait of a watch.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(300);

/// Query parameters of a key request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyQuery {
    pub(crate) quorum: Option<Quorum>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) deadline: Option<Duration>,
    pub(crate) fsync: bool,
    pub(crate) wait: Option<Duration>,
    pub(crate) incr: Addition,
    pub(crate) if_value: Option<Vec<u8>>,
    pub(crate) keep_ttl: bool,
    pub(crate) expire: Option<Expiry>,
    pub(crate) snapshot: Option<SnapshotId>,
    pub(crate) bucket_id: Option<u32>,
    pub(crate) if_missing: bool,
    pub(crate) copy: bool,
    pub(crate) cursor: Option<Cursor>,
    pub(crate) chunks: bool,
    pub(crate) check: bool,
    pub(crate) escaped: bool,
    pub(crate) limit: Option<usize>,
    pub(crate) trace: bool,
}

/// Parameters of `GET` and `HEAD`.
pub(crate) const READ: &[&str] = &[
    "r", "deadline", "wait", "snapshot", "cursor", "limit", "chunks", "check", "escaped", "trace",
];
/// Parameters of a batch.
pub(crate) const BATCH: &[&str] = &["deadline", "snapshot", "bucket_id", "if_missing", "copy"];
/// Parameters of `PUT`.
pub(crate) const PUT: &[&str] = &[
    "w",
    "ttl",
    "sloppy",
    "deadline",
    "durability",
    "keep_ttl",
    "if_value",
    "trace",
];
/// Parameters of `POST` with `incr`.
pub(crate) const INCR: &[&str] = &[
    "incr",
    "w",
    "ttl",
    "sloppy",
    "deadline",
    "durability",
    "keep_ttl",
    "if_value",
    "min",
    "max",
    "trace",
];
/// Parameters of `POST` with `expire`.
pub(crate) const EXPIRE: &[&str] = &[
    "expire",
    "w",
    "sloppy",
    "deadline",
    "durability",
    "if_value",
    "trace",
];
/// Parameters of `DELETE`.
pub(crate) const DELETE: &[&str] = &["w", "sloppy", "deadline", "durability", "if_value", "trace"];

impl KeyQuery {
    /// Reads the parameters, of which those in `known` are allowed.
    pub(crate) fn parse(
        query: Option<&str>,
        known: &'static [&'static str],
    ) -> Result<Self, Refused> {
        let mut parsed = Self::default();
        let Some(query) = query else {
            return Ok(parsed);
        };
        for_each_bytes(query, known, |name, value| {
            if name == "if_value" {
                parsed.if_value = Some(value.to_vec());
                return Ok(());
            }
            let value = text(name, value)?;
            match name {
                "r" | "w" => parsed.quorum = Some(quorum(name, value)?),
                "ttl" => parsed.ttl = Some(ttl(value)?),
                "incr" => parsed.incr.by = integer(name, value)?,
                "min" => parsed.incr.min = Some(integer(name, value)?),
                "max" => parsed.incr.max = Some(integer(name, value)?),
                "keep_ttl" => parsed.keep_ttl = boolean(name, value)?,
                "expire" => parsed.expire = Some(expiry(name, value)?),
                "sloppy" => parsed.sloppy = Some(boolean("sloppy", value)?),
                "deadline" => parsed.deadline = Some(deadline(value)?),
                "snapshot" => parsed.snapshot = Some(snapshot(name, value)?),
                "if_missing" => parsed.if_missing = boolean(name, value)?,
                "copy" => parsed.copy = boolean(name, value)?,
                "trace" => parsed.trace = boolean(name, value)?,
                "escaped" => parsed.escaped = boolean(name, value)?,
                "check" => parsed.check = boolean(name, value)?,
                "chunks" => parsed.chunks = boolean(name, value)?,
                "cursor" => {
                    parsed.cursor = Some(Cursor::parse(value).ok_or_else(Problem::bad_cursor)?);
                }
                "limit" => parsed.limit = Some(limit(value)?),
                "bucket_id" => {
                    let invalid = |_| Problem::bad_parameter(name, value, "a bucket's id");
                    parsed.bucket_id = Some(value.parse().map_err(invalid)?);
                }
                "durability" if value.eq_ignore_ascii_case("fsync") => parsed.fsync = true,
                "durability" => return Err(Problem::bad_parameter("durability", value, "fsync")),
                _ => parsed.wait = Some(wait(value)?),
            }
            Ok(())
        })?;
        check_bounds(parsed.incr)?;
        if parsed.escaped && !has_escaped_key(Some(query)) {
            return Err(Problem::bad_parameter(
                "escaped",
                "another spelling",
                "exactly `escaped=true`",
            ));
        }
        if parsed.snapshot.is_some() && parsed.wait.is_some() {
            return Err(Problem::not_with_snapshot("`wait`"));
        }
        if parsed.trace && (parsed.snapshot.is_some() || parsed.wait.is_some()) {
            let expected = "false, because a read with `wait` or `snapshot` cannot be traced";
            return Err(Problem::bad_parameter("trace", "true", expected));
        }
        Ok(parsed)
    }
}

/// Returns whether the key in the path is percent-encoded twice. Authorization and the handler must agree on that.
pub(crate) fn has_escaped_key(query: Option<&str>) -> bool {
    query.is_some_and(|it| it.split('&').any(|pair| pair == "escaped=true"))
}

pub(crate) fn snapshot(name: &'static str, value: &str) -> Result<SnapshotId, Refused> {
    let expected = "a snapshot's id, as `torc snapshot list` shows it";
    value
        .parse()
        .map_err(|_| Problem::bad_parameter(name, value, expected))
}

/// Parses the number of keys or items in a page.
pub(crate) fn limit(value: &str) -> Result<usize, Refused> {
    let limit = value.parse().ok().filter(|it| (1..=LIMIT_MAX).contains(it));
    limit.ok_or_else(|| Problem::bad_parameter("limit", value, "1 to 10000"))
}

fn integer(name: &'static str, value: &str) -> Result<i64, Refused> {
    // The `+` of `incr=+1` arrives as a space.
    let number = value.trim_start().parse();
    number.map_err(|_| Problem::bad_parameter(name, value, "a signed 64-bit integer"))
}

/// Refuses bounds that no sum satisfies.
pub(crate) fn check_bounds(addition: Addition) -> Result<(), Refused> {
    match addition.min.zip(addition.max) {
        Some((min, max)) if min > max => Err(Problem::bad_parameter(
            "min",
            &min.to_string(),
            "at most `max`",
        )),
        _ => Ok(()),
    }
}

/// Returns the parameters that a `POST` accepts if its query makes it an update of one key.
pub(crate) fn of_key_post(query: Option<&str>) -> Option<&'static [&'static str]> {
    query?
        .split('&')
        .find_map(|pair| match pair.split('=').next() {
            Some("incr") => Some(INCR),
            Some("expire") => Some(EXPIRE),
            _ => None,
        })
}

/// Passes each decoded parameter to `take`, and rejects unknown and repeated ones.
pub(crate) fn for_each(
    query: &str,
    known: &'static [&'static str],
    mut take: impl FnMut(&'static str, &str) -> Result<(), Refused>,
) -> Result<(), Refused> {
    for_each_bytes(query, known, |name, value| take(name, text(name, value)?))
}

fn text<'a>(name: &'static str, value: &'a [u8]) -> Result<&'a str, Refused> {
    std::str::from_utf8(value)
        .map_err(|_| Problem::bad_parameter(name, &String::from_utf8_lossy(value), "UTF-8 text"))
}

/// Like `for_each`, for values that may be arbitrary bytes, such as keys.
pub(crate) fn for_each_bytes(
    query: &str,
    known: &'static [&'static str],
    mut take: impl FnMut(&'static str, &[u8]) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let mut seen = 0_u32;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(at) = known.iter().position(|k| *k == name) else {
            return Err(Problem::unknown_parameter(
                name,
                nearest(name, known),
                known,
            ));
        };
        if seen & (1 << at) != 0 {
            return Err(Problem::repeated_parameter(name));
        }
        seen |= 1 << at;
        take(known[at], &decode(value)?)?;
    }
    Ok(())
}

/// Percent-decodes a query value. `+` means a space, as in HTML forms.
pub(crate) fn decode(value: &str) -> Result<Cow<'_, [u8]>, Refused> {
    if value.contains('+') {
        let spaced = value.replace('+', " ");
        let decoded = path::decode(spaced.as_bytes()).map_err(|_| Problem::bad_escape())?;
        return Ok(Cow::Owned(decoded.into_owned()));
    }
    path::decode(value.as_bytes()).map_err(|_| Problem::bad_escape())
}

pub(crate) fn quorum(name: &'static str, value: &str) -> Result<Quorum, Refused> {
    let parsed = value
        .parse::<Quorum>()
        .or_else(|_| value.to_ascii_lowercase().parse::<Quorum>());
    parsed.map_err(|_| {
        Problem::bad_parameter(
            name,
            value,
            "one, quorum, all, local, each, or a number from 1 to n",
        )
    })
}

pub(crate) fn boolean(name: &'static str, value: &str) -> Result<bool, Refused> {
    match value {
        _ if value.eq_ignore_ascii_case("true") => Ok(true),
        _ if value.eq_ignore_ascii_case("false") => Ok(false),
        _ => Err(Problem::bad_parameter(name, value, "true or false")),
    }
}

pub(crate) fn ttl(value: &str) -> Result<Duration, Refused> {
    let expected =
        "a positive duration of at most 100 years, such as 60 (seconds), 500ms, 1h30m or 7d";
    torc_shell::config::parse_ttl(value)
        .filter(|ttl| *ttl <= TTL_MAX)
        .ok_or_else(|| Problem::bad_parameter("ttl", value, expected))
}

/// Parses the new expiry of an `expire` operation: a TTL, or `never`.
pub(crate) fn expiry(name: &'static str, value: &str) -> Result<Expiry, Refused> {
    if value.eq_ignore_ascii_case("never") {
        return Ok(Expiry::At(0));
    }
    let expected =
        "never, or a positive duration of at most 100 years, such as 60 (seconds), 1h30m or 7d";
    let ttl = ttl(value).map_err(|_| Problem::bad_parameter(name, value, expected))?;
    Ok(Expiry::After(ttl.as_millis() as u64))
}

/// Parses a deadline from the query or the header.
pub(crate) fn deadline(value: &str) -> Result<Duration, Refused> {
    duration(value).filter(|d| !d.is_zero()).ok_or_else(|| {
        Problem::bad_parameter("deadline", value, "a positive duration such as 250ms or 2s")
    })
}

pub(crate) fn wait(value: &str) -> Result<Duration, Refused> {
    duration(value)
        .filter(|d| !d.is_zero() && *d <= WAIT_MAX)
        .ok_or_else(|| {
            Problem::bad_parameter(
                "wait",
                value,
                "a positive duration of at most 5m, such as 30s",
            )
        })
}

/// Parses an integer with one unit: `ms`, `s`, `m`, `h`, `d`.
fn duration(text: &str) -> Option<Duration> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let number: u64 = text.get(..digits)?.parse().ok()?;
    let unit_ms: u64 = match text.get(digits..)? {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    number.checked_mul(unit_ms).map(Duration::from_millis)
}

/// Returns the known name with the smallest edit distance, if it is close enough to be a typo.
pub(crate) fn nearest(name: &str, known: &[&'static str]) -> Option<&'static str> {
    const NAME_MAX: usize = 32;
    if name.len() > NAME_MAX {
        return None;
    }
    let ranked = known
        .iter()
        .map(|&k| (edits(name.as_bytes(), k.as_bytes()), k));
    let (distance, nearest) = ranked.min_by_key(|&(distance, _)| distance)?;
    (distance <= (nearest.len() / 2).max(1)).then_some(nearest)
}

fn edits(a: &[u8], b: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.iter().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(!x.eq_ignore_ascii_case(y));
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(row[j] + 1).min(row[j + 1] + 1);
        }
    }
    row[b.len()]
}

/// Refuses any query parameter.
pub(crate) fn no_parameters(call: &Call<'_>) -> Result<(), Refused> {
    for_each(call.parts.uri.query().unwrap_or(""), &[], |_, _| Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit_and_do_not_overflow() {
        let cases: &[(&str, Option<u64>)] = &[
            ("500ms", Some(500)),
            ("30s", Some(30_000)),
            ("10m", Some(600_000)),
            ("2h", Some(7_200_000)),
            ("7d", Some(604_800_000)),
            ("30", None),
            ("", None),
            ("s", None),
            ("-1s", None),
            ("+1s", None),
            ("1.5s", None),
            ("1 s", None),
            ("1S", None),
            ("99999999999999999999s", None),
            ("18446744073709551615d", None),
        ];
        for (text, expected) in cases {
            assert_eq!(
                duration(text),
                expected.map(Duration::from_millis),
                "{text}"
            );
        }
    }

    #[test]
    fn all_put_parameters_are_parsed() {
        let query = KeyQuery::parse(
            Some("w=all&ttl=10m&sloppy=true&deadline=250ms&durability=fsync&keep_ttl=true"),
            PUT,
        );
        let expected = KeyQuery {
            quorum: Some(Quorum::All),
            ttl: Some(Duration::from_secs(600)),
            sloppy: Some(true),
            deadline: Some(Duration::from_millis(250)),
            fsync: true,
            keep_ttl: true,
            ..KeyQuery::default()
        };
        assert_eq!(query.ok(), Some(expected));
        assert_eq!(
            KeyQuery::parse(Some("r=%6fne&"), READ)
                .ok()
                .and_then(|q| q.quorum),
            Some(Quorum::One)
        );
    }

    #[test]
    fn unknown_parameter_error_suggests_nearest() {
        let cases = [
            ("dedline=1s", "did you mean `deadline`"),
            ("W=1", "did you mean `w`"),
            ("durabilty=fsync", "did you mean `durability`"),
            (
                "quux=1",
                "accepted parameters: w, ttl, sloppy, deadline, durability",
            ),
        ];
        for (query, expected) in cases {
            let refused = KeyQuery::parse(Some(query), PUT).expect_err(query);
            assert!(
                refused.detail.contains(expected),
                "{query}: {}",
                refused.detail
            );
        }
        for bad in [
            "w=0",
            "w=+1",
            "w=257",
            "w=",
            "w",
            "ttl=0s",
            "ttl=40000d",
            "sloppy=yes",
            "keep_ttl",
            "durability=os",
            "w=1&w=2",
            "w=%zz",
        ] {
            assert!(KeyQuery::parse(Some(bad), PUT).is_err(), "{bad}");
        }
    }
}

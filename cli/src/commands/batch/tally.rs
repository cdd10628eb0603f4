//! Counts the outcomes of a batch's operations, and describes them by input line.
//!
//! Invariant: an operation that was sent counts as unknown unless a response says otherwise.

use std::fmt;

use torc_client::{BatchReply, Outcome, plural};

use crate::support::errors::{UNREACHABLE, refusal_code};

/// Maximum number of ranges that a message lists for one outcome.
const RANGES_MAX: usize = 20;

#[derive(Default)]
pub(super) struct Tally {
    /// Whether operations may share a line, so that they are named by their number too.
    pub(super) is_document: bool,
    pub(super) sent: u64,
    /// The line of the last operation that was sent.
    pub(super) last_line: u64,
    applied: u64,
    failed: Operations,
    unknown: Operations,
    /// The failed and unknown operations that lacked a quorum.
    unavailable: u64,
}

#[derive(Clone, Copy)]
struct Position {
    number: u64,
    line: u64,
}

#[derive(Default)]
struct Operations {
    count: u64,
    /// The first and last of consecutive operations.
    ranges: Vec<[Position; 2]>,
}

impl Operations {
    fn add(&mut self, position: Position) {
        self.count += 1;
        let has_room = self.ranges.len() < RANGES_MAX;
        match self.ranges.last_mut() {
            Some([_, last]) if last.number + 1 == position.number => *last = position,
            _ if has_room => self.ranges.push([position; 2]),
            _ => {}
        }
    }

    fn describe(&self, outcome: &str, is_document: bool) -> String {
        if self.count == 0 {
            return format!("0 {outcome}");
        }
        let list = |noun: &str, of: fn(Position) -> u64| {
            let range = |ends: &[Position; 2]| match ends.map(of) {
                [first, last] if first == last => first.to_string(),
                [first, last] => format!("{first}-{last}"),
            };
            let mut ranges: Vec<_> = self.ranges.iter().map(range).collect();
            ranges.dedup();
            let ranges = ranges.join(", ");
            let ending = if ranges.contains([',', '-']) { "s" } else { "" };
            format!("{noun}{ending} {ranges}")
        };
        let mut places = list("line", |position| position.line);
        if is_document {
            places = format!(
                "{} on {places}",
                list("operation", |position| position.number)
            );
        }
        let listed = self
            .ranges
            .iter()
            .map(|[first, last]| last.number - first.number + 1);
        match self.count - listed.sum::<u64>() {
            0 => format!("{} {outcome} ({places})", self.count),
            more => format!(
                "{} {outcome} ({places}, and {more} more up to the last line sent)",
                self.count
            ),
        }
    }
}

impl Tally {
    pub(super) fn add_replies(&mut self, lines: &[u64], replies: &[BatchReply]) {
        for (&line, reply) in lines.iter().zip(replies) {
            let position = self.next_position(line);
            let outcome = reply
                .more
                .get("error")
                .and_then(|it| it["outcome"].as_str());
            match (reply.status, outcome) {
                // A 404 is a normal result for a get. For an expire, whose error has an `outcome`, it is a failure.
                (..400, _) | (404, None) => self.applied += 1,
                (_, None | Some("not-written")) => self.failed.add(position),
                (_, Some(_)) => self.unknown.add(position),
            }
            self.unavailable += u64::from(refusal_code(reply.status) == UNREACHABLE);
        }
    }

    /// Adds a request that has no replies.
    pub(super) fn add_request(&mut self, lines: &[u64], outcome: Outcome) {
        for &line in lines {
            let position = self.next_position(line);
            match outcome {
                Outcome::NotWritten => self.failed.add(position),
                Outcome::Unknown => self.unknown.add(position),
            }
        }
    }

    fn next_position(&mut self, line: u64) -> Position {
        self.sent += 1;
        self.last_line = line;
        let number = self.sent;
        Position { number, line }
    }

    /// Returns the number of operations that failed or have an unknown outcome.
    pub(super) fn failures(&self) -> u64 {
        self.failed.count + self.unknown.count
    }

    /// Returns whether unavailability caused every failure, so that the same operations may succeed later.
    pub(super) fn lacked_only_quorums(&self) -> bool {
        self.unavailable == self.failures()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} applied, {}, {}",
            plural(self.applied, "operation"),
            self.failed.describe("not applied", self.is_document),
            self.unknown.describe("unknown", self.is_document)
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reply(status: u16, outcome: Option<&str>) -> BatchReply {
        serde_json::from_value(json!({"status": status, "error": {"outcome": outcome}})).unwrap()
    }

    #[test]
    fn outcomes_are_listed_by_line() {
        let mut tally = Tally::default();
        let replies = [
            reply(404, None),
            reply(503, Some("unknown")),
            reply(503, Some("not-written")),
            reply(204, None),
        ];
        tally.add_replies(&[1, 2, 4, 5], &replies);
        tally.add_request(&[6, 8], Outcome::Unknown);
        let expected = "2 operations applied, 1 not applied (line 4), 3 unknown (lines 2, 6-8)";
        assert_eq!(tally.to_string(), expected);
        tally.is_document = true;
        assert!(
            tally
                .to_string()
                .ends_with("(operations 2, 5-6 on lines 2, 6-8)")
        );
    }

    #[test]
    fn list_of_lines_is_bounded() {
        let mut tally = Tally::default();
        for line in (1..100).step_by(2) {
            tally.add_replies(&[line, line + 1], &[reply(412, None), reply(204, None)]);
        }
        assert!(tally.to_string().contains("37, 39, and 30 more"), "{tally}");
    }
}

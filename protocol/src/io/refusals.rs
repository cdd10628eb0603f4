//! Why replicas refused a request, in terms for its client.

use std::fmt;

use crate::io::client::{ClientError, ClientReply};
use crate::wire::message::Refusal;

/// The name and the description of each bit of [`Refusals`].
const REASONS: [(&str, &str); 7] = [
    (
        "clock",
        "a replica distrusts its clock, or the version is too far ahead of it",
    ),
    ("storage", "a replica's storage failed"),
    ("disk-full", "a replica's disk is full"),
    ("overloaded", "a replica is overloaded"),
    ("deadline", "the deadline expired at a replica"),
    ("too-old", "the version is older than the tombstone floor"),
    (
        "ring-change",
        "a replica is starting, or has a different ring version",
    ),
];

/// A set of reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Refusals(u8);

fn bit(refusal: Refusal) -> u8 {
    1 << match refusal {
        Refusal::ClockDrift => 0,
        Refusal::Storage => 1,
        Refusal::DiskFull => 2,
        Refusal::Overloaded => 3,
        Refusal::Expired => 4,
        Refusal::Closed => 5,
        // It has an error of its own.
        Refusal::TooManySiblings => return 0,
        Refusal::RingVersion { .. } | Refusal::NotOwner | Refusal::Inheriting => 6,
    }
}

impl Refusals {
    /// Adds the reason of `refusal`.
    pub fn insert(&mut self, refusal: Refusal) {
        self.0 |= bit(refusal);
    }

    /// Returns whether a reason is one that a retry does not resolve.
    #[must_use]
    pub fn needs_operator(self) -> bool {
        self.0 & (bit(Refusal::ClockDrift) | bit(Refusal::Storage)) != 0
    }

    fn entries(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        (0..REASONS.len())
            .filter(move |at| self.0 & (1 << at) != 0)
            .map(|at| REASONS[at])
    }

    /// Returns the stable names of the reasons.
    #[must_use]
    pub fn names(self) -> Vec<&'static str> {
        self.entries().map(|(name, _)| name).collect()
    }

    /// Adds these reasons to a reply that reports a missed quorum.
    pub fn explain(self, reply: &mut ClientReply) {
        if let ClientReply::Failed(ClientError::Quorum {
            required,
            received,
            maybe_applied,
        }) = *reply
            && self.0 != 0
        {
            *reply = ClientReply::Failed(ClientError::Refused {
                required,
                received,
                maybe_applied,
                reasons: self,
            });
        }
    }
}

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<&str> = self.entries().map(|(_, text)| text).collect();
        f.write_str(&texts.join("; "))
    }
}

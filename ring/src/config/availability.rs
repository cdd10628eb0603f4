//! The replicas that a bucket needs to serve requests with its default quorums.
//!
//! Invariant: if every requirement is met in each ring, no read or write fails for lack of replicas. Fallback replicas
//! are not counted. Source: sections 3 and 11 of docs/internals/protocol.md.

use crate::config::{Bucket, Config, ConflictMode, Quorum, ReadRepair};

/// The settings of a bucket that determine its quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct QuorumRules {
    /// The read quorum.
    pub r: Quorum,
    /// The write quorum.
    pub w: Quorum,
    /// A `linearizable` bucket uses a majority of all replicas instead of `r` and `w`.
    pub conflict: ConflictMode,
    /// A blocking repair has a quorum of its own.
    pub read_repair: ReadRepair,
    /// Whether the bucket refuses writes.
    pub read_only: bool,
    /// Whether it has a change stream, which reads from a majority.
    pub changes: bool,
}

/// The part of a bucket's service that has a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Collecting the responses of a read.
    Read,
    /// Storing a write.
    Write,
    /// Writing back the result of a read whose responses differ.
    ReadRepair,
    /// Any request of a `linearizable` bucket.
    Consensus,
    /// Polling change logs, and reading the changed keys.
    ChangeStream,
}

impl Operation {
    /// Returns whether it needs replicas that have all their records, and so are not recovering.
    #[must_use]
    pub fn reads(self) -> bool {
        !matches!(self, Self::Write | Self::ReadRepair)
    }

    /// Returns whether it needs replicas that accept writes.
    #[must_use]
    pub fn writes(self) -> bool {
        self != Self::Read
    }
}

/// A number of a partition's replicas that must serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The operation that waits for them.
    pub operation: Operation,
    /// The index of the region whose replicas count; `None` if all do.
    pub region: Option<usize>,
    /// Their number, at least 1.
    pub replicas: usize,
}

impl QuorumRules {
    /// Returns the rules of a new bucket with these quorums.
    #[must_use]
    pub fn new(r: Quorum, w: Quorum) -> Self {
        Self {
            r,
            w,
            conflict: ConflictMode::Lww,
            read_repair: ReadRepair::Blocking,
            read_only: false,
            changes: false,
        }
    }

    /// Returns what requests need in one ring, given a partition's number of replicas in each region and the index of
    /// the coordinator's region.
    #[must_use]
    pub fn requirements(&self, counts: &[usize], own: Option<usize>) -> Vec<Requirement> {
        let total: usize = counts.iter().sum();
        let of = |operation: Operation, quorum: Quorum| -> Vec<Requirement> {
            let has_replicas = |at: &usize| counts.get(*at).is_some_and(|count| *count > 0);
            let regions = match quorum {
                Quorum::LOCAL => vec![own.filter(has_replicas)],
                Quorum::EACH => (0..counts.len()).filter(has_replicas).map(Some).collect(),
                _ => vec![None],
            };
            let requirement = |region: Option<usize>| Requirement {
                operation,
                region,
                replicas: quorum
                    .required(region.map_or(total, |at| counts[at]))
                    .max(1),
            };
            regions.into_iter().map(requirement).collect()
        };
        if self.conflict == ConflictMode::Linearizable {
            return of(Operation::Consensus, Quorum::Quorum);
        }
        let mut all = of(Operation::Read, self.r);
        let responses: usize = all.iter().map(|it| it.replicas).sum();
        if !self.read_only {
            all.extend(of(Operation::Write, self.w));
        }
        // A single response cannot differ from another.
        if self.read_repair == ReadRepair::Blocking && responses > 1 {
            let quorum = if self.r.is_regional() && counts.len() > 1 {
                self.r
            } else {
                let overlap = total + 1 - self.r.required(total);
                Quorum::Count(overlap.max(self.w.required(total)) as u8)
            };
            all.extend(of(Operation::ReadRepair, quorum));
        }
        if self.changes {
            let is_local = self.r == Quorum::LOCAL;
            let quorum = if is_local { self.r } else { Quorum::Quorum };
            all.extend(of(Operation::ChangeStream, quorum));
        }
        all
    }
}

impl Config {
    /// Returns the settings of a bucket that determine its quorums.
    #[must_use]
    pub fn quorum_rules(&self, bucket: &Bucket) -> QuorumRules {
        QuorumRules {
            r: bucket.r,
            w: bucket.w,
            conflict: bucket.conflict,
            read_repair: bucket.read_repair,
            read_only: self.is_read_only(bucket.id),
            changes: self.change_log(bucket.id).is_some(),
        }
    }
}

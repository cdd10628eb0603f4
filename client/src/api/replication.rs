//! The effect of a change of replicas on a bucket's `r` and `w`.

use serde::{Deserialize, Serialize};
use torc_ring::{DEFAULT_REGION, Quorum, Replicas};
use utoipa::ToSchema;

use crate::plural;

/// A bucket's replicas and default quorums.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replication {
    /// Replicas of each key, by region.
    pub replicas: Replicas,
    /// The read quorum.
    pub r: Quorum,
    /// The write quorum.
    pub w: Quorum,
}

impl Replication {
    /// Describes a bucket with `replicas` by region or, if it names none, with `n` in one region.
    #[must_use]
    pub fn new(n: u8, replicas: Option<Replicas>, r: Quorum, w: Quorum) -> Self {
        let replicas = replicas.filter(|it| !it.is_empty());
        let replicas = replicas.unwrap_or_else(|| Replicas::from_iter([(DEFAULT_REGION, n)]));
        Self { replicas, r, w }
    }

    fn spans_regions(&self) -> bool {
        self.replicas.len() > 1
    }

    /// Returns the size of the smallest set of replicas that meets `quorum`.
    fn smallest(&self, quorum: Quorum) -> usize {
        let majorities = self.replicas.iter().map(|(_, n)| quorum.required(n.into()));
        match quorum {
            Quorum::LOCAL => majorities.min().unwrap_or(0),
            Quorum::EACH => majorities.sum(),
            _ => quorum.required(self.replicas.total().into()),
        }
    }

    /// Returns whether every read quorum shares a replica with every write quorum.
    fn overlaps(&self) -> bool {
        if self.r.is_regional() && self.w.is_regional() {
            return !self.spans_regions() || [self.r, self.w].contains(&Quorum::EACH);
        }
        self.smallest(self.r) + self.smallest(self.w) > usize::from(self.replicas.total())
    }

    fn waits_for(&self, quorum: Quorum) -> String {
        match quorum {
            Quorum::LOCAL if self.spans_regions() => "a majority in their own region".to_owned(),
            Quorum::EACH if self.spans_regions() => "a majority in every region".to_owned(),
            _ => {
                let all = plural(self.replicas.total(), "replica");
                format!("{} of {all}", self.smallest(quorum))
            }
        }
    }

    /// Returns a warning if the change to `after` changes `r` or `w`, or what they guarantee.
    #[must_use]
    pub fn warning(&self, after: &Self, bucket: &str, is_linearizable: bool) -> Option<String> {
        let settings = [("r", self.r, after.r), ("w", self.w, after.w)];
        let is_changed = settings.iter().any(|(_, before, after)| before != after);
        // A register uses a majority of all replicas, whatever its settings.
        let loses_overlap = !is_linearizable && self.overlaps() && !after.overlaps();
        let begins_to_cross = !is_linearizable
            && !self.spans_regions()
            && after.spans_regions()
            && [after.r, after.w].contains(&Quorum::Quorum);
        if !is_changed && !loses_overlap && !begins_to_cross {
            return None;
        }
        let [r, w] = settings.map(|(name, before, after)| {
            if before == after {
                format!("{name} stays {before}")
            } else {
                format!("{name} changes from {before} to {after}")
            }
        });
        let (reads, writes) = if is_linearizable {
            (Quorum::Quorum, Quorum::Quorum)
        } else {
            (after.r, after.w)
        };
        let (reads, writes) = (after.waits_for(reads), after.waits_for(writes));
        let consequence = if loses_overlap {
            format!(
                " A read may miss acknowledged writes. `torc bucket update {bucket} -r quorum -w quorum` prevents that."
            )
        } else if begins_to_cross {
            format!(
                " They may wait for another region, and fail while it is cut off. If reads may miss other regions' latest writes, run `torc bucket update {bucket} -r local -w local`."
            )
        } else {
            String::new()
        };
        Some(format!(
            "Bucket `{bucket}`: {r}, and {w}. Reads then wait for {reads}, and writes for {writes}.{consequence}"
        ))
    }
}

/// A bucket's `r` and `w`, before and after a ring change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlannedQuorums {
    /// The bucket.
    pub bucket: String,
    /// The present `r`.
    pub r_before: String,
    /// The new `r`.
    pub r_after: String,
    /// The present `w`.
    pub w_before: String,
    /// The new `w`.
    pub w_after: String,
    /// The consequence, if they or their guarantees change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl PlannedQuorums {
    /// Describes the change of one bucket.
    #[must_use]
    pub fn new(
        bucket: &str,
        is_linearizable: bool,
        before: &Replication,
        after: &Replication,
    ) -> Self {
        let mut warning = before.warning(after, bucket, is_linearizable);
        if let Some(text) = &mut warning
            && (before.r, before.w) != (after.r, after.w)
        {
            text.push_str(" An abort does not restore r and w.");
        }
        Self {
            bucket: bucket.to_owned(),
            r_before: before.r.to_string(),
            r_after: after.r.to_string(),
            w_before: before.w.to_string(),
            w_after: after.w.to_string(),
            warning,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Replication {
        let words: Vec<&str> = text.split(' ').collect();
        let quorum = |at: usize| words[at].parse().expect("a quorum");
        let replicas = words[0].parse().expect("replicas");
        Replication::new(0, Some(replicas), quorum(1), quorum(2))
    }

    #[test]
    fn warning_states_changed_quorums_and_lost_guarantees() {
        const MISSES: &str = "may miss acknowledged writes";
        for (before, after, expected) in [
            ("eu=3 quorum quorum", "eu=5 quorum quorum", &[][..]),
            ("eu=3 one one", "eu=5 one one", &[]),
            ("eu=3 one all", "eu=3,us=3 one all", &[]),
            ("eu=3 local each", "eu=3,us=3 local each", &[]),
            ("eu=3,us=3 local local", "eu=3 local local", &[]),
            ("eu=3 2 2", "eu=4 2 2", &["r stays 2", "2 of 4", MISSES]),
            ("eu=3 local local", "eu=3,us=3 local local", &[MISSES]),
            (
                "eu=3 quorum quorum",
                "eu=3,us=3 local quorum",
                &["r changes from quorum to local, and w stays quorum", MISSES],
            ),
            (
                "eu=3 quorum quorum",
                "eu=3,us=3 quorum quorum",
                &["4 of 6 replicas", "-r local -w local"],
            ),
            (
                "eu=3,us=3 3 4",
                "eu=3 3 3",
                &["w changes from 4 to 3", "writes for 3 of 3"],
            ),
        ] {
            let warning = parse(before).warning(&parse(after), "b", false);
            let text = warning.unwrap_or_default();
            assert_eq!(text.is_empty(), expected.is_empty(), "{after}: {text}");
            assert_eq!(text.contains(MISSES), expected.contains(&MISSES), "{text}");
            assert!(expected.iter().all(|part| text.contains(part)), "{text}");
        }
    }
}

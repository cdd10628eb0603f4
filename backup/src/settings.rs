//! The settings of a bucket, as `GET /buckets` shows them.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use torc_client::{Admin, Quorum};
use torc_ring::layout::KeyLayout;
use torc_ring::{BucketId, Token};

use crate::Error;
use crate::pace::{now_ms, retry};

/// Untyped, so that a backup carries settings that this crate does not know.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Settings(pub(crate) Map<String, Value>);

impl Settings {
    pub(crate) async fn of_all_buckets(admin: &Admin) -> Result<Vec<Self>, Error> {
        let buckets = retry(|| admin.buckets_json()).await?;
        Ok(buckets.into_iter().map(Self).collect())
    }

    pub(crate) fn find<'a>(all: &'a [Self], name: &str) -> Option<&'a Self> {
        all.iter().find(|bucket| bucket.text("name") == name)
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.text("conflict") == "linearizable"
    }

    /// Returns the names of the `saved` settings that have another value here, except identities and revisions.
    pub(crate) fn differences<'a>(&self, saved: &'a Self) -> Vec<&'a str> {
        let differing = saved.0.iter().filter(|&(name, value)| {
            !matches!(name.as_str(), "name" | "id" | "config_version")
                && !name.starts_with("revision_")
                && self.0.get(name) != Some(value)
        });
        differing.map(|(name, _)| name.as_str()).collect()
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn number(&self, name: &str) -> u64 {
        self.0.get(name).and_then(Value::as_u64).unwrap_or(0)
    }

    /// Whether a setting is present and neither `null` nor `false`.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        !matches!(
            self.0.get(name),
            None | Some(Value::Null | Value::Bool(false))
        )
    }

    /// Returns the number of replicas that `r` or `w` stands for.
    pub(crate) fn replicas(&self, name: &str) -> usize {
        self.text(name)
            .parse()
            .unwrap_or(Quorum::Quorum)
            .required(self.number("n") as usize)
    }

    /// Returns the revision that the bucket's cluster would give a new key now.
    pub(crate) fn current_revision(&self) -> u64 {
        let clock = self
            .number("revision_offset")
            .saturating_add(now_ms() * 1_000);
        clock.max(self.number("revision_floor"))
    }

    pub(crate) fn majority(&self) -> usize {
        Quorum::Quorum.required(self.number("n") as usize)
    }

    /// Returns the smallest read quorum that overlaps both a majority and the bucket's `w`.
    pub(crate) fn overlapping_read(&self) -> Quorum {
        match self.number("n") as usize + 1 - self.replicas("w") {
            replicas if replicas > self.majority() => Quorum::Count(replicas as u8),
            _ => Quorum::Quorum,
        }
    }

    /// Returns the function by which the bucket's keys are ordered.
    pub(crate) fn tokens(&self, seed: u64, partition_bits: u8) -> impl Fn(&[u8]) -> u64 + use<> {
        let id = BucketId(self.number("id") as u32);
        let layout = KeyLayout {
            index: None,
            colocate: self.number("colocate") as u8,
        };
        move |key| Token::placed(seed, id, layout, partition_bits, key).0
    }
}

//! The settings of a bucket, as `GET /buckets` shows them.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use torc_client::{Admin, Quorum, Replicas};
use torc_ring::layout::KeyLayout;
use torc_ring::region::DEFAULT_REGION;
use torc_ring::{BucketId, Token};

use crate::pace::retry;
use crate::{Clock, Error};

/// A state of the bucket rather than a property of its data: it is neither saved nor restored.
pub(crate) const READ_ONLY: &str = "read_only";
/// Kept as text, such as `eu=3,us=3`: the order of the regions matters, and a [`Map`] sorts them.
pub(crate) const REPLICAS: &str = "replicas";

/// Untyped, so that a backup carries settings that this crate does not know.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Settings(pub(crate) Map<String, Value>);

impl Settings {
    pub(crate) async fn of_all_buckets(admin: &Admin) -> Result<Vec<Self>, Error> {
        let buckets = retry(|| admin.buckets_json()).await?;
        let mut buckets: Vec<Self> = buckets.into_iter().map(Self).collect();
        if buckets.iter().any(|bucket| bucket.is_set(REPLICAS)) {
            let typed = retry(|| admin.list_buckets()).await?;
            for bucket in &mut buckets {
                let same = typed
                    .iter()
                    .find(|it| it.bucket.settings.name == bucket.text("name"));
                if let Some(replicas) = same.and_then(|it| it.replicas.as_ref()) {
                    bucket
                        .0
                        .insert(REPLICAS.to_owned(), replicas.to_string().into());
                }
            }
        }
        Ok(buckets)
    }

    pub(crate) fn find<'a>(all: &'a [Self], name: &str) -> Option<&'a Self> {
        all.iter().find(|bucket| bucket.text("name") == name)
    }

    /// Returns the settings that a backup keeps.
    pub(crate) fn for_backup(mut self) -> Self {
        self.0.remove(READ_ONLY);
        self.0.remove("last_backup_ms");
        // The manifest has a separate field for it.
        self.0.remove("quota");
        // Older clusters do not know this setting, and a target's consumers may rely on its log.
        if !self.is_set("changes") {
            self.0.remove("changes");
        }
        self
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.text("conflict") == "linearizable"
    }

    /// Returns the names of the `saved` settings that have another value here, except identities, revisions and `read_only`.
    pub(crate) fn differences<'a>(&self, saved: &'a Self) -> Vec<&'a str> {
        let differing = saved.0.iter().filter(|&(name, value)| {
            !matches!(name.as_str(), "name" | "id" | "config_version" | READ_ONLY)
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

    /// Returns whether a setting is present and neither `null` nor `false`.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        !matches!(
            self.0.get(name),
            None | Some(Value::Null | Value::Bool(false))
        )
    }

    /// Returns the replica counts by region; `None` in a cluster without regions.
    pub(crate) fn placement(&self) -> Option<Replicas> {
        self.0.get(REPLICAS)?.as_str()?.parse().ok()
    }

    /// Returns whether some region has replicas under both settings.
    pub(crate) fn shares_region(&self, other: &Self) -> bool {
        let regions = |settings: &Self| match settings.placement() {
            Some(replicas) => replicas.iter().map(|it| it.0.to_owned()).collect(),
            None => vec![DEFAULT_REGION.to_owned()],
        };
        let others = regions(other);
        regions(self).iter().any(|region| others.contains(region))
    }

    pub(crate) fn spans_regions(&self) -> bool {
        self.placement().is_some_and(|replicas| replicas.len() > 1)
    }

    /// Returns `r` or `w`.
    pub(crate) fn quorum(&self, name: &str) -> Quorum {
        self.text(name).parse().unwrap_or(Quorum::Quorum)
    }

    /// Returns the number of replicas that `r` or `w` stands for.
    pub(crate) fn replicas(&self, name: &str) -> usize {
        self.quorum(name).required(self.number("n") as usize)
    }

    /// Returns the revision that the bucket's cluster would give a new key now.
    pub(crate) fn current_revision(&self, time: Clock) -> u64 {
        let clock = self
            .number("revision_offset")
            .saturating_add(time.now_ms() * 1_000);
        clock.max(self.number("revision_floor"))
    }

    pub(crate) fn majority(&self) -> usize {
        Quorum::Quorum.required(self.number("n") as usize)
    }

    /// Returns the smallest read quorum that overlaps both a majority in any region and the bucket's `w`.
    pub(crate) fn overlapping_read(&self) -> Quorum {
        match self.number("n") as usize + 1 - self.replicas("w") {
            replicas if self.spans_regions() && replicas > self.majority() => Quorum::All,
            _ if self.spans_regions() => Quorum::EACH,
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

//! A bucket's replica counts by region, and their text forms.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{check_known, check_name, count_in};
use crate::config::{ConfigError, ConflictMode, Member, Quorum, REPLICAS_MAX};

/// The number of replicas in each region, in order of preference. Written as `eu=3,us=3`, or as a JSON object.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replicas(Vec<(String, u8)>);

pub(super) fn invalid(reason: impl Into<String>) -> ConfigError {
    let reason = reason.into();
    ConfigError::BadRegionReplicas { reason }
}

impl Replicas {
    /// Returns the regions and their counts, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u8)> {
        self.0.iter().map(|(region, n)| (region.as_str(), *n))
    }

    /// Returns the number of replicas in a region; 0 if it is not listed.
    #[must_use]
    pub fn get(&self, region: &str) -> u8 {
        let found = self.iter().find(|(name, _)| *name == region);
        found.map_or(0, |(_, n)| n)
    }

    /// Returns the number of regions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether no region is listed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of replicas in all regions.
    #[must_use]
    pub fn total(&self) -> u8 {
        self.iter().fold(0, |sum, (_, n)| sum.saturating_add(n))
    }

    /// Returns the default `r` and `w` of a new bucket with these replicas.
    #[must_use]
    pub fn default_quorum(&self, conflict: ConflictMode) -> Quorum {
        if self.len() > 1 && conflict != ConflictMode::Linearizable {
            Quorum::LOCAL
        } else {
            Quorum::Quorum
        }
    }

    /// Returns whether some region has fewer replicas in `next`.
    #[must_use]
    pub fn shrinks_to(&self, next: &Self) -> bool {
        self.iter().any(|(region, n)| next.get(region) < n)
    }

    /// Checks the names and counts.
    ///
    /// # Errors
    /// If no region is listed, one is listed twice or without a replica, or the total exceeds [`REPLICAS_MAX`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.is_empty() {
            return Err(invalid("name at least one region, as in eu=3,us=3"));
        }
        if self.total() > REPLICAS_MAX {
            return Err(invalid(format!("the total exceeds {REPLICAS_MAX}")));
        }
        for (at, (region, n)) in self.iter().enumerate() {
            check_name(region)?;
            if n == 0 {
                return Err(invalid(format!("omit `{region}` instead of giving it 0")));
            }
            if self.iter().take(at).any(|(other, _)| other == region) {
                return Err(invalid(format!("`{region}` is listed twice")));
            }
        }
        Ok(())
    }

    /// Checks that `members` can hold these replicas.
    ///
    /// # Errors
    /// If they are invalid, or a region is unknown or has fewer members than replicas.
    pub fn check_fit(&self, members: &[Member]) -> Result<(), ConfigError> {
        self.validate()?;
        check_known(self, members)?;
        for (region, replicas) in self.iter() {
            let nodes = count_in(members, region);
            if nodes < usize::from(replicas) {
                return Err(ConfigError::TooFewNodes {
                    region: region.to_owned(),
                    nodes,
                    replicas,
                });
            }
        }
        Ok(())
    }

    /// Returns these replicas, or `n` in `region` if none are listed.
    pub(crate) fn or_in(&self, region: &str, n: u8) -> Self {
        if self.is_empty() {
            Self(vec![(region.to_owned(), n)])
        } else {
            self.clone()
        }
    }
}

impl<S: Into<String>> FromIterator<(S, u8)> for Replicas {
    fn from_iter<I: IntoIterator<Item = (S, u8)>>(counts: I) -> Self {
        let owned = counts.into_iter().map(|(region, n)| (region.into(), n));
        Self(owned.collect())
    }
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (region, n)) in self.iter().enumerate() {
            let separator = if at == 0 { "" } else { "," };
            write!(f, "{separator}{region}={n}")?;
        }
        Ok(())
    }
}

impl std::str::FromStr for Replicas {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let entries = text.split(',').map(|entry| {
            let (region, n) = entry.split_once('=')?;
            Some((region.trim(), n.trim().parse::<u8>().ok()?))
        });
        let replicas = entries.collect::<Option<Self>>().ok_or_else(|| {
            invalid(format!(
                "expected regions with counts from 1 to {REPLICAS_MAX}, as in eu=3,us=3"
            ))
        })?;
        replicas.validate()?;
        Ok(replicas)
    }
}

impl Serialize for Replicas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
        for (region, n) in &self.0 {
            map.serialize_entry(region, n)?;
        }
        map.end()
    }
}

struct ReplicasVisitor;

impl<'de> Visitor<'de> for ReplicasVisitor {
    type Value = Replicas;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map from region to replica count")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Replicas, A::Error> {
        let mut counts = Vec::new();
        while let Some(entry) = map.next_entry()? {
            counts.push(entry);
        }
        Ok(Replicas(counts))
    }
}

impl<'de> Deserialize<'de> for Replicas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ReplicasVisitor)
    }
}

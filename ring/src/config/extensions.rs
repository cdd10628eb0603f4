//! Config state added after the first release, in independent sections.
//!
//! Sections are serialized as a map from name to value, without those at their default. A new section
//! therefore leaves the bytes of existing configs unchanged. A released section's type is frozen.

use std::fmt;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::version::Feature;
use crate::config::{Bucket, Config, ConfigError, ConfigVersion};

/// One feature's state in the config.
pub trait Section: Default + PartialEq {
    /// The section keeps its default value until the cluster supports this feature.
    const FEATURE: Feature;

    /// Checks a value other than the default, including its size.
    ///
    /// # Errors
    /// Describes the broken rule.
    fn validate(&self, _config: &Config) -> Result<(), String> {
        Ok(())
    }

    /// Returns whether the next config may hold the different value `next`.
    fn may_become(&self, _next: &Self) -> bool {
        true
    }

    /// Drops the state of all buckets but these.
    fn retain_buckets(&mut self, _buckets: &[Bucket]) {}

    /// Adjusts the state for a forced recovery, which may lose newer configs and acknowledged writes.
    /// The time is ordering time, in microseconds since 1970.
    fn on_forced_recovery(&mut self, _now_micros: u64) {}
}

fn is_set<S: Section>(section: &S) -> bool {
    *section != S::default()
}

fn validate<S: Section>(value: &S, name: &'static str, config: &Config) -> Result<(), ConfigError> {
    if !is_set(value) {
        return Ok(());
    }
    config.require(S::FEATURE)?;
    let invalid = |reason| ConfigError::BadSection { name, reason };
    value.validate(config).map_err(invalid)
}

struct SectionsVisitor;

macro_rules! sections {
    ($($name:ident: $section:ty,)+) => {
        /// All extension sections of a config.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Extensions {
            $(#[doc = concat!("The `", stringify!($name), "` section.")] pub $name: $section,)+
        }

        impl Extensions {
            pub(crate) fn validate(&self, config: &Config) -> Result<(), ConfigError> {
                $(validate(&self.$name, stringify!($name), config)?;)+
                Ok(())
            }

            /// Checks that the next config may hold `next`.
            ///
            /// # Errors
            /// Names the first section that forbids its change.
            pub fn check_change(&self, next: &Self) -> Result<(), ConfigError> {
                $(if self.$name != next.$name && !Section::may_become(&self.$name, &next.$name) {
                    let reason = "this change is not allowed".to_owned();
                    return Err(ConfigError::BadSection { name: stringify!($name), reason });
                })+
                Ok(())
            }

            pub(crate) fn retain_buckets(&mut self, buckets: &[Bucket]) {
                $(Section::retain_buckets(&mut self.$name, buckets);)+
            }

            /// Calls [`Section::on_forced_recovery`] on every section.
            pub fn on_forced_recovery(&mut self, now_micros: u64) {
                $(Section::on_forced_recovery(&mut self.$name, now_micros);)+
            }
        }

        impl Serialize for Extensions {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let count = [$(usize::from(is_set(&self.$name))),+].iter().sum();
                let mut map = serializer.serialize_map(Some(count))?;
                $(if is_set(&self.$name) {
                    map.serialize_entry(stringify!($name), &self.$name)?;
                })+
                map.end()
            }
        }

        impl<'de> Visitor<'de> for SectionsVisitor {
            type Value = Extensions;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map of config sections")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Extensions, A::Error> {
                let mut extensions = Extensions::default();
                while let Some(name) = map.next_key::<String>()? {
                    match name.as_str() {
                        $(stringify!($name) => extensions.$name = map.next_value()?,)+
                        _ => return Err(A::Error::custom("unknown config section")),
                    }
                }
                Ok(extensions)
            }
        }
    };
}

// Append only: names and order are part of the format.
sections! {
    recoveries: crate::config::recovery::Recoveries,
    auth: crate::config::auth::Auth,
    revision_floors: crate::config::revisions::RevisionFloors,
    clock: crate::config::clock::ClockOffset,
    layouts: crate::config::layout::KeyLayouts,
    backups: crate::config::backups::Backups,
    read_only: crate::config::read_only::ReadOnlyBuckets,
    change_logs: crate::config::change_log::ChangeLogs,
    chosen_quorums: crate::config::chosen_quorums::ChosenQuorums,
    log_history: crate::config::log_history::LogHistory,
    quotas: crate::config::quota::Quotas,
    secrets: crate::config::secrets::Secrets,
    running_change: crate::config::change::RunningChange,
    hint_holders: crate::config::hint_holders::HintHolders,
    rates: crate::config::rates::Rates,
    holes: crate::config::holes::Holes,
}

impl<'de> Deserialize<'de> for Extensions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SectionsVisitor)
    }
}

impl Config {
    /// Returns the next config, with these extensions and the same ring.
    #[must_use]
    pub fn with_extensions(&self, extensions: Extensions) -> Self {
        Self {
            version: ConfigVersion(self.version.0 + 1),
            extensions,
            ..self.clone()
        }
    }
}

//! Merges file, environment and flags into validated [`Settings`].
//!
//! Invariant: a key that is not in [`super::keys`] is rejected in every source. This module reads neither files nor the
//! environment; the caller passes in both.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};
use torc_ring::rates::{Rate, Rates};

use super::error::{Origin, SettingsError};
use super::keys::{self, Key, OptionalKey};
use super::kind::Raw;
use super::memory::{MemoryShares, default_memory};
use super::units::format_duration;
use super::{AntiEntropy, Durability, Hints, Limits, PeerCompression, Settings, Start, Storage};

/// Maximum size of a configuration file in bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum characters of a rejected value shown in an error.
const SHOWN_MAX: usize = 80;

/// `TORC_` variables that belong to the CLI or the build and are not node settings.
const FOREIGN_VARIABLES: &[&str] = &[
    "TORC_ADMIN_URL",
    "TORC_BACKUP_IDENTITY",
    "TORC_BACKUP_RECIPIENT",
    "TORC_BIN",
    "TORC_CA",
    "TORC_CACHE_DIR",
    "TORC_CONFIG",
    "TORC_CONTEXT",
    "TORC_CXX",
    "TORC_FENCING_TOKEN",
    "TORC_LOG",
    "TORC_LONG",
    "TORC_NODE_URL",
    "TORC_SEED",
    "TORC_TOKEN",
    "TORC_TOKEN_FILE",
    "TORC_WITHOUT_DOCKER",
];

/// Values from several sources; the later source wins.
#[derive(Clone, Debug, Default)]
pub struct Layers {
    values: BTreeMap<&'static str, (Raw, Origin)>,
    warnings: Vec<String>,
    is_single_node: bool,
}

impl Layers {
    /// Starts with only the defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the text of a `torc.toml` on top of the current values.
    ///
    /// # Errors
    /// When it is not TOML, or holds an unknown key.
    pub fn file(&mut self, text: &str) -> Result<(), SettingsError> {
        if text.len() > FILE_BYTES_MAX {
            return Err(SettingsError::TooLarge {
                bytes: text.len(),
                limit: FILE_BYTES_MAX,
            });
        }
        let document = DeTable::parse(text).map_err(|error| SettingsError::Syntax {
            line: line_of(text, error.span()),
            reason: error.message().replace('\n', "; "),
        })?;
        let mut found = Vec::new();
        for (name, value) in document.get_ref() {
            match value.get_ref() {
                DeValue::Table(section) if keys::is_section(name.get_ref()) => {
                    for (leaf, value) in section {
                        found.push((
                            format!("{}.{}", name.get_ref(), leaf.get_ref()),
                            leaf.span(),
                            value,
                        ));
                    }
                }
                _ => found.push((name.get_ref().to_string(), name.span(), value)),
            }
        }
        let mut layer = Vec::new();
        for (name, span, value) in found {
            let origin = Origin::File {
                line: line_of(text, Some(span)),
            };
            if self.passes_by(&name, &origin) {
                continue;
            }
            layer.push((known(&name, &origin)?, raw(value), origin));
        }
        self.lay(layer);
        Ok(())
    }

    /// Applies environment variables on top of the current values, ignoring those without the `TORC_` prefix.
    ///
    /// Also ignores the CLI's variables (`TORC_NODE_URL`, `TORC_ADMIN_URL`, `TORC_LOG`) and those that Kubernetes
    /// injects into containers for a service named `torc` (`TORC_SERVICE_HOST`, `TORC_PORT_8081_TCP`).
    ///
    /// # Errors
    /// When any other `TORC_` variable matches no key.
    pub fn environment(
        &mut self,
        variables: impl IntoIterator<Item = (String, Option<String>)>,
    ) -> Result<(), SettingsError> {
        let mut layer = Vec::new();
        for (variable, value) in variables {
            if !variable.starts_with("TORC_") || is_foreign(&variable) {
                continue;
            }
            if let Some(why) = keys::retired_variable(&variable) {
                let origin = Origin::Environment { variable };
                self.warnings
                    .push(format!("{origin}: no longer needed: {why}"));
                continue;
            }
            let Some(key) = keys::find_variable(&variable) else {
                let name = variable["TORC_".len()..].to_ascii_lowercase();
                let sectioned = name.replacen('_', ".", 1);
                return Err(SettingsError::UnknownKey {
                    nearest: keys::nearest(&sectioned).or_else(|| keys::nearest(&name)),
                    key: variable.clone(),
                    origin: Origin::Environment { variable },
                });
            };
            let value = value.ok_or_else(|| SettingsError::NotText {
                variable: variable.clone(),
            })?;
            layer.push((key, Raw::Text(value), Origin::Environment { variable }));
        }
        self.lay(layer);
        Ok(())
    }

    /// Applies flags on top of the current values. Each item is the key, the value, and the flag as the user wrote it.
    ///
    /// # Errors
    /// When a key is unknown.
    pub fn flags<'a>(
        &mut self,
        flags: impl IntoIterator<Item = (&'a str, String, String)>,
    ) -> Result<(), SettingsError> {
        let mut layer = Vec::new();
        for (name, value, flag) in flags {
            let origin = Origin::Flag { flag };
            if self.passes_by(name, &origin) {
                continue;
            }
            layer.push((known(name, &origin)?, Raw::Text(value), origin));
        }
        self.lay(layer);
        Ok(())
    }

    /// Applies `--single-node`. It has no key, and overrides `bootstrap`.
    pub fn single_node(&mut self) {
        self.is_single_node = true;
    }

    /// Returns warnings about ignored obsolete keys, for the log.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns whether `name` is obsolete, and records a warning if so.
    fn passes_by(&mut self, name: &str, origin: &Origin) -> bool {
        let Some(why) = keys::retired(name) else {
            return false;
        };
        self.warnings
            .push(format!("{origin}: `{name}` is no longer needed: {why}"));
        true
    }

    fn lay(&mut self, layer: Vec<(&'static str, Raw, Origin)>) {
        // `bootstrap` and `join` form one choice: a layer that sets either overrides both.
        let choice = [keys::BOOTSTRAP.name, keys::JOIN.name];
        if layer.iter().any(|(name, ..)| choice.contains(name)) {
            self.values.retain(|name, _| !choice.contains(name));
        }
        for (name, value, origin) in layer {
            self.values.insert(name, (value, origin));
        }
    }

    /// Returns the validated settings.
    ///
    /// # Errors
    /// Names the first key whose value is invalid or conflicts with another.
    pub fn settings(&self) -> Result<Settings, SettingsError> {
        let http = self.get(&keys::HTTP)?;
        let peer = self.get(&keys::PEER)?;
        let memory = self.optional(&keys::MEMORY)?.unwrap_or(default_memory(1));
        let data = self.get(&keys::DATA)?;
        let deadline_max = self.get(&keys::DEADLINE_MAX)?;
        let shares = MemoryShares::of(memory).on_disk(torc_storage::write_buffer_max(&data));
        let settings = Settings {
            name: self.get(&keys::NAME)?,
            data,
            http,
            admin: self.get(&keys::ADMIN)?,
            resp: self.optional(&keys::RESP)?,
            resp_buckets: self
                .optional(&keys::RESP_BUCKETS)?
                .unwrap_or_else(|| vec!["default".to_owned()]),
            resp_wait: self.optional(&keys::RESP_WAIT)?.unwrap_or(deadline_max),
            collection_page_bytes: self.get(&keys::COLLECTION_PAGE_BYTES)?,
            peer,
            advertise_peer: self
                .optional(&keys::ADVERTISE_PEER)?
                .unwrap_or_else(|| peer.to_string()),
            advertise_http: self
                .optional(&keys::ADVERTISE_HTTP)?
                .unwrap_or_else(|| http.to_string()),
            region: self.optional(&keys::REGION)?,
            zone: self.get(&keys::ZONE)?,
            peer_compression: match self.get(&keys::PEER_COMPRESSION)?.as_str() {
                "always" => PeerCompression::Always,
                "off" => PeerCompression::Off,
                _ => PeerCompression::Zones,
            },
            weight: self.get(&keys::WEIGHT)?,
            start: self.start()?,
            pki: self.optional(&keys::PKI)?,
            durability: self.durability()?,
            insecure: self.get(&keys::INSECURE)?,
            legacy_api: self.get(&keys::LEGACY_API)?,
            top: self.get(&keys::TOP)?,
            security: self.security()?,
            replace: self.optional(&keys::REPLACE)?,
            partition_bits: self.get(&keys::PARTITION_BITS)?,
            shards: self.get(&keys::SHARDS)?,
            memory,
            limits: Limits {
                value_bytes: self.get(&keys::LIMITS_VALUE_BYTES)?,
                connections: self.get(&keys::LIMITS_CONNECTIONS)?,
                requests: self.get(&keys::LIMITS_REQUESTS)?,
                bodies: self.size_or(&keys::LIMITS_BODIES, shares.bodies)?,
                header_timeout: self.get(&keys::LIMITS_HEADER_TIMEOUT)?,
                body_timeout: self.get(&keys::LIMITS_BODY_TIMEOUT)?,
                header_bytes: self.get(&keys::LIMITS_HEADER_BYTES)?,
                shutdown: self.get(&keys::LIMITS_SHUTDOWN)?,
            },
            deadline: self.get(&keys::DEADLINE)?,
            deadline_max,
            clock_drift_max: self.get(&keys::CLOCK_DRIFT_MAX)?,
            clock_drift_warn: self.get(&keys::CLOCK_DRIFT_WARN)?,
            hints: Hints {
                bytes_per_target: self.get(&keys::HINTS_BYTES_PER_TARGET)?,
                age: self.get(&keys::HINTS_AGE)?,
            },
            rates: self.rates()?,
            antientropy: AntiEntropy {
                age_target: self.get(&keys::ANTIENTROPY_AGE_TARGET)?,
            },
            floor_interval: self.get(&keys::FLOOR_INTERVAL)?,
            gossip_interval: self.get(&keys::GOSSIP_INTERVAL)?,
            storage: Storage {
                block_cache: self.size_or(&keys::STORAGE_BLOCK_CACHE, shares.block_cache)?,
                record_cache: self.size_or(&keys::STORAGE_RECORD_CACHE, shares.record_cache)?,
                write_buffer: self.size_or(&keys::STORAGE_WRITE_BUFFER, shares.write_buffer)?,
                write_buffer_grows: self.optional(&keys::STORAGE_WRITE_BUFFER)?.is_none(),
                reserve: self
                    .optional(&keys::STORAGE_RESERVE)?
                    .unwrap_or(shares.disk_reserve()),
            },
            cache: self.cache()?,
            queue: self.queue()?,
            otlp: self.otlp()?,
        };
        self.check(&settings)?;
        Ok(settings)
    }

    fn rates(&self) -> Result<Rates, SettingsError> {
        let mut rates = Rates::default();
        for (rate, key) in [
            (Rate::AntiEntropy, &keys::ANTIENTROPY_RATE),
            (Rate::Scan, &keys::ANTIENTROPY_SCAN_RATE),
            (Rate::Hints, &keys::HINTS_RATE),
            (Rate::Transfer, &keys::TRANSFER_RATE),
        ] {
            rates.set(rate, self.optional(key)?);
        }
        Ok(rates)
    }

    fn otlp(&self) -> Result<Option<super::Otlp>, SettingsError> {
        let ca = self.optional(&keys::OTLP_CA)?;
        let (sample_millionths, rate) =
            (self.get(&keys::OTLP_SAMPLE)?, self.get(&keys::OTLP_RATE)?);
        let endpoint = self.optional(&keys::OTLP_ENDPOINT)?;
        Ok(endpoint.map(|endpoint| super::Otlp {
            endpoint,
            ca,
            sample_millionths,
            rate,
        }))
    }

    /// Checks constraints between keys.
    fn check(&self, settings: &Settings) -> Result<(), SettingsError> {
        for (smaller, low, greater, high) in [
            (
                keys::DEADLINE.name,
                settings.deadline,
                keys::DEADLINE_MAX.name,
                settings.deadline_max,
            ),
            (
                keys::CLOCK_DRIFT_WARN.name,
                settings.clock_drift_warn,
                keys::CLOCK_DRIFT_MAX.name,
                settings.clock_drift_max,
            ),
        ] {
            if low > high {
                return Err(SettingsError::OutOfOrder {
                    smaller,
                    smaller_value: format_duration(low),
                    greater,
                    greater_value: format_duration(high),
                });
            }
        }
        if settings.replace.is_some() && !matches!(settings.start, Start::Join(_)) {
            return Err(SettingsError::ReplaceWithoutJoin);
        }
        let mut listeners = vec![
            (keys::HTTP.name, settings.http),
            (keys::ADMIN.name, settings.admin),
        ];
        listeners.extend(settings.resp.map(|address| (keys::RESP.name, address)));
        for (at, &(second, address)) in listeners.iter().enumerate() {
            if let Some(&(first, _)) = listeners[..at].iter().find(|it| it.1 == address) {
                return Err(SettingsError::SameAddress {
                    first,
                    second,
                    address: address.to_string(),
                });
            }
        }
        for (listener, address, advertise) in [
            (keys::HTTP.name, settings.http, keys::ADVERTISE_HTTP.name),
            (keys::PEER.name, settings.peer, keys::ADVERTISE_PEER.name),
        ] {
            if address.ip().is_unspecified() && !self.values.contains_key(advertise) {
                return Err(SettingsError::NothingToAdvertise {
                    listener,
                    address: address.to_string(),
                    advertise,
                });
            }
        }
        for (listener, address) in listeners {
            if !address.ip().is_loopback() && !settings.insecure && !settings.expects_tokens() {
                return Err(SettingsError::Unprotected {
                    listener,
                    address: address.to_string(),
                });
            }
        }
        if !settings.peer.ip().is_loopback() && settings.pki.is_none() {
            return Err(SettingsError::PeerWithoutPki {
                address: settings.peer.to_string(),
            });
        }
        Ok(())
    }

    fn start(&self) -> Result<Start, SettingsError> {
        let bootstrap = self.get(&keys::BOOTSTRAP)?;
        let join = self.optional(&keys::JOIN)?.unwrap_or_default();
        match (bootstrap, join.is_empty()) {
            (true, false) => Err(SettingsError::BootstrapAndJoin),
            (_, false) if self.is_single_node => Err(SettingsError::SingleNodeAndJoin),
            (_, true) if self.is_single_node => Ok(Start::SingleNode),
            (true, true) => Ok(Start::Bootstrap),
            (false, false) => Ok(Start::Join(join)),
            (false, true) => Ok(Start::Resume),
        }
    }

    fn durability(&self) -> Result<Durability, SettingsError> {
        let interval = self.get(&keys::DURABILITY_INTERVAL)?;
        Ok(match self.get(&keys::DURABILITY)?.as_str() {
            "interval" => Durability::Interval(interval),
            "os" => Durability::Os,
            _ => Durability::Fsync,
        })
    }

    fn size_or(&self, key: &OptionalKey<u64>, derived: u64) -> Result<usize, SettingsError> {
        Ok(self.optional(key)?.unwrap_or(derived) as usize)
    }

    /// Reads a key, or its default.
    pub(super) fn get<T>(&self, key: &Key<T>) -> Result<T, SettingsError> {
        if let Some((raw, origin)) = self.values.get(key.name) {
            return parse(key, raw, origin);
        }
        let default = Raw::Text(key.literal.trim_matches('"').to_owned());
        parse(key, &default, &Origin::Default)
    }

    /// Reads a key that has no default.
    pub(super) fn optional<T>(&self, key: &OptionalKey<T>) -> Result<Option<T>, SettingsError> {
        let value = self.values.get(key.name);
        value
            .map(|(raw, origin)| parse(key, raw, origin))
            .transpose()
    }
}

fn known(name: &str, origin: &Origin) -> Result<&'static str, SettingsError> {
    keys::find(name).ok_or_else(|| SettingsError::UnknownKey {
        key: shown(name),
        origin: origin.clone(),
        nearest: keys::nearest(name),
    })
}

fn raw(value: &Spanned<DeValue<'_>>) -> Raw {
    match value.get_ref() {
        DeValue::String(text) => Raw::Text(text.to_string()),
        DeValue::Integer(integer) => i64::from_str_radix(integer.as_str(), integer.radix())
            .map_or(Raw::Other("a number larger than 64 bits"), Raw::Integer),
        DeValue::Boolean(flag) => Raw::Flag(*flag),
        DeValue::Array(items) => items
            .iter()
            .map(|item| item.get_ref().as_str().map(str::to_owned))
            .collect::<Option<Vec<_>>>()
            .map_or(Raw::Other("a list with non-string items"), Raw::List),
        DeValue::Table(_) => Raw::Other("a section"),
        DeValue::Float(number) => Raw::Fraction(number.as_str().parse().unwrap_or(f64::NAN)),
        DeValue::Datetime(_) => Raw::Other("a date"),
    }
}

/// Reads a quoted string or a list, so that flags and variables can use the syntax of the examples in error messages.
fn toml_literal(text: &str) -> Option<Raw> {
    let value = raw(&DeValue::parse(text).ok()?);
    matches!(value, Raw::Text(_) | Raw::List(_)).then_some(value)
}

fn parse<T, const HAS_DEFAULT: bool>(
    key: &Key<T, HAS_DEFAULT>,
    raw: &Raw,
    origin: &Origin,
) -> Result<T, SettingsError> {
    let is_from_file = matches!(origin, Origin::File { .. });
    let value = key.kind.parse(raw).or_else(|| match raw {
        Raw::Text(text) if !is_from_file => key.kind.parse(&toml_literal(text)?),
        _ => None,
    });
    value.ok_or_else(|| SettingsError::BadValue {
        key: key.name,
        given: match raw {
            Raw::Text(text) => format!("\"{}\"", shown(text)),
            Raw::Integer(integer) => integer.to_string(),
            Raw::Fraction(number) => format!("{number:?}"),
            Raw::Flag(flag) => flag.to_string(),
            Raw::List(list) => shown(&format!("{list:?}")),
            Raw::Other(what) => (*what).to_owned(),
        },
        origin: origin.clone(),
        expected: key.kind.expected(),
    })
}

/// Escapes and truncates `text` to fit on one line.
fn shown(text: &str) -> String {
    let mut short: String = text
        .chars()
        .take(SHOWN_MAX)
        .flat_map(char::escape_debug)
        .collect();
    if text.chars().nth(SHOWN_MAX).is_some() {
        short.push_str("...");
    }
    short
}

fn line_of(text: &str, span: Option<Range<usize>>) -> usize {
    let until = span.map_or(0, |span| span.start).min(text.len());
    1 + text[..char_boundary(text, until)].matches('\n').count()
}

fn is_foreign(variable: &str) -> bool {
    FOREIGN_VARIABLES.contains(&variable)
        || variable == "TORC_PORT"
        || variable.starts_with("TORC_PORT_")
        || variable.starts_with("TORC_SERVICE_")
        || variable.starts_with("TORC_TEST_")
}

/// The last boundary between characters at or before `at`.
fn char_boundary(text: &str, at: usize) -> usize {
    (0..=at.min(text.len()))
        .rev()
        .find(|&i| text.is_char_boundary(i))
        .unwrap_or(0)
}

//! Settings errors. Each message names the key, its origin and the expected value.

use std::fmt;

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The documented default.
    Default,
    /// A line of the configuration file, counted from 1.
    File {
        /// Line of the value.
        line: usize,
    },
    /// The environment variable of that name.
    Environment {
        /// Its name, with `TORC_`.
        variable: String,
    },
    /// A flag of the command line.
    Flag {
        /// The flag, with its dashes.
        flag: String,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { line } => write!(f, "line {line}"),
            Self::Environment { variable } => write!(f, "environment variable {variable}"),
            Self::Flag { flag } => write!(f, "flag {flag}"),
        }
    }
}

/// An error in the settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum SettingsError {
    #[error("the file has {bytes} bytes; the limit for a configuration file is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("line {line}: invalid TOML: {reason}")]
    Syntax { line: usize, reason: String },
    #[error("{origin}: unknown key `{key}`{}", hint(*.nearest))]
    UnknownKey {
        key: String,
        origin: Origin,
        nearest: Option<&'static str>,
    },
    #[error("{origin}: {key} = {given} is not {expected}")]
    BadValue {
        key: &'static str,
        given: String,
        origin: Origin,
        expected: String,
    },
    #[error("environment variable {variable} is not UTF-8")]
    NotText { variable: String },
    #[error("`{given}` is not KEY=VALUE, such as limits.value_bytes=4MiB")]
    NotAnAssignment { given: String },
    #[error(
        "bootstrap and join are mutually exclusive: bootstrap the first node of a cluster, and \
         join all others"
    )]
    BootstrapAndJoin,
    #[error("--single-node cannot be used with the setting `join` or TORC_JOIN")]
    SingleNodeAndJoin,
    #[error("replace requires join: add --join ADDRESS with the address of a live member")]
    ReplaceWithoutJoin,
    #[error("{smaller} = {smaller_value} must not exceed {greater} = {greater_value}")]
    OutOfOrder {
        smaller: &'static str,
        smaller_value: String,
        greater: &'static str,
        greater_value: String,
    },
    #[error("{first} and {second} are both {address}; give each its own port")]
    SameAddress {
        first: &'static str,
        second: &'static str,
        address: String,
    },
    #[error(
        "{listener} = {address} is a wildcard address and cannot be advertised: set {advertise} \
         to the host:port at which this node is reachable"
    )]
    NothingToAdvertise {
        listener: &'static str,
        address: String,
        advertise: &'static str,
    },
    #[error(
        "{listener} = {address} is reachable from other machines, but authentication is disabled: \
         pass --admin-token-file with --tls-cert and --tls-key, listen on 127.0.0.1, or pass \
         --insecure if the network is trusted"
    )]
    Unprotected {
        listener: &'static str,
        address: String,
    },
    #[error(
        "peer = {address} is reachable from other machines, but the development CA is for \
         loopback only: create a CA with `torc pki init --out DIR`, issue a certificate with \
         `torc pki issue NAME --pki DIR`, and pass --pki DIR"
    )]
    PeerWithoutPki { address: String },
    #[error("TLS needs both a certificate and its key: pass --tls-cert and --tls-key")]
    IncompleteTls,
    #[error(
        "cache.redis and cache.sentinels are mutually exclusive: the sentinels supply the server's address"
    )]
    ServerAndSentinels,
    #[error(
        "broker {broker} is not on loopback, so RabbitMQ's default password cannot be used: set \
         queue.user and queue.password_file"
    )]
    DefaultPassword { broker: String },
}

fn hint(nearest: Option<&'static str>) -> String {
    match nearest {
        Some(name) => format!("; did you mean `{name}`?"),
        None => "; `torc config default` prints all keys".to_owned(),
    }
}

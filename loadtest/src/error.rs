//! Errors that prevent a load from running. Failures of single operations are counted instead
//! ([`crate::target::Failure`]).

use std::io;

/// The reason that a load cannot run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An invalid value size.
    #[error(
        "invalid value size `{given}`; expected a form such as 1KiB, 100B-10KiB, zipf:100B-10KiB or 1KiB*9,64KiB*1, at most 64MiB"
    )]
    BadValueSize {
        /// The input.
        given: String,
    },
    /// An invalid operation mix.
    #[error(
        "invalid operation mix `{given}`; expected weights such as get=95,put=5 (operations: get, put, insert, scan, prefix, rmw, delete, cas, incr, transfer)"
    )]
    BadMix {
        /// The input.
        given: String,
    },
    /// An unknown name.
    #[error("unknown {what} `{given}`; expected one of {known}")]
    UnknownName {
        /// The kind of name, such as `target`.
        what: &'static str,
        /// The input.
        given: String,
        /// The valid names.
        known: &'static str,
    },
    /// A number that is out of range.
    #[error("{what} is out of range: {given} (minimum: {least}, maximum: {most})")]
    OutOfRange {
        /// The setting.
        what: &'static str,
        /// The input.
        given: String,
        /// The minimum.
        least: String,
        /// The maximum.
        most: String,
    },
    /// An invalid address.
    #[error("invalid address `{given}`; expected host:port or http://host:port")]
    BadAddress {
        /// The input.
        given: String,
    },
    /// An address that cannot be resolved.
    #[error("cannot resolve `{address}`")]
    LookUp {
        /// The address.
        address: String,
        /// The resolver's error.
        #[source]
        source: io::Error,
    },
    /// The target is on another machine, and remote hosts are not allowed.
    #[error(
        "{address} is not this machine ({ip}); pass --allow-remote to send benchmark load to a remote host"
    )]
    Remote {
        /// The address.
        address: String,
        /// The IP address that it resolves to.
        ip: std::net::IpAddr,
    },
    /// The target does not respond.
    #[error("cannot reach {target} at {address}: {reason}")]
    Unreachable {
        /// The target's name.
        target: &'static str,
        /// Its addresses.
        address: String,
        /// The error of the attempt.
        reason: String,
    },
    /// The target is reachable, but refuses the first request.
    #[error("{target} at {address} refused the first request: {reason}")]
    Refused {
        /// The target's name.
        target: &'static str,
        /// The address that responded.
        address: String,
        /// The HTTP status.
        status: u16,
        /// The status, and the server's explanation if it gave one.
        reason: String,
    },
    /// The load phase left records unwritten.
    #[error("failed to load {failed} of {records} records: {reason}")]
    LoadFailed {
        /// The number of records that were not written.
        failed: u64,
        /// The number of records requested.
        records: u64,
        /// The last failure.
        reason: String,
    },
    /// A worker thread could not be started.
    #[error("cannot start a worker thread")]
    Worker(#[source] io::Error),
    /// A worker thread panicked.
    #[error("a worker thread panicked; see the message above")]
    Fault,
    /// The settings are invalid or inconsistent.
    #[error("{0}")]
    Unfit(&'static str),
}

impl Error {
    /// Returns whether this is a usage error, caused by the command line and not by the environment.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        matches!(
            self,
            Self::BadValueSize { .. }
                | Self::BadMix { .. }
                | Self::UnknownName { .. }
                | Self::OutOfRange { .. }
                | Self::BadAddress { .. }
                | Self::Remote { .. }
                | Self::Unfit(_)
        )
    }
}

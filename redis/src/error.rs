//! Error replies. Their first word is the code on which clients act.

use std::borrow::Cow;
use std::fmt::Display;

/// Maximum bytes of a client's argument that an error repeats.
const QUOTED_BYTES_MAX: usize = 128;

/// An error reply.
#[derive(Clone, Debug)]
pub struct Error {
    /// The code and the message.
    pub text: Cow<'static, str>,
    /// The equivalent HTTP status, for metrics and the audit log.
    pub status: u16,
    /// Whether it belongs in the audit log.
    pub is_denial: bool,
    /// Whether an argument that Redis accepts exceeds a limit of torc.
    pub is_over_limit: bool,
}

impl Error {
    /// An unknown or misplaced option.
    pub const SYNTAX: Self = Self::fixed("ERR syntax error");
    /// An argument or a value is not a 64-bit integer.
    pub const NOT_INTEGER: Self = Self::fixed("ERR value is not an integer or out of range");
    /// A sum does not fit in 64 bits.
    pub const OVERFLOW: Self = Self::fixed("ERR increment or decrement would overflow");
    /// The key has another type.
    pub const WRONG_TYPE: Self =
        Self::fixed("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const NOT_FLOAT: Self = Self::fixed("ERR value is not a valid float");
    pub(crate) const NOT_FINITE: Self = Self::fixed("ERR increment would produce NaN or Infinity");
    pub(crate) const NO_KEY: Self = Self::fixed("ERR no such key");

    /// Returns a client's error with this code and message.
    pub const fn fixed(text: &'static str) -> Self {
        Self {
            text: Cow::Borrowed(text),
            status: 400,
            is_denial: false,
            is_over_limit: false,
        }
    }

    /// Returns an error of any kind.
    pub fn new(status: u16, code: &str, message: impl Display) -> Self {
        Self {
            is_denial: matches!(status, 401 | 403),
            status,
            ..Self::verbatim(format!("{code} {message}"))
        }
    }

    pub(crate) fn verbatim(text: String) -> Self {
        Self {
            text: text.into(),
            ..Self::SYNTAX
        }
    }

    /// Returns a client's error with the code `ERR`.
    pub fn invalid(message: impl Display) -> Self {
        Self::new(400, "ERR", message)
    }

    /// Returns the error for a request that Redis would accept, and that exceeds a limit of torc. Its code is not
    /// `ERR`, because phpredis turns that into a return value, which frameworks ignore.
    pub fn limit(message: impl Display) -> Self {
        Self {
            is_over_limit: true,
            ..Self::new(413, "LIMIT", message)
        }
    }

    /// Returns the error for a wrong number of arguments.
    pub fn arity(command: &str) -> Self {
        Self::invalid(format!("wrong number of arguments for '{command}' command"))
    }

    /// Returns the error for a subcommand that is not one of `known`.
    pub fn subcommand(given: &[u8], known: &str) -> Self {
        Self::invalid(format!(
            "unknown subcommand '{}'. torc has {known}.",
            quoted(given)
        ))
    }

    /// Returns the text without its code.
    pub fn message(&self) -> &str {
        self.text.split_once(' ').map_or("", |(_, message)| message)
    }

    /// Returns the `outcome` label in metrics.
    pub fn outcome(&self) -> &'static str {
        match self.status {
            _ if self.is_unknown() => "unknown",
            401 | 403 => "denied",
            429 | 500.. => "unavailable",
            _ => "invalid",
        }
    }

    /// Returns whether the command was refused, and a client may repeat it at once.
    pub fn invites_retry(&self) -> bool {
        self.text.starts_with("TRYAGAIN")
    }

    /// Returns whether the command had no effect, and may succeed later without any change.
    pub fn is_transient(&self) -> bool {
        self.status != 400 && (self.invites_retry() || self.text.starts_with("LOADING"))
    }

    /// Returns whether the command had no effect, because disks or its bucket are full.
    pub fn is_out_of_space(&self) -> bool {
        self.status == 507
    }

    /// Returns whether a write may have taken effect, or still may.
    pub fn is_unknown(&self) -> bool {
        self.status >= 500 && self.text.starts_with("UNKNOWN")
    }

    /// Returns the error for a command that was refused without any effect.
    pub fn try_again(status: u16, reason: impl Display) -> Self {
        Self::new(status, "TRYAGAIN", format!("nothing was written: {reason}"))
    }

    /// Returns the error for a write whose outcome is unknown.
    pub fn unknown(reason: impl Display) -> Self {
        let message = format!("the write may or may not take effect: {reason}");
        Self::new(503, "UNKNOWN", message)
    }
}

/// Returns a client's argument as printable text.
pub fn quoted(arg: &[u8]) -> impl Display {
    arg[..arg.len().min(QUOTED_BYTES_MAX)].escape_ascii()
}

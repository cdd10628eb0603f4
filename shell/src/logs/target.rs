//! Macros that log under the targets of the crate `torc_node`, which `TORC_LOG` filters and log lines name.
//!
//! The shell and the front ends must use these instead of tracing's own, which would name their crates.

const BYTES_MAX: usize = 96;
/// The start of a module's path, and what replaces it.
const CRATES: [(&str, &str); 3] = [
    ("torc_shell", "torc_node"),
    ("torc_http", "torc_node::http"),
    ("torc_resp", "torc_node::resp"),
];

/// The log target of a module. It is computed at compile time.
#[derive(Debug)]
pub struct Target {
    bytes: [u8; BYTES_MAX],
    len: usize,
}

impl Target {
    /// Returns the target of the module with this path.
    #[must_use]
    pub const fn of(module: &str) -> Self {
        let empty = Self {
            bytes: [0; BYTES_MAX],
            len: 0,
        };
        let mut at = 0;
        while at < CRATES.len() {
            let (name, released) = CRATES[at];
            if let Some((start, rest)) = module.split_at_checked(name.len())
                && start.eq_ignore_ascii_case(name)
            {
                return empty.with(released).with(rest);
            }
            at += 1;
        }
        empty.with(module)
    }

    const fn with(mut self, text: &str) -> Self {
        let (_, free) = self.bytes.split_at_mut(self.len);
        free.split_at_mut(text.len())
            .0
            .copy_from_slice(text.as_bytes());
        self.len += text.len();
        self
    }

    /// Returns the target as text.
    #[must_use]
    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(text) => text,
            Err(_) => panic!("it consists of whole strings"),
        }
    }
}

/// Calls one of tracing's macros with the calling module's target, unless the arguments name one.
#[macro_export]
macro_rules! log_with {
    ($level:ident, target: $($argument:tt)+) => {
        ::tracing::$level!(target: $($argument)+)
    };
    ($level:ident, $($argument:tt)+) => {{
        const TARGET: &str = $crate::logs::Target::of(module_path!()).as_str();
        ::tracing::$level!(target: TARGET, $($argument)+)
    }};
}

/// Like [`tracing::debug`].
#[macro_export]
macro_rules! log_debug {
    ($($argument:tt)+) => { $crate::log_with!(debug, $($argument)+) };
}

/// Like [`tracing::info`].
#[macro_export]
macro_rules! log_info {
    ($($argument:tt)+) => { $crate::log_with!(info, $($argument)+) };
}

/// Like [`tracing::warn`].
#[macro_export]
macro_rules! log_warn {
    ($($argument:tt)+) => { $crate::log_with!(warn, $($argument)+) };
}

/// Like [`tracing::error`].
#[macro_export]
macro_rules! log_error {
    ($($argument:tt)+) => { $crate::log_with!(error, $($argument)+) };
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn modules_keep_their_released_targets() {
        for (module, target) in [
            ("torc_shell::runtime::join", "torc_node::runtime::join"),
            (
                "torc_http::handlers::keys",
                "torc_node::http::handlers::keys",
            ),
            ("torc_resp", "torc_node::resp"),
            ("other", "other"),
        ] {
            assert_eq!(Target::of(module).as_str(), target);
        }
    }
}

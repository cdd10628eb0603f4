//! Code shared by several commands.

pub(crate) mod args;
pub(crate) mod collection;
pub(crate) mod confirm;
pub(crate) mod connect;
pub(crate) mod contexts;
pub(crate) mod cursor_file;
pub(crate) mod daemon;
pub(crate) mod errors;
pub(crate) mod escape;
pub(crate) mod help;
pub(crate) mod local;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod records;
pub(crate) mod retry;
pub(crate) mod ring_change;
pub(crate) mod runtime;
pub(crate) mod signals;
pub(crate) mod target;
pub(crate) mod text_reader;
pub(crate) mod timeout;
pub(crate) mod tokens;
pub(crate) mod trace;
pub(crate) mod transfer;
pub(crate) mod writes;

/// The release, the commit and the kind of build.
pub(crate) const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (",
    env!("BUILD_COMMIT"),
    ") ",
    env!("BUILD_KIND")
);

/// Whether a [`VERSION`] names the lightly optimized build of `make demo` and the tests.
pub(crate) fn is_light_build(version: &str) -> bool {
    version.contains("light build")
}

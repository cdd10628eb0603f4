//! The meaning of Redis commands and scripts, without I/O. `docs/reference/redis-commands.md` is the specification.
//!
//! A [`Command`] parses its arguments into an [`Op`], which runs on a [`Db`]: a draft of some keys, with the collections
//! that are open in it. The caller commits the draft, or reads the keys that were missing and runs the command again.

pub mod args;
mod clock;
mod collection;
mod commands;
mod db;
pub mod delegation;
pub mod document;
mod error;
pub mod float;
pub mod glob;
mod key_set;
mod op;
pub mod pages;
mod parse;
pub mod program;
mod reply;
mod script;
mod tree;
pub mod upkeep;

pub use torc_protocol::types::hidden::generation_of;

pub use self::clock::Clock;
pub use self::collection::{Kind, page_prefix};
pub use self::commands::{Command, Keys, Names};
pub use self::db::{Blocked, Context, Db, Effects, Host, Limits, Stop};
pub use self::error::{Error, quoted};
pub use self::key_set::KeySet;
pub use self::op::{ExpireIf, Guard, Op, Query, Returns, Set, TimeFormat};
pub use self::reply::{Output, Protocol, Reply};
pub use self::script::{Eval, SCRIPT_BYTES_MAX, Script, registry};
pub use self::tree::PageSizes;
pub use self::upkeep::is_garbage;

//! Lua scripts. A script is compiled once, and runs in the interpreter of whichever thread evaluates it.
//!
//! Invariant: a run leaves nothing behind in the interpreter, reaches nothing but its [`Db`], and ends within its limits.

mod bit;
mod budget;
mod cjson;
mod cmsgpack;
mod convert;
mod guesses;
mod interpreter;
mod keyspace;
mod pattern;
pub mod registry;
mod stopwatch;
mod strings;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Lua, LuaOptions, StdLib};

use self::stopwatch::Stopwatch;
use crate::args::integer;
use crate::{Db, Error, Reply, Stop, quoted};

/// Maximum length of a script's source, in bytes. Compiling cannot be interrupted, and may take quadratic time.
pub const SCRIPT_BYTES_MAX: usize = 256 << 10;
/// The name of a script in its error messages.
const CHUNK_NAME: &str = "@user_script";
/// A script counts as slow after a run of this length, until one is faster.
const SLOW: Duration = Duration::from_millis(8);

/// A compiled script.
#[derive(Debug)]
pub struct Script {
    /// The SHA-1 of its source, in lower case.
    pub sha: String,
    bytecode: Vec<u8>,
    /// It has the flag `no-writes`.
    is_read_only: bool,
    is_slow: AtomicBool,
    has_published: AtomicBool,
}

/// One call of a script.
#[derive(Debug)]
pub struct Eval {
    /// The script.
    pub script: Arc<Script>,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) args: Vec<Bytes>,
    pub(crate) may_write: bool,
    /// The number of its runs that lacked a key and ended with an error.
    failed_runs: AtomicU32,
    /// The longest time that one of its runs has taken until it lacked a key.
    progress_ms: AtomicU32,
}

/// Returns whether the flags in a first line such as `#!lua flags=no-writes` forbid writes.
fn parse_shebang(line: &[u8]) -> Result<bool, Error> {
    let unexpected = |what, text| Error::invalid(format!("{what}: {}", quoted(text)));
    let mut words = line.split(|it| *it == b' ').filter(|it| !it.is_empty());
    if let Some(engine) = words.next().filter(|it| *it != b"#!lua") {
        return Err(unexpected("Unexpected engine in script shebang", engine));
    }
    let mut is_read_only = false;
    for word in words {
        let flags = word.strip_prefix(b"flags=");
        let flags = flags.ok_or_else(|| unexpected("Unknown lua shebang option", word))?;
        for flag in flags.split(|it| *it == b',') {
            match flag {
                b"no-writes" => is_read_only = true,
                b"" | b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return Err(unexpected("Unexpected flag in script shebang", flag)),
            }
        }
    }
    Ok(is_read_only)
}

impl Script {
    /// Returns the name by which `EVALSHA` calls this source.
    pub fn sha_of(source: &[u8]) -> String {
        sha1_smol::Sha1::from(source).digest().to_string()
    }

    /// Compiles a script. That may take a while.
    ///
    /// # Errors
    /// If it is too long, or not the source of a Lua program.
    pub fn compile(source: &[u8]) -> Result<Self, Error> {
        if source.len() > SCRIPT_BYTES_MAX {
            return Err(Error::limit(format!(
                "a script may have at most {SCRIPT_BYTES_MAX} bytes"
            )));
        }
        let (mut body, mut is_read_only) = (source, false);
        if source.starts_with(b"#!") {
            let end = memchr::memchr(b'\n', source);
            let (line, rest) =
                source.split_at(end.ok_or(Error::fixed("ERR Invalid script shebang"))?);
            (body, is_read_only) = (rest, parse_shebang(line.trim_ascii_end())?);
        }
        let compile = || {
            let lua = Lua::new_with(StdLib::NONE, LuaOptions::new())?;
            // The parser does not protect the chunk's name from the collector (CVE-2025-49844).
            lua.gc_stop();
            // A leading space keeps Lua from taking the source for bytecode, which could corrupt memory.
            let chunk = lua.load([b" ", body].concat()).set_name(CHUNK_NAME);
            Ok(chunk.set_mode(ChunkMode::Text).into_function()?.dump(false))
        };
        let bytecode = compile().map_err(|error: mlua::Error| {
            let message = convert::message(&error);
            Error::invalid(format!("Error compiling script (new function): {message}"))
        })?;
        Ok(Self {
            sha: Self::sha_of(source),
            bytecode,
            is_read_only,
            is_slow: AtomicBool::new(false),
            has_published: AtomicBool::new(false),
        })
    }

    /// Returns its size in bytes.
    pub fn bytes(&self) -> usize {
        self.bytecode.len()
    }

    /// Returns whether its last run was too long to share a thread with other requests.
    pub fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    pub(crate) fn assume_fast(&self) {
        self.is_slow.store(false, Ordering::Relaxed);
    }
}

impl Eval {
    /// Splits the arguments after a script into its keys and the others.
    ///
    /// # Errors
    /// If the number of keys is invalid.
    pub fn split(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Error> {
        let count = usize::try_from(integer(&args[0])?);
        let count = count.map_err(|_| Error::fixed("ERR Number of keys can't be negative"))?;
        args[1..].split_at_checked(count).ok_or(Error::fixed(
            "ERR Number of keys can't be greater than number of args",
        ))
    }

    /// Returns a call with the result of [`Self::split`].
    pub fn new(script: Arc<Script>, (keys, args): (&[Bytes], &[Bytes]), may_write: bool) -> Self {
        Self {
            may_write: may_write && !script.is_read_only,
            script,
            keys: keys.to_vec(),
            args: args.to_vec(),
            failed_runs: AtomicU32::new(0),
            progress_ms: AtomicU32::new(0),
        }
    }

    /// Returns whether the script may call commands that write.
    pub fn may_write(&self) -> bool {
        self.may_write
    }

    /// Returns whether another node is likely to be able to run it.
    pub(crate) fn can_be_delegated(&self) -> bool {
        !self.keys.is_empty() && !self.script.has_published.load(Ordering::Relaxed)
    }

    pub(crate) fn run(&self, db: &mut Db<'_>) -> Reply {
        let limit = db.context.limits.script_time;
        let is_short = limit <= 2 * SLOW;
        // Others of the same group need not find out again that it is too slow for them.
        if self.script.is_slow() && is_short {
            db.stop(Stop::ScriptTime);
            return Reply::Null;
        }
        let (watch, published) = (Stopwatch::start(is_short), db.effects.published.len());
        let reply = interpreter::run(self, db, watch, limit.saturating_sub(db.script_time));
        if matches!(reply, Reply::Error(_)) && db.draft().is_incomplete() {
            self.failed_runs.fetch_add(1, Ordering::Relaxed);
        }
        (self.script.has_published)
            .store(db.effects.published.len() > published, Ordering::Relaxed);
        db.script_time += watch.used();
        (self.script.is_slow).store(watch.cpu_time() > SLOW, Ordering::Relaxed);
        reply
    }
}

//! The time and memory that the running script has left.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use mlua::Lua;

use super::stopwatch::Stopwatch;
use crate::{Error, Reply, Stop};

const NOT_WRITTEN: &str = "nothing was written: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    OutOfTime,
    OutOfMemory,
    /// Its [`crate::Db`] has stopped.
    Stopped,
}

/// Once it is exhausted, it stays so until the next run, and no error can be caught.
#[derive(Debug)]
pub(super) struct Budget {
    watch: Cell<Stopwatch>,
    time: Cell<Duration>,
    /// Maximum length of a string that a library function builds, in bytes.
    bytes: Cell<usize>,
    /// The interpreter's memory limit, and the use at which all its garbage is collected.
    memory_limit: Cell<usize>,
    collect_at: Cell<usize>,
    state: Cell<State>,
    /// The last limit that a single call has exceeded. Unlike the others, a script may catch it and go on.
    refusal: RefCell<Option<Error>>,
}

impl Budget {
    pub(super) fn new() -> Self {
        Self {
            watch: Stopwatch::start(false).into(),
            time: Cell::default(),
            bytes: Cell::new(0),
            memory_limit: Cell::new(0),
            collect_at: Cell::new(0),
            state: State::Running.into(),
            refusal: RefCell::default(),
        }
    }

    pub(super) fn begin(
        &self,
        lua: &Lua,
        watch: Stopwatch,
        time: Duration,
        bytes: usize,
    ) -> mlua::Result<()> {
        self.watch.set(watch);
        self.time.set(time);
        self.bytes.set(bytes);
        self.state.set(State::Running);
        self.refusal.take();
        self.memory_limit.set(lua.used_memory() + bytes);
        self.plan_collection(lua);
        lua.set_memory_limit(self.memory_limit.get()).map(drop)
    }

    /// Collects garbage whenever half of the free memory has been used. Lua's collector does not know the limit.
    pub(super) fn collect_garbage(&self, lua: &Lua) -> mlua::Result<()> {
        if lua.used_memory() > self.collect_at.get() {
            lua.gc_collect()?;
            self.plan_collection(lua);
        }
        Ok(())
    }

    fn plan_collection(&self, lua: &Lua) {
        let used = lua.used_memory();
        // A minimum distance keeps a script that is close to the limit from spending its time on collections.
        let earliest = used + self.bytes.get() / 16;
        self.collect_at
            .set(used.midpoint(self.memory_limit.get()).max(earliest));
    }

    /// Leaves at most this much time.
    pub(super) fn shorten(&self, time: Duration) {
        self.time
            .set(self.time.get().min(self.watch.get().used() + time));
    }

    /// Fails if the script must end.
    pub(super) fn check(&self) -> mlua::Result<()> {
        if self.watch.get().exceeds(self.time.get()) {
            self.end(State::OutOfTime);
        }
        match self.state.get() {
            State::Running => Ok(()),
            _ => Err(mlua::Error::runtime("the script was stopped")),
        }
    }

    /// Like [`Self::check`], for a function that has built this many bytes outside the interpreter.
    pub(super) fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.bytes.get() {
            self.end(State::OutOfMemory);
        }
        self.check()
    }

    pub(super) fn exhaust_memory(&self) {
        self.end(State::OutOfMemory);
    }

    /// Fails a library function at a limit that Redis does not have, and returns the error to raise.
    pub(super) fn refuse(&self, reason: &'static str) -> mlua::Error {
        let limit = Error::limit(format!("{NOT_WRITTEN}{reason}"));
        self.refusal.replace(Some(limit));
        mlua::Error::runtime(reason)
    }

    /// Fails a command at such a limit, and returns the error that the script gets. Scripts know only the code `ERR`.
    pub(super) fn refuse_command(&self, limit: Error) -> Error {
        let error = Error::invalid(limit.message());
        self.refusal.replace(Some(limit));
        error
    }

    /// Returns the limit of a single call, if the script has ended with that call's error.
    pub(super) fn unhandled_refusal(&self, reply: &Reply) -> Option<Error> {
        let (limit, Reply::Error(error)) = (self.refusal.take()?, reply) else {
            return None;
        };
        let reason = limit.message().trim_start_matches(NOT_WRITTEN);
        error.text.contains(reason).then_some(limit)
    }

    pub(super) fn stop(&self) {
        self.end(State::Stopped);
    }

    fn end(&self, state: State) {
        if self.state.get() == State::Running {
            self.state.set(state);
        }
    }

    /// Returns the limit that the script has exceeded.
    pub(super) fn exceeded(&self) -> Option<Stop> {
        match self.state.get() {
            State::OutOfTime => Some(Stop::ScriptTime),
            State::OutOfMemory => Some(Stop::ScriptMemory),
            State::Running | State::Stopped => None,
        }
    }
}

//! The time and memory that the running script has left.

use std::cell::Cell;
use std::time::Duration;

use mlua::Lua;

use super::stopwatch::Stopwatch;
use crate::{Error, Stop};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    OutOfTime,
    OutOfMemory,
    /// It has exceeded another limit, for this reason.
    Refused(&'static str),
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

    /// Ends the script at a limit that Redis does not have, and returns the error to raise.
    pub(super) fn refuse(&self, reason: &'static str) -> mlua::Error {
        self.end(State::Refused(reason));
        mlua::Error::runtime(reason)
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
            State::Refused(reason) => Some(Stop::Refused(Error::limit(format!(
                "nothing was written: {reason}"
            )))),
            State::Running | State::Stopped => None,
        }
    }
}

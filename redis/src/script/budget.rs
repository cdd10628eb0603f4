//! The time and memory that the running script has left.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::Stop;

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
    deadline: Cell<Instant>,
    /// Maximum length of a string that a library function builds, in bytes.
    bytes: Cell<usize>,
    state: Cell<State>,
}

impl Budget {
    pub(super) fn new() -> Self {
        Self {
            deadline: Instant::now().into(),
            bytes: Cell::new(0),
            state: State::Running.into(),
        }
    }

    pub(super) fn begin(&self, time: Duration, bytes: usize) {
        self.deadline.set(Instant::now() + time);
        self.bytes.set(bytes);
        self.state.set(State::Running);
    }

    /// Leaves at most this much time.
    pub(super) fn shorten(&self, time: Duration) {
        self.deadline
            .set(self.deadline.get().min(Instant::now() + time));
    }

    /// Fails if the script must end.
    pub(super) fn check(&self) -> mlua::Result<()> {
        if Instant::now() > self.deadline.get() {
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

//! Lets a command wait through a stall or an overload. Redis clients handle a slow reply and a closed connection, but
//! most of them take `TRYAGAIN` for a fatal error.
//!
//! Invariants: a client's leaving drops only the end of its pipeline. So a command is repeated only while its client is
//! connected or a later command has started, and none starts after a dropped one. Clients resend a whole pipeline after
//! a closed connection, so a waiting command closes it only if its pipeline has written nothing.

mod resend;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use torc_redis::{Error, Output};

use super::error::closing;
use super::session::Session;
use super::socket::Socket;

/// Bounds of the mean pause between attempts. Within them, it is a quarter of the command's time so far.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A write that begins within this time after a blocking pop may record the popped job.
const AFTER_POP: Duration = Duration::from_secs(1);

/// What a waiting command and its connection tell each other. Both run in one task.
#[derive(Debug)]
pub(super) struct Stall {
    /// True, or closed, once the node stops serving.
    stop: watch::Receiver<bool>,
    /// When the connection began to end because of `stop`, and how long commands may start from then.
    ending_since: OnceLock<Instant>,
    ending_time: Duration,
    has_client_left: AtomicBool,
    /// A command has failed after the client left.
    has_dropped: AtomicBool,
    must_close: AtomicBool,
    /// The following flags describe the current pipeline.
    has_waited: AtomicBool,
    has_written: AtomicBool,
    /// It may be the rest of a pipeline that has written.
    may_follow_write: AtomicBool,
    /// A command has used up its time, so those after it do not wait again.
    has_given_up: AtomicBool,
    /// A command has failed slowly, and the client would resend the pipeline's writes if another did.
    is_out_of_time: AtomicBool,
    /// The time of the commands that were repeated or slow, in microseconds.
    stalled_micros: AtomicU64,
}

/// How long a command may wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Patience {
    /// Until `resp_wait`, or until the node stops serving.
    #[default]
    Read,
    /// Like [`Self::Read`], but also on a node that is not ready if it follows a blocking pop. A worker may be recording the
    /// job that it has just popped, through any connection, and drops the job if that one closes.
    Write,
    /// Likewise, but only for one `deadline` while memory is short: such commands could otherwise wait for each other's.
    Large,
    /// Until `resp_wait`, even if the client leaves, because later commands of its pipeline have started.
    Concurrent,
    /// As long as its client does, or until the node stops serving.
    Blocking,
}

impl Stall {
    /// `shutdown` is the time that a stopping node gives its connections.
    pub(super) fn new(stop: watch::Receiver<bool>, shutdown: Duration) -> Self {
        Self {
            stop,
            ending_since: OnceLock::new(),
            ending_time: shutdown / 2,
            has_client_left: false.into(),
            has_dropped: false.into(),
            must_close: false.into(),
            has_waited: false.into(),
            has_written: false.into(),
            may_follow_write: false.into(),
            has_given_up: false.into(),
            is_out_of_time: false.into(),
            stalled_micros: 0.into(),
        }
    }

    /// If the input `may_continue` the last pipeline, its writes still count.
    pub(super) fn begin_pipeline(&self, may_continue: bool) {
        self.has_waited.store(false, Relaxed);
        self.has_given_up.store(false, Relaxed);
        self.is_out_of_time.store(false, Relaxed);
        self.stalled_micros.store(0, Relaxed);
        self.may_follow_write
            .store(may_continue && self.has_written(), Relaxed);
        self.has_written.store(false, Relaxed);
    }

    pub(super) fn on_write(&self) {
        self.has_written.store(true, Relaxed);
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written.load(Relaxed) || self.may_follow_write.load(Relaxed)
    }

    /// Returns whether the code of an error in `output` depends on the rest of the pipeline.
    pub(super) fn is_undecided(&self, output: &Output) -> bool {
        output.has_alternatives() && !self.has_written()
    }

    pub(super) fn is_stopping(&self) -> bool {
        // Every command calls this, and `borrow` takes a lock that all connections share.
        let changed = self.stop.has_changed();
        changed.map_or(true, |has_changed| has_changed && *self.stop.borrow())
    }

    /// Returns how long the connection has been ending. It begins to at the first call.
    pub(super) fn ending_for(&self) -> Duration {
        self.ending_since.get_or_init(Instant::now).elapsed()
    }

    /// Returns whether the connection is ending, and no time is left to start a command.
    pub(super) fn is_overdue(&self) -> bool {
        let is_ending = self.is_shutting_down() || self.ending_since.get().is_some();
        is_ending && self.ending_for() > self.ending_time
    }

    pub(super) fn has_client_left(&self) -> bool {
        self.has_client_left.load(Relaxed)
    }

    /// Refuses all further commands of a client that has left.
    pub(super) fn drop_rest(&self) {
        self.has_client_left.store(true, Relaxed);
        self.has_dropped.store(true, Relaxed);
    }

    /// Fails if no further command may start.
    pub(super) fn check_start(&self) -> Result<(), Error> {
        if self.has_dropped.load(Relaxed) {
            let reason = "the client has closed the connection, and an earlier command has failed";
            return Err(Error::try_again(503, reason));
        }
        if self.is_out_of_time.load(Relaxed) {
            let reason = "an earlier command of the pipeline has used up its time";
            return Err(Error::try_again(503, reason));
        }
        if self.is_overdue() {
            return Err(closing());
        }
        Ok(())
    }

    fn is_shutting_down(&self) -> bool {
        self.stop.has_changed().is_err()
    }

    /// Has the connection closed in place of the current command's reply, if the client can safely resend its pipeline.
    pub(super) fn close_if_safe(&self) {
        self.must_close.store(!self.has_written(), Relaxed);
    }

    pub(super) fn must_close(&self) -> bool {
        self.must_close.load(Relaxed)
    }

    /// Returns whether either side is closing the connection.
    pub(super) fn is_closing(&self) -> bool {
        self.must_close() || self.has_client_left()
    }

    /// Like [`Self::is_closing`], but has the socket checked even if no command has waited yet.
    pub(super) async fn check_closing(&self) -> bool {
        self.has_waited.store(true, Relaxed);
        tokio::task::yield_now().await;
        self.is_closing()
    }

    /// Runs a command to its end. Once it waits, this sends the earlier replies, and watches for the client to leave.
    pub(super) async fn supervise<T>(
        &self,
        socket: &mut Socket,
        input_bytes_max: usize,
        mut command: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let without_waiting = poll_fn(|cx| match command.as_mut().poll(cx) {
            Poll::Pending if self.has_waited.load(Relaxed) => Poll::Ready(None),
            poll => poll.map(Some),
        });
        if let Some(output) = without_waiting.await {
            return output;
        }
        let left = Box::pin(async {
            if self.is_undecided(&socket.output) || socket.flush(input_bytes_max).await.is_ok() {
                socket.ended(input_bytes_max).await;
            }
        });
        tokio::select! {
            biased;
            () = left => self.has_client_left.store(true, Relaxed),
            output = command.as_mut() => return output,
        }
        command.await
    }
}

impl Session {
    /// Pauses before the next attempt of a command, or returns its error if there is to be none.
    pub(super) async fn await_retry(&self, error: Error) -> Result<(), Error> {
        // On a full disk, pops pause until a compaction has made room.
        let awaits_space = error.is_out_of_space()
            && self.patience == Patience::Blocking
            && self.began.elapsed() < self.keys().settings().resp_wait;
        if (error.is_transient() || awaits_space) && Box::pin(self.pause(&error)).await? {
            return Ok(());
        }
        Err(error)
    }

    /// Repeats a write that is harmless to do twice, also if its outcome is unknown.
    pub(super) async fn repeat_idempotent<T, E, F>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, E>>,
        Error: From<E>,
    {
        let mut doubt = None;
        loop {
            let error = match attempt().await {
                Ok(output) => return Ok(output),
                Err(error) => Error::from(error),
            };
            let may_pass = error.is_transient() || error.is_unknown();
            if !may_pass || !matches!(Box::pin(self.pause(&error)).await, Ok(true)) {
                return Err(doubt.unwrap_or(error));
            }
            doubt = Some(error).filter(Error::is_unknown).or(doubt);
        }
    }

    /// Returns whether another attempt follows. Fails if the token has ended.
    async fn pause(&self, cause: &Error) -> Result<bool, Error> {
        let (stall, settings, waited) = (&self.stall, self.keys().settings(), self.began.elapsed());
        let is_concurrent = self.patience == Patience::Concurrent;
        let pause = (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        let pause = pause.mul_f64(torc_shell::random::in_range(0.5..1.5));
        self.count_stall(waited + pause);
        let has_time = match self.patience {
            _ if stall.is_overdue() => false,
            _ if self.would_cause_resend(waited + pause) => false,
            Patience::Blocking => true,
            _ if stall.has_given_up.load(Relaxed) => false,
            Patience::Large if self.is_memory_short() => {
                waited < settings.deadline.min(settings.resp_wait)
            }
            _ => waited < settings.resp_wait,
        };
        stall.has_given_up.fetch_or(!has_time, Relaxed);
        let stays = has_time
            && matches!(self.patience, Patience::Write | Patience::Large)
            && self.follows_pop();
        if stall.is_shutting_down() || (stall.is_stopping() && !stays) {
            // A command whose connection cannot be closed gets an error soon.
            stall.ending_for();
            if !is_concurrent {
                stall.close_if_safe();
            }
        }
        if !has_time || (stall.is_closing() && !is_concurrent) {
            return Ok(false);
        }
        stall.has_waited.store(true, Relaxed);
        self.shared.metrics.on_resp_retry();
        if waited >= settings.deadline / 2 {
            self.warn(&format!("a command is waiting: {}", cause.message()));
        }
        sleep(pause).await;
        if self.has_token {
            self.caller.reauthenticate(self.keys())?;
        }
        self.begin_attempt();
        Ok(is_concurrent || !stall.has_client_left())
    }

    /// Records that a blocking command has got what it waited for.
    pub(super) fn on_pop(&self) {
        let until = self.shared.started.elapsed() + AFTER_POP;
        self.shared
            .after_pop_until
            .store(until.as_micros() as u64, Relaxed);
    }

    fn follows_pop(&self) -> bool {
        let began = self.began.saturating_duration_since(self.shared.started);
        began < Duration::from_micros(self.shared.after_pop_until.load(Relaxed))
    }

    /// Returns whether the tenant uses over half of its share of `limits.bodies`.
    pub(super) fn is_memory_short(&self) -> bool {
        let memory = self.keys().memory();
        memory.used() > memory.capacity() / 2
    }
}

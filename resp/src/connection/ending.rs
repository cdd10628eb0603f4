//! Ends a connection whose node stops serving.
//!
//! After a closed connection, go-redis and others resend a whole pipeline, even the commands that have their replies.
//! Lettuce resends the rest of a transaction without its `MULTI`. So the connection works in rounds: it holds back its
//! replies and reads, and then replies to all that it has. It closes once the client has paused, which that does only
//! between pipelines, or has shown that it is not sending one. Invariant: every command that has run gets its reply.

use std::time::Duration;

use bytes::Bytes;

use super::replies::PACKET_BYTES_MIN;
use super::{Connection, End};

/// A client that sends nothing for this long has sent its whole pipeline.
pub(super) const PIPELINE_GAP: Duration = Duration::from_millis(50);
/// Likewise after large input, which a busy client or proxy passes on in parts.
pub(super) const LARGE_PIPELINE_GAP: Duration = Duration::from_millis(500);
/// How long a round reads at most.
const ROUND_TIME: Duration = Duration::from_millis(100);
/// The network cuts a pipeline anywhere. If this many rounds in a row end with a command, they are sent one by one.
const WHOLE_ROUNDS_MAX: usize = 5;
/// A pipeline that is still arriving after this time has large values, or it has no end.
const SMALL_PIPELINE_TIME: Duration = Duration::from_secs(2);
/// The mean size of a command with such values.
const LARGE_COMMAND_BYTES: usize = 1 << 10;

/// What the client has sent since the stop.
#[derive(Debug, Default)]
pub(super) struct Ending {
    has_paused: bool,
    whole_rounds: usize,
    commands: usize,
    bytes: usize,
}

impl Ending {
    pub(super) fn on_command(&mut self, args: &[Bytes]) {
        self.commands += 1;
        self.bytes += args.iter().map(Bytes::len).sum::<usize>();
    }

    fn may_be_endless(&self) -> bool {
        !self.has_paused && self.bytes < self.commands * LARGE_COMMAND_BYTES
    }
}

impl Connection {
    /// Handles the stop while no command is complete.
    pub(super) async fn stop_waiting(&mut self) -> Result<(), End> {
        if !self.stall.has_written() && self.is_between_commands() {
            return Err(End::Orderly);
        }
        self.read_round().await;
        Ok(())
    }

    /// Handles the stop before each command.
    pub(super) async fn stop_running(&mut self) -> Result<(), End> {
        let (elapsed, shutdown) = (self.stall.ending_for(), self.shutdown_time());
        let Some(ending) = &self.ending else {
            self.read_round().await;
            return Ok(());
        };
        if self.session.transaction.is_open() {
            return Ok(());
        }
        let is_suspect = ending.may_be_endless() && elapsed > SMALL_PIPELINE_TIME.min(shutdown / 4);
        if elapsed > shutdown * 3 / 4 || (is_suspect && !self.read_round().await) {
            return Err(End::Orderly);
        }
        Ok(())
    }

    /// Ends a round, and begins another unless the client has finished.
    pub(super) async fn next_round(&mut self) -> Result<(), End> {
        let (is_whole, shutdown) = (self.is_between_commands(), self.shutdown_time());
        let ending = self.ending.get_or_insert_default();
        ending.whole_rounds = if is_whole { ending.whole_rounds + 1 } else { 0 };
        let has_finished =
            is_whole && (ending.has_paused || ending.whole_rounds >= WHOLE_ROUNDS_MAX);
        // An idle transaction can be dropped, because none of it has run.
        let is_idle = ending.has_paused && !self.socket.is_in_command();
        let time_max = if is_idle {
            shutdown / 4
        } else {
            shutdown * 3 / 4
        };
        if has_finished || self.stall.ending_for() > time_max || self.socket.has_ended(0)? {
            return Err(End::Orderly);
        }
        self.read_round().await;
        Ok(())
    }

    /// Returns whether the client may have more of its pipeline to send, or to get replies for.
    pub(super) fn is_unfinished(&self) -> bool {
        self.socket.has_input() || self.ending.as_ref().is_some_and(|it| !it.has_paused)
    }

    fn is_between_commands(&self) -> bool {
        !self.socket.is_in_command() && !self.session.transaction.is_open()
    }

    /// Returns whether the client has paused.
    async fn read_round(&mut self) -> bool {
        self.stall.ending_for();
        let bytes_max = self.command_bytes_max();
        let (socket, ending) = (&mut self.socket, self.ending.get_or_insert_default());
        ending.has_paused = socket.read_round(PIPELINE_GAP, ROUND_TIME, bytes_max).await;
        let is_large = self.burst.bytes + ending.bytes + socket.backlog_bytes() >= PACKET_BYTES_MIN;
        if ending.has_paused && (is_large || self.session.client.resends_slow_pipelines()) {
            ending.has_paused = socket
                .read_round(LARGE_PIPELINE_GAP, ROUND_TIME, bytes_max)
                .await;
        }
        ending.has_paused
    }

    fn shutdown_time(&self) -> Duration {
        self.session.keys().settings().limits.shutdown
    }
}

//! Ends a connection whose node stops serving.
//!
//! After a closed connection, go-redis and others resend a whole pipeline, even the commands that have their replies.
//! Lettuce resends the rest of a transaction without its `MULTI`. So the connection holds back its replies until the
//! client pauses, which it does only between pipelines. It then stops reading, replies to all that it has, and closes.
//! Invariant: every command that has run gets its reply.

use std::time::Duration;

use super::{Connection, End};

/// A client that sends nothing for this long has sent its whole pipeline.
pub(super) const PIPELINE_GAP: Duration = Duration::from_millis(50);

impl Connection {
    /// Handles the stop while no command is complete.
    pub(super) async fn stop_waiting(&mut self) -> Result<(), End> {
        if !self.stall.has_written() && !self.is_unfinished() {
            return Err(End::Orderly);
        }
        self.read_last_input().await;
        Ok(())
    }

    /// Handles the stop before each command.
    pub(super) async fn stop_running(&mut self) -> Result<(), End> {
        if !self.socket.is_sealed() {
            self.read_last_input().await;
        }
        // A client that never pauses does not wait for pipelines, so it resends only the commands without a reply.
        let is_over = self.never_pauses || self.stall.ending_for() > self.shutdown_time() / 2;
        if is_over && !self.session.transaction.is_open() {
            return Err(End::Orderly);
        }
        Ok(())
    }

    /// Once the last input has run, waits for the rest of what the client has begun.
    pub(super) async fn await_rest(&mut self) -> Result<(), End> {
        if !self.is_unfinished() || self.stall.is_overdue() || self.socket.has_ended(0)? {
            return Err(End::Orderly);
        }
        // Without memory for input, reading returns at once.
        tokio::time::sleep(PIPELINE_GAP / 10).await;
        self.read_last_input().await;
        Ok(())
    }

    fn is_unfinished(&self) -> bool {
        self.socket.is_in_command()
            || self.session.transaction.is_open()
            || self.session.muting.mutes_all()
    }

    async fn read_last_input(&mut self) {
        let time_left = (self.shutdown_time() / 8).saturating_sub(self.stall.ending_for());
        let time_max = time_left.max(2 * PIPELINE_GAP);
        let bytes_max = self.command_bytes_max();
        self.never_pauses = !self
            .socket
            .read_last_input(PIPELINE_GAP, time_max, bytes_max)
            .await;
    }

    fn shutdown_time(&self) -> Duration {
        self.session.keys().settings().limits.shutdown
    }
}

//! Takes commands from a connection's input, and refuses those that are malformed or too large.

use bytes::Bytes;
use tokio::time::Instant;
use torc_redis::Error;
use torc_shell::memory_budget::SMALL;

use super::{Connection, End};
use crate::commands::Command;
use crate::phpredis::Name;
use crate::pipeline;
use crate::request::{ARG_BYTES, Limits, ParseError};

/// Redis closes the connection after a larger argument. After a smaller command that is too large, the connection stays:
/// phpredis 5 would connect again without `SELECT`, and write to database 0.
const SKIPPED_BYTES_MAX: usize = 512 << 20;

impl Connection {
    pub(super) fn command_bytes_max(&self) -> usize {
        self.limits().kept
    }

    fn limits(&self) -> Limits {
        let (kept, skipped) = if self.session.is_authenticated() {
            (self.session.shared.command_bytes_max(), SKIPPED_BYTES_MAX)
        } else {
            (SMALL, SMALL)
        };
        Limits { kept, skipped }
    }

    /// Returns the next command that has arrived. In a long pipeline, it reads further input without waiting.
    pub(super) fn next_command(&mut self) -> Result<Option<Vec<Bytes>>, ParseError> {
        let limits = self.limits();
        match self.socket.command(limits) {
            Ok(None) if self.batch.len() > 0 && self.pipeline_bytes >= SMALL / 2 => {
                self.socket.read_ahead(pipeline::BYTES_MAX.min(limits.kept));
                self.socket.command(limits)
            }
            command => command,
        }
    }

    fn too_large(&self) -> Error {
        let bytes_max = self.command_bytes_max();
        Error::limit(format!(
            "the command exceeds {bytes_max} bytes, counting {ARG_BYTES} more for each argument"
        ))
    }

    /// Replies to a command whose arguments were dropped.
    pub(super) async fn refuse_skipped(&mut self, name: Bytes) -> Result<(), End> {
        self.begin_command()?;
        let (command, error) = (Command::find(&name), self.too_large());
        let session = &mut self.session;
        session.shared.metrics.on_shed_count("resp_protocol", 1);
        let reply = session.transaction.refuse(command, error).into();
        session.record(command, &reply, None);
        let reply = self.adapt(command, Name::Other, reply);
        self.send(command, reply).await?;
        self.active_at = Instant::now();
        if self.is_flush_due() {
            self.flush().await?;
        }
        Ok(())
    }

    pub(super) fn refuse_input(&self, error: &ParseError) -> End {
        let metrics = &self.session.shared.metrics;
        metrics.on_shed_count("resp_protocol", 1);
        let reason = match error {
            ParseError::Malformed(reason) => (*reason).to_owned(),
            ParseError::Foreign => {
                self.session
                    .warn("closed: it sent HTTP or TLS, perhaps from a web page");
                return End::Orderly;
            }
            _ if self.session.is_authenticated() => return End::Refused(self.too_large()),
            _ => format!("the command exceeds {SMALL} bytes before AUTH"),
        };
        End::Refused(Error::invalid(format!("Protocol error: {reason}")))
    }
}

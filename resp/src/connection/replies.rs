//! Puts replies into a connection's output.
//!
//! Invariant: an error after which clients resend a whole pipeline is sent only once the pipeline has ended without any
//! write. Until then the output holds that error as `REFUSED`, so it may be sent at any time.

use bytes::Bytes;
use torc_redis::{Error, Reply};
use torc_shell::memory_budget::SMALL;
use torc_shell::service::keys::{Access, KeyError};

use super::ending::PIPELINE_GAP;
use super::{COMMAND_TURN_BYTES, Connection, End, TURN_BYTES, reply_size};
use crate::commands::{Command, Kind};
use crate::error::{causes_resend, without_resend};
use crate::phpredis::{Name, last_queued};
use crate::transaction::QUEUED;

/// A shorter pipeline arrives in one packet.
pub(super) const PACKET_BYTES_MIN: usize = 1 << 10;

impl Connection {
    pub(super) async fn send(
        &mut self,
        command: Option<&Command>,
        reply: Reply,
    ) -> Result<(), End> {
        if let Reply::Error(error) = &reply {
            self.drop_rest_if_left(error)?;
        }
        self.is_refused = false;
        let reply = self.session.muting.filter(reply);
        match reply.and_then(|it| self.delay_queued(command, it)) {
            None => {}
            Some(Reply::Error(error)) => self.push_error(error),
            Some(reply) if reply.items().is_some() => {
                Box::pin(self.send_array(reply, command.and_then(Command::access))).await?;
            }
            Some(reply) => self.socket.output.push(reply, self.session.protocol),
        }
        self.take_turns(COMMAND_TURN_BYTES).await;
        Ok(())
    }

    /// Nobody would learn that the commands after a failed one have run without it.
    fn drop_rest_if_left(&mut self, error: &Error) -> Result<(), End> {
        let has_left = self.stall.has_client_left()
            || (error.is_unknown() && self.socket.has_ended(self.command_bytes_max())?);
        if has_left && (error.is_transient() || error.is_unknown()) {
            self.stall.drop_rest();
        }
        Ok(())
    }

    pub(super) fn push_error(&mut self, error: Error) {
        self.is_refused = error.invites_retry();
        let output = &mut self.socket.output;
        if causes_resend(&error) {
            output.push_with_alternative(without_resend(&error), error);
        } else {
            output.push(error.into(), self.session.protocol);
        }
    }

    /// Changes the reply of the command that has just run, if its client may be phpredis.
    pub(super) fn adapt(&mut self, command: Option<&Command>, name: Name, reply: Reply) -> Reply {
        let may_be_cut = name == Name::PhpMulti && self.pipeline_bytes >= PACKET_BYTES_MIN;
        let is_pipelined = self.socket.has_input() || may_be_cut;
        self.session
            .adapt_to_phpredis(command, name, is_pipelined, reply)
    }

    /// Holds back the last `QUEUED` of a pipeline that may come from phpredis, because it depends on the reply of `EXEC`.
    fn delay_queued(&mut self, command: Option<&Command>, reply: Reply) -> Option<Reply> {
        if self.is_queued_delayed {
            let is_exec = command.is_some_and(|it| matches!(it.kind, Kind::Exec));
            let queued = if is_exec { last_queued(&reply) } else { QUEUED };
            self.socket.output.push(queued, self.session.protocol);
        }
        let transaction = self.session.php_transaction.as_ref();
        self.is_queued_delayed = transaction.is_some_and(|it| it.is_pipelined)
            && matches!(reply, Reply::Status("QUEUED"));
        (!self.is_queued_delayed).then_some(reply)
    }

    /// Settles the replies that have waited for the rest of their pipeline, if no further command is arriving.
    pub(super) async fn settle_replies(&mut self) {
        let is_undecided = self.stall.is_undecided(&self.socket.output);
        if !is_undecided && !self.is_queued_delayed {
            return;
        }
        self.socket.read_ahead(1);
        let may_be_cut = self.pipeline_bytes >= PACKET_BYTES_MIN && !self.socket.has_input();
        if may_be_cut && (is_undecided || !self.pauses_in_multi) {
            Box::pin(self.socket.await_input(PIPELINE_GAP)).await;
        }
        if self.socket.has_input() {
            return;
        }
        if is_undecided {
            self.socket.output.use_alternatives();
        }
        if std::mem::take(&mut self.is_queued_delayed) {
            self.pauses_in_multi = true;
            self.socket.output.push(QUEUED, self.session.protocol);
        }
    }

    /// Counts an array as pending. Returns false if it is the reply of a read, and does not fit into the memory budget:
    /// a slow client would be cut off in it.
    pub(super) fn reserve_for(&mut self, reply: &Reply, access: Option<Access>) -> bool {
        let items = reply.items().unwrap_or_default();
        let is_charged = |it: &Bytes| it.len() > SMALL && self.session.keys().is_budgeted(it);
        let (bytes, longest) = reply_size::measure(items, is_charged);
        self.socket.pending_bytes = bytes;
        if self.socket.pending_bytes <= SMALL || access != Some(Access::Read) {
            return true;
        }
        self.charge_buffers();
        // The buffer for encoding doubles as it grows. A string counts again while it is in the output.
        let buffer_bytes = 2 * self.socket.pending_bytes.min(2 * TURN_BYTES);
        self.socket.reserve_ahead(buffer_bytes + longest)
    }

    /// Encodes an array only as fast as the client reads it, because it may be far larger than its command.
    async fn send_array(&mut self, reply: Reply, access: Option<Access>) -> Result<(), End> {
        if !self.reserve_for(&reply, access) {
            self.push_error(KeyError::OutOfMemory.into());
            self.socket.pending_bytes = 0;
            return Ok(());
        }
        let mut arrays = vec![vec![reply].into_iter()];
        while let Some(array) = arrays.last_mut() {
            match array.next() {
                None => drop(arrays.pop()),
                Some(item) => arrays.push(
                    self.socket
                        .output
                        .begin(item, self.session.protocol)
                        .into_iter(),
                ),
            }
            if self.socket.output.len() >= TURN_BYTES {
                self.flush().await?;
            }
        }
        self.socket.pending_bytes = 0;
        Ok(())
    }
}

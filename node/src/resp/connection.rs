//! The loop of one connection: parse commands, run them in order, send the replies.

use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::error::Error;
use super::execute::Reads;
use super::reply::Reply;
use super::request::ParseError;
use super::session::Session;
use super::socket::{Socket, SocketError};
use crate::memory_budget::SMALL;
use crate::service::keys::KeyError;

/// Maximum reads of one pipeline in flight.
const READS_MAX: usize = 16;
/// Replies to a pipeline are sent together, unless they reach [`SMALL`] or the first has waited this long.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(10);
/// How often a waiting connection checks its token and its deadlines.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that a connection ends.
enum End {
    /// The replies so far are sent first.
    Orderly,
    /// After this error reply.
    Refused(Error),
    Lost(SocketError),
}

impl From<SocketError> for End {
    fn from(error: SocketError) -> Self {
        Self::Lost(error)
    }
}

struct Connection {
    session: Session,
    socket: Socket,
    reads: Reads,
    /// When the last replies were sent, or the last input arrived.
    flushed_at: Instant,
    /// When the last command was complete, or the first byte of the next one arrived.
    active_at: Instant,
    /// The last time that the connection was new or needed no `AUTH`.
    authenticated_at: Instant,
    /// Whether the last command was refused with `TRYAGAIN`.
    is_refused: bool,
}

/// Serves a connection until it ends, or until it is idle after `stop` has resolved.
pub(super) async fn serve(session: Session, socket: Socket, stop: impl Future<Output = ()>) {
    let now = Instant::now();
    let mut connection = Connection {
        session,
        socket,
        reads: Reads::default(),
        flushed_at: now,
        active_at: now,
        authenticated_at: now,
        is_refused: false,
    };
    let (mut stop, mut check) = (pin!(stop), pin!(sleep(CHECK_INTERVAL)));
    let end = loop {
        if let Err(end) = connection.run_received().await {
            break end;
        }
        if let Err(end) = connection.wait(stop.as_mut(), check.as_mut()).await {
            break end;
        }
    };
    Box::pin(connection.close(end)).await;
}

fn invites_retry(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if error.invites_retry())
}

impl Connection {
    fn command_bytes_max(&self) -> usize {
        if self.session.is_authenticated() {
            self.session.shared.command_bytes_max()
        } else {
            SMALL
        }
    }

    /// Runs all complete commands, and sends their replies.
    async fn run_received(&mut self) -> Result<(), End> {
        loop {
            let command = self.socket.command(self.command_bytes_max());
            let is_read = match &command {
                Ok(Some(args)) => !self.session.transaction.is_open() && self.reads.push(args),
                _ => false,
            };
            if is_read && self.reads.len() < READS_MAX {
                continue;
            }
            while self.reads.len() > 0 {
                self.session.refresh().map_err(End::Refused)?;
                let (output, protocol) = (&mut self.socket.output, self.session.protocol);
                let send = |reply| {
                    self.is_refused = invites_retry(&reply);
                    output.push(reply, protocol);
                };
                self.session.read(&mut self.reads, send).await;
                self.active_at = Instant::now();
            }
            match command.map_err(|error| self.refuse_input(error))? {
                Some(_) if is_read => {}
                Some(args) => {
                    self.session.refresh().map_err(End::Refused)?;
                    let reply = self.session.execute(&args).await;
                    self.is_refused = invites_retry(&reply);
                    self.socket.output.push(reply, self.session.protocol);
                    self.active_at = Instant::now();
                }
                None if self.socket.output.len() == 0 => return Ok(()),
                // More input may arrive during the flush.
                None => {
                    if std::mem::take(&mut self.is_refused) {
                        Box::pin(self.pace_refusal()).await;
                    }
                    self.flush().await?;
                    continue;
                }
            }
            if self.session.is_done {
                self.flush().await?;
                return Err(End::Orderly);
            }
            if self.socket.output.len() >= SMALL
                || self.active_at > self.flushed_at + REPLY_DELAY_MAX
            {
                self.flush().await?;
            }
        }
    }

    /// Delays the end of a pipeline that was refused.
    async fn pace_refusal(&mut self) {
        let left = self.session.request().timeout.saturating_sub(self.flushed_at.elapsed());
        self.session.keys().pace_refusal(0, left).await;
    }

    /// Charges the socket's buffers to the current token and database.
    fn charge_buffers(&mut self) {
        self.socket.keys.clone_from(self.session.keys());
    }

    async fn flush(&mut self) -> Result<(), SocketError> {
        self.charge_buffers();
        self.socket.flush(self.command_bytes_max()).await?;
        self.flushed_at = Instant::now();
        self.active_at = self.flushed_at;
        // Commands that need no I/O would otherwise keep the thread for as long as the client keeps sending.
        tokio::task::consume_budget().await;
        Ok(())
    }

    fn refuse_input(&self, error: ParseError) -> End {
        let metrics = &self.session.shared.metrics;
        metrics.on_shed_count("resp_protocol", 1);
        let reason = match error {
            ParseError::Malformed(reason) => reason.to_owned(),
            ParseError::TooLarge if self.session.is_authenticated() => {
                format!("the command exceeds {} bytes", self.command_bytes_max())
            }
            ParseError::TooLarge => format!("the command exceeds {SMALL} bytes before AUTH"),
            ParseError::Foreign => {
                self.session
                    .warn("closed: it sent HTTP or TLS, perhaps from a web page");
                return End::Orderly;
            }
        };
        End::Refused(Error::invalid(format!("Protocol error: {reason}")))
    }

    /// Waits for more input.
    async fn wait(
        &mut self,
        mut stop: Pin<&mut impl Future<Output = ()>>,
        mut check: Pin<&mut Sleep>,
    ) -> Result<(), End> {
        let was_in_command = self.socket.is_in_command();
        if was_in_command {
            self.session.refresh().map_err(End::Refused)?;
            self.charge_buffers();
        }
        loop {
            tokio::select! {
                biased;
                () = &mut stop => return Err(End::Orderly),
                () = &mut check => {
                    check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                    self.check()?;
                }
                received = self.socket.receive() => break received?,
            }
        }
        self.flushed_at = Instant::now();
        if !was_in_command {
            self.active_at = self.flushed_at;
        }
        Ok(())
    }

    /// Ends a connection whose token is no longer valid, or that is too slow. It gets no reply, which a client would
    /// take for that of its next command.
    fn check(&mut self) -> Result<(), End> {
        self.session.refresh().map_err(|_| End::Orderly)?;
        if self.session.is_authenticated() {
            self.authenticated_at = Instant::now();
        }
        let time_max = self.session.keys().settings().limits.body_timeout;
        let is_holding = self.socket.is_in_command() || self.session.transaction.is_large();
        if self.authenticated_at.elapsed() > time_max
            || (is_holding && self.active_at.elapsed() > time_max)
        {
            self.session.shared.metrics.on_shed_count("resp_timeout", 1);
            return Err(End::Orderly);
        }
        Ok(())
    }

    async fn close(self, end: End) {
        let Self {
            session,
            mut socket,
            ..
        } = self;
        let metrics = &session.shared.metrics;
        match end {
            End::Orderly => {}
            End::Refused(error) => socket.output.push(error.into(), session.protocol),
            End::Lost(SocketError::Closed) => return,
            End::Lost(SocketError::Unread) => {
                metrics.on_shed_count("resp_unread", 1);
                return session.warn("closed: it does not read its replies");
            }
            End::Lost(SocketError::OutOfMemory) => {
                if socket.output.len() > 0 {
                    return session.warn("closed: its unread replies exceed limits.bodies");
                }
                let error = Error::from(KeyError::OutOfMemory);
                socket.output.push(error.into(), session.protocol);
            }
        }
        drop(session);
        socket.close().await;
    }
}

//! The loop of one connection: parse commands, run them in order, send the replies.

mod blocking;
mod ending;
mod input;
mod replies;
mod reply_size;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};
use torc_redis::{Error, Reply};
use torc_shell::memory_budget::SMALL;
use torc_shell::service::keys::{Access, KeyError};

use self::ending::{Ending, LARGE_PIPELINE_GAP, PIPELINE_GAP};
use self::replies::PACKET_BYTES_MIN;
use super::commands::{Command, Kind};
use super::error::{abandoned, without_resend};
use super::execute::Reads;
use super::phpredis::{CLOSE_DELAY, Name};
use super::pipeline::Batch;
use super::request::ParseError;
use super::server::stopped;
use super::session::{ARGS_INLINE_MAX, SHORT_ARGS_MAX, Session};
use super::socket::{Socket, SocketError};
use super::stall::Stall;
use super::transaction::QUEUED;
use crate::state::Subscriber;

/// Maximum reads of one pipeline in flight.
const READS_MAX: usize = 16;
/// Replies to a pipeline are sent together, unless they reach [`SMALL`] or the first has waited this long.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(10);
/// How often a waiting connection checks its token and its deadlines.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection that was opened during a pause of the node waits before its first command.
const FIRST_POLL_WAIT: Duration = Duration::from_millis(20);
/// How often a new connection checks whether its node has started.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A command whose client has closed the connection is stopped once it has run this long.
const ABANDON_AFTER: Duration = Duration::from_secs(1);
/// Once a pipeline has run this long, its input is buffered, because clients time out while they cannot send.
const DRAIN_AFTER: Duration = Duration::from_millis(250);
/// A connection yields its thread after this many bytes.
const TURN_BYTES: usize = 64 << 10;
/// A command counts as this many more, because short ones take longer to run than to parse.
const COMMAND_TURN_BYTES: usize = 256;
/// Takes the place of the missing replies of a pipeline. Libraries resend that after a closed connection, but not after
/// a line that they cannot parse.
const CUT_OFF: &str = "torc has closed the connection, and has not run the rest of the pipeline";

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

/// The input since the connection last waited between two commands: a pipeline, or a part of one.
#[derive(Default)]
struct Burst {
    bytes: usize,
    /// A transaction counts as one.
    commands: usize,
}

impl Burst {
    fn may_be_partial(&self) -> bool {
        self.commands > 1 && self.bytes >= PACKET_BYTES_MIN
    }
}

struct Connection {
    session: Session,
    socket: Socket,
    /// The session's.
    stall: Arc<Stall>,
    /// True, or closed, once the node stops serving.
    stop: watch::Receiver<bool>,
    /// At most one of these two has commands.
    reads: Reads,
    batch: Batch,
    /// When the current pipeline began.
    woken_at: Instant,
    /// When the last replies were sent, or the last input arrived.
    flushed_at: Instant,
    /// When the last command was complete, or the first byte of the next one arrived.
    active_at: Instant,
    /// The last time that the connection was new or needed no `AUTH`.
    authenticated_at: Instant,
    /// Whether the last command was refused with `TRYAGAIN`.
    is_refused: bool,
    /// Whether a `QUEUED` follows the output.
    is_queued_delayed: bool,
    /// Whether the client has ever paused in a pipelined transaction, as Jedis does before `EXEC`.
    pauses_in_multi: bool,
    /// Whether the last input was so large that it may have been cut off anywhere.
    was_input_large: bool,
    burst: Burst,
    /// Set once the connection has begun to end because of `stop`.
    ending: Option<Ending>,
    /// Bytes received since the end of the last pipeline.
    pipeline_bytes: usize,
    /// Bytes received and sent since it last yielded its thread.
    turn_bytes: usize,
}

/// Serves a connection until its client or `stop` ends it.
pub(super) async fn serve(session: Session, socket: Socket, stop: watch::Receiver<bool>) {
    let now = Instant::now();
    let mut connection = Connection {
        stall: Arc::clone(&session.stall),
        session,
        socket,
        stop: stop.clone(),
        reads: Reads::default(),
        batch: Batch::default(),
        woken_at: now,
        flushed_at: now,
        active_at: now,
        authenticated_at: now,
        is_refused: false,
        is_queued_delayed: false,
        pauses_in_multi: false,
        was_input_large: false,
        burst: Burst::default(),
        ending: None,
        pipeline_bytes: 0,
        turn_bytes: 0,
    };
    if connection.session.shared.pauses.has_just_resumed(now) {
        // A new socket can be read before the runtime has polled it, and so before it is known to be closed.
        sleep(FIRST_POLL_WAIT).await;
    }
    // Few clients repeat a command after `LOADING`. A node that is slow to start closes its connections.
    while connection.session.refresh().is_ok()
        && connection.session.is_loading()
        && !connection.stall.is_stopping()
    {
        sleep(LOADING_POLL_INTERVAL).await;
    }
    let (mut stop, mut check) = (pin!(stopped(stop)), pin!(sleep(CHECK_INTERVAL)));
    let end = loop {
        if let Err(end) = connection.run_received().await {
            break end;
        }
        let waited = if connection.ending.is_some() {
            Box::pin(connection.next_round()).await
        } else {
            connection.wait(stop.as_mut(), check.as_mut()).await
        };
        if let Err(end) = waited {
            break end;
        }
    };
    Box::pin(connection.close(end)).await;
}

/// Returns the access of a command that may run for longer than one `deadline`.
fn long_running(session: &Session, command: &Command, args: &[Bytes]) -> Option<Access> {
    if matches!(command.kind, Kind::Exec) {
        return session.transaction.wide_access();
    }
    let is_long = args.len() > SHORT_ARGS_MAX || matches!(command.kind, Kind::Keyspace(_));
    is_long.then(|| command.access().unwrap_or(Access::Read))
}

fn changes_subscriptions(name: &[u8]) -> bool {
    Command::find(name).is_some_and(|it| matches!(it.kind, Kind::Subscribe { .. }))
}

impl Connection {
    /// Drops the commands of a client that has left while the node was frozen. It may have written through another since.
    fn begin_command(&mut self) -> Result<(), End> {
        self.session.begin_command().map_err(End::Refused)?;
        if self
            .session
            .shared
            .pauses
            .has_just_resumed(self.session.began)
            && self.socket.has_ended(self.command_bytes_max())?
        {
            let reason = "the client closed the connection while the node was stalled";
            return Err(End::Refused(Error::try_again(503, reason)));
        }
        Ok(())
    }

    /// Runs all complete commands, and sends their replies.
    async fn run_received(&mut self) -> Result<(), End> {
        loop {
            if self.ending.is_some() || (self.stall.is_stopping() && self.socket.has_input()) {
                Box::pin(self.stop_running()).await?;
            }
            if self.session.subscriber.is_some() {
                Box::pin(self.send_messages()).await?;
            }
            let command = self.next_command();
            if matches!(command, Ok(Some(_))) && !self.session.transaction.is_open() {
                self.burst.commands += 1;
            }
            if let (Some(ending), Ok(Some(args))) = (&mut self.ending, &command) {
                ending.on_command(args);
            }
            if self.socket.is_held() {
                // Further subscriptions begin at once, because some clients do not wait for confirmations. Any other
                // command could cause a message for them.
                match &command {
                    Ok(None) => return Ok(()),
                    Ok(Some(args)) if changes_subscriptions(&args[0]) => {}
                    _ => self.flush().await?,
                }
            }
            let command = match command {
                Ok(Some(args))
                    if !self.session.transaction.is_open()
                        && !self.session.is_only_subscriber() =>
                {
                    match self.collect(args).await? {
                        None => continue,
                        args => Ok(args),
                    }
                }
                other => other,
            };
            self.run_reads().await?;
            self.run_batch().await?;
            if let Err(ParseError::Skipped(name)) = command {
                Box::pin(self.refuse_skipped(name)).await?;
                continue;
            }
            let command = command.map_err(|error| self.refuse_input(&error))?;
            if command.is_none() {
                self.settle_replies().await;
            }
            match command {
                Some(args) => {
                    self.begin_command()?;
                    let command = Command::find(&args[0]);
                    if self.session.is_stuck_in_multi(command) {
                        Box::pin(sleep(CLOSE_DELAY)).await;
                        return Err(End::Orderly);
                    }
                    let name = Name::of(&args[0], command, self.socket.was_inline());
                    let reply = self.execute(command, args).await?;
                    let mut reply = self.adapt(command, name, reply);
                    if let Some((command, blocked)) = command.zip(self.session.blocked.take()) {
                        self.session.listed.lock().is_blocked = true;
                        reply = Box::pin(self.block(command, *blocked)).await?;
                        self.session.listed.lock().is_blocked = false;
                    }
                    while self.session.inbox().is_some_and(|it| it.has_due()) {
                        Box::pin(self.send_messages()).await?;
                    }
                    let subscriber = self.session.subscriber.as_mut();
                    if let Some(revocation) = subscriber.and_then(Subscriber::take_revocation) {
                        self.socket.hold = Some(revocation);
                    }
                    for push in std::mem::take(&mut self.session.pushes) {
                        self.socket.output.push(push, self.session.protocol);
                    }
                    self.send(command, reply).await?;
                    self.active_at = Instant::now();
                }
                None if self.socket.output.is_empty() && !self.socket.has_backlog() => {
                    if !self.socket.is_in_command() {
                        self.pipeline_bytes = 0;
                    }
                    return Ok(());
                }
                None if self.socket.has_backlog()
                    && self.stall.is_undecided(&self.socket.output) => {}
                // More input may arrive during the flush.
                None => {
                    let bytes = std::mem::take(&mut self.pipeline_bytes);
                    if std::mem::take(&mut self.is_refused) {
                        Box::pin(self.pace_refusal(bytes)).await;
                    }
                    self.flush().await?;
                    continue;
                }
            }
            if self.session.is_done {
                self.settle_replies().await;
                self.flush().await?;
                return Err(End::Orderly);
            }
            if self.is_flush_due() {
                self.flush().await?;
            }
        }
    }

    /// Encodes the messages that have arrived for a subscriber, up to one buffer of them.
    async fn send_messages(&mut self) -> Result<(), End> {
        self.session.refresh().map_err(|_| End::Orderly)?;
        while let Some(message) = self
            .session
            .next_message()
            .map_err(|()| SocketError::Unread)?
        {
            self.socket.inbox = self.session.inbox().cloned();
            self.socket.output.push(message, self.session.protocol);
            if self.socket.output.len() >= TURN_BYTES {
                return Ok(self.flush().await?);
            }
        }
        Ok(())
    }

    /// Keeps a command to run with the following ones. Returns it if it must run alone.
    async fn collect(&mut self, args: Vec<Bytes>) -> Result<Option<Vec<Bytes>>, End> {
        if self.batch.len() == 0 && self.collect_read(&args) {
            if self.reads.len() >= READS_MAX {
                self.run_reads().await?;
            }
            return Ok(None);
        }
        self.run_reads().await?;
        let Some(args) = self.batch.push(&self.session, args) else {
            if self.batch.is_full() {
                self.run_batch().await?;
            }
            return Ok(None);
        };
        self.run_batch().await?;
        Ok((!self.collect_read(&args)).then_some(args))
    }

    /// The replies of collected reads go straight to the output.
    fn collect_read(&mut self, args: &[Bytes]) -> bool {
        !self.session.muting.is_active() && self.reads.push(args)
    }

    async fn run_batch(&mut self) -> Result<(), End> {
        while self.batch.len() > 0 {
            self.begin_command()?;
            let (stall, bytes_max) = (&self.stall, self.command_bytes_max());
            let replies = {
                let batch = pin!(self.session.run_batch(&mut self.batch));
                stall.supervise(&mut self.socket, bytes_max, batch).await
            };
            self.check_stall()?;
            for (command, reply) in replies {
                self.send(Some(command), reply).await?;
            }
            self.active_at = Instant::now();
            if self.is_flush_due() {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Runs the collected reads. In a crowd that takes several rounds, and no reply waits for a later one.
    async fn run_reads(&mut self) -> Result<(), End> {
        while self.reads.len() > 0 {
            self.begin_command()?;
            while let Err(error) = self.try_reads().await {
                if let Err(error) = Box::pin(self.await_retry(error)).await? {
                    let reply = self.session.finish_read(&mut self.reads, error.into());
                    self.send(None, reply).await?;
                    break;
                }
            }
            self.active_at = Instant::now();
            if self.is_flush_due() {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn try_reads(&mut self) -> Result<(), Error> {
        self.is_refused = false;
        let (output, protocol) = (&mut self.socket.output, self.session.protocol);
        let send = |reply| output.push(reply, protocol);
        self.session.read(&mut self.reads, send).await
    }

    /// Runs [`Session::await_retry`].
    async fn await_retry(&mut self, error: Error) -> Result<Result<(), Error>, End> {
        let (stall, bytes_max) = (&self.stall, self.command_bytes_max());
        let pause = pin!(self.session.await_retry(error));
        let result = stall.supervise(&mut self.socket, bytes_max, pause).await;
        self.check_stall().map(|()| result)
    }

    /// Ends the connection if the last command has asked for that in place of its reply.
    fn check_stall(&self) -> Result<(), End> {
        if self.stall.must_close() {
            return Err(End::Orderly);
        }
        Ok(())
    }

    /// Runs a command alone. A read runs again if there is no memory for its reply.
    async fn execute(&mut self, command: Option<&Command>, args: Vec<Bytes>) -> Result<Reply, End> {
        let (access, bytes_max) = (command.and_then(Command::access), self.command_bytes_max());
        let reply = loop {
            let long = command.and_then(|it| long_running(&self.session, it, &args));
            let reply = if let Some(access) = long {
                Box::pin(self.execute_long(&args, access)).await?
            } else {
                let run = pin!(self.session.execute(&args));
                self.stall.supervise(&mut self.socket, bytes_max, run).await
            };
            self.check_stall()?;
            let fits = self.reserve_for(&reply, access);
            self.socket.pending_bytes = 0;
            if fits {
                break reply;
            }
            drop(reply);
            if let Err(error) = Box::pin(self.await_retry(KeyError::OutOfMemory.into())).await? {
                break error.into();
            }
        };
        if args.len() > ARGS_INLINE_MAX {
            tokio::task::spawn_blocking(move || drop(args));
        }
        Ok(reply)
    }

    fn is_flush_due(&self) -> bool {
        let is_late = self.active_at > self.flushed_at + REPLY_DELAY_MAX;
        let output = &self.socket.output;
        output.len() >= SMALL
            || (is_late && !self.socket.is_held() && !self.stall.is_undecided(output))
    }

    /// Runs a command that may take long, unless its client leaves.
    async fn execute_long(&mut self, args: &[Bytes], access: Access) -> Result<Reply, End> {
        let bytes_max = self.command_bytes_max();
        let left = async {
            // A client may close its side and still wait for the reply, or not care for the reply of a write.
            sleep(ABANDON_AFTER).await;
            while !self.socket.has_ended(bytes_max)? {
                sleep(ABANDON_AFTER / 4).await;
            }
            Err(End::Refused(abandoned(access)))
        };
        tokio::select! {
            biased;
            reply = self.session.execute(args) => Ok(reply),
            end = left => end,
        }
    }

    /// Counts bytes received or sent. A connection whose socket is always ready would otherwise keep its thread.
    async fn take_turns(&mut self, bytes: usize) {
        self.turn_bytes += bytes;
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Delays the end of a pipeline that was refused.
    async fn pace_refusal(&mut self, bytes: usize) {
        let left = self.session.request().timeout;
        self.session.keys().pace_refusal(bytes, left).await;
    }

    /// Charges the socket's buffers to the current token and database.
    fn charge_buffers(&mut self) {
        self.socket.keys.clone_from(self.session.keys());
    }

    async fn flush(&mut self) -> Result<(), SocketError> {
        self.charge_buffers();
        let bytes = self.socket.output.len();
        let memory = self.session.keys().memory();
        let has_memory = memory.used_by_all() < memory.capacity() / 2;
        let is_resend_near = self.session.is_resend_near();
        // Input that is read before the replies is part of the current pipeline, and shares its time limit. After them,
        // it could be the client's next pipeline.
        if has_memory && (is_resend_near || self.active_at > self.woken_at + DRAIN_AFTER) {
            self.socket.read_ahead(self.command_bytes_max());
        } else if is_resend_near {
            self.socket.read_ahead(1);
        }
        self.socket.flush(self.command_bytes_max()).await?;
        self.flushed_at = Instant::now();
        self.active_at = self.flushed_at;
        self.take_turns(bytes).await;
        Ok(())
    }

    /// Waits for more input, for a message, or until held replies may be sent.
    async fn wait(
        &mut self,
        mut stop: Pin<&mut impl Future<Output = ()>>,
        mut check: Pin<&mut Sleep>,
    ) -> Result<(), End> {
        let (was_in_command, began) = (self.socket.is_in_command(), Instant::now());
        if was_in_command {
            self.session.refresh().map_err(End::Refused)?;
            self.charge_buffers();
        }
        let mut hold = self.socket.hold.clone().map(|it| Box::pin(it.completion()));
        let bytes = loop {
            tokio::select! {
                biased;
                () = &mut stop => return Box::pin(self.stop_waiting()).await,
                () = &mut check => {
                    check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                    self.check()?;
                }
                received = self.socket.receive() => match received {
                    Err(SocketError::Closed) if hold.is_some() => return Err(End::Orderly),
                    received => break received?,
                },
                Some(()) = OptionFuture::from(hold.as_mut()) => return Ok(()),
                () = self.session.message_arrival() => return Ok(()),
            }
        };
        self.pipeline_bytes += bytes;
        self.take_turns(bytes).await;
        self.flushed_at = Instant::now();
        if bytes < SMALL / 2 || self.flushed_at > began + DRAIN_AFTER {
            self.woken_at = self.flushed_at;
        }
        if !was_in_command {
            let may_continue = self.was_input_large && self.flushed_at < began + PIPELINE_GAP;
            let may_be_resent = std::mem::take(&mut self.burst).may_be_partial()
                && self.flushed_at < began + LARGE_PIPELINE_GAP
                && self.session.is_resend_near();
            self.stall.begin_pipeline(may_continue);
            if may_be_resent {
                // A timeout of this input would have the library resend the writes of the last input too.
                self.stall.on_write();
            }
            self.session.pipeline_began = self.flushed_at;
            self.active_at = self.flushed_at;
        }
        self.was_input_large = bytes >= SMALL / 2;
        self.burst.bytes += bytes;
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
        let is_cut = !matches!(end, End::Orderly) || self.is_unfinished();
        let Self {
            session,
            mut socket,
            is_queued_delayed,
            ..
        } = self;
        let metrics = &session.shared.metrics;
        // A last error takes its place. phpredis would not raise one that it reads as the reply of `EXEC`.
        if is_queued_delayed && matches!(end, End::Orderly) {
            socket.output.push(QUEUED, session.protocol);
        }
        let last_reply = |error: Error| {
            let has_written = session.stall.has_written();
            Reply::Error(if has_written {
                without_resend(&error)
            } else {
                error
            })
        };
        match end {
            End::Orderly => {}
            End::Refused(error) => socket.output.push(last_reply(error), session.protocol),
            End::Lost(SocketError::Closed) => return,
            End::Lost(SocketError::Unread) => {
                metrics.on_shed_count("resp_unread", 1);
                return session.warn("closed: it does not read its replies");
            }
            End::Lost(SocketError::OutOfMemory) => {
                if !socket.output.is_empty() {
                    session.warn("closed: its unread replies exceed limits.bodies");
                }
                // An error must not become an item of an unfinished array.
                if socket.pending_bytes > 0 {
                    return;
                }
                let error = Error::from(KeyError::OutOfMemory);
                socket.output.push(last_reply(error), session.protocol);
            }
        }
        if is_cut && session.is_resend_near() {
            socket.output.push_invalid(CUT_OFF);
            // The library reads that line only once it has sent everything, and resends if it cannot.
            socket.discard_until_pause(LARGE_PIPELINE_GAP).await;
        }
        drop(session);
        socket.close().await;
    }
}

//! The state of one connection, and the checks and accounting that all commands share.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use torc_redis::{Blocked, Error, Protocol, Reply};

use super::Shared;
use super::client::ClientInfo;
use super::commands::{Command, Kind};
use super::request::ARG_BYTES;
use super::transaction::Transaction;
use crate::service::Keys;
use crate::service::audit::AuditEntry;
use crate::service::auth::Caller;
use crate::service::keys::{Access, ITEM_WORK, OpenBucket, Request, Slot, Subscriber};

/// A command with more arguments is slow to parse and to free.
pub(super) const ARGS_INLINE_MAX: usize = 4_096;
/// A command with more arguments takes several steps.
pub(super) const SHORT_ARGS_MAX: usize = 32;

/// Returns the memory that these arguments take, in bytes.
pub(super) fn args_bytes(args: &[Bytes]) -> usize {
    args.iter().map(|arg| arg.len() + ARG_BYTES).sum()
}

pub(super) struct Session {
    pub(super) shared: Arc<Shared>,
    /// Charged to the caller's use of the selected database.
    keys: Keys,
    pub(super) id: u64,
    pub(super) peer: SocketAddr,
    pub(super) caller: Caller,
    /// Whether `caller` presented a token that was valid then.
    pub(super) has_token: bool,
    pub(super) database: usize,
    pub(super) protocol: Protocol,
    pub(super) client: ClientInfo,
    pub(super) transaction: Transaction,
    pub(super) subscriber: Option<Subscriber>,
    /// The replies that precede that of the last command.
    pub(super) pushes: Vec<Reply>,
    /// Set if the last command is to wait.
    pub(super) blocked: Option<Box<Blocked>>,
    /// Set by `QUIT`.
    pub(super) is_done: bool,
    /// The request id of all of its commands.
    trace: Bytes,
    /// The deadline of the current command.
    pub(super) deadline: Instant,
}

impl Session {
    pub(super) fn new(shared: Arc<Shared>, id: u64, peer: SocketAddr) -> Self {
        Self {
            keys: shared.keys.clone(),
            id,
            peer,
            caller: shared.keys.identify(None, shared.address),
            has_token: false,
            database: 0,
            protocol: Protocol::default(),
            client: ClientInfo::default(),
            transaction: Transaction::default(),
            subscriber: None,
            pushes: Vec::new(),
            blocked: None,
            is_done: false,
            trace: format!("resp-{id}").into(),
            deadline: Instant::now(),
            shared,
        }
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the request of the current command, with its remaining time.
    pub(super) fn request(&self) -> Request<'_> {
        Request {
            caller: &self.caller,
            trace: &self.trace,
            timeout: self.deadline - Instant::now(),
        }
    }

    /// Starts the deadline of a command, and calls [`Self::refresh`].
    pub(super) fn begin_command(&mut self) -> Result<(), Error> {
        self.restart_deadline();
        self.refresh()
    }

    pub(super) fn restart_deadline(&mut self) {
        self.deadline = Instant::now() + self.keys.settings().deadline;
    }

    /// Returns the deadline for a step of a command that may run until `deadline_max`.
    pub(super) fn step_deadline(&self) -> Instant {
        let settings = self.keys.settings();
        let end = self.deadline + settings.deadline_max.saturating_sub(settings.deadline);
        end.min(Instant::now() + settings.deadline)
    }

    /// Looks the token up again. Fails if it was revoked or has expired, which ends the connection.
    pub(super) fn refresh(&mut self) -> Result<(), Error> {
        self.caller = self.caller.refreshed(self.keys());
        self.keys = self.keys.charged_to(&self.caller, self.bucket_name());
        match self.caller.authenticate() {
            Err(denial) if self.has_token => {
                let error = Error::from(denial);
                self.audit_denial("connection", &error);
                Err(error)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.caller.authenticate().is_ok()
    }

    pub(super) fn bucket_name(&self) -> &str {
        &self.keys().settings().resp_buckets[self.database]
    }

    pub(super) fn is_linearizable(&self) -> bool {
        let bucket = self.keys().bucket(self.bucket_name());
        bucket.is_ok_and(|bucket| bucket.supports_conditions())
    }

    pub(super) fn admit(&self, access: Access) -> Result<Slot, Error> {
        let slot = Slot::new(self.keys().clone());
        slot.admit(&self.caller, access)?;
        Ok(slot)
    }

    /// Opens the bucket of the selected database.
    pub(super) async fn bucket(&self) -> Result<OpenBucket, Error> {
        let (name, mut timeout) = (self.bucket_name(), self.request().timeout);
        let bucket = self.keys().await_bucket(name, &mut timeout).await?;
        if bucket.keeps_siblings() {
            return Err(Error::invalid(format!(
                "bucket `{name}` keeps siblings, which Redis commands cannot return: name a linearizable or lww bucket in --resp-buckets"
            )));
        }
        Ok(bucket)
    }

    /// Runs a command, or queues it inside `MULTI`. `args` starts with its name.
    pub(super) async fn execute(&mut self, args: &[Bytes]) -> Reply {
        let (began, command) = (Instant::now(), Command::find(&args[0]));
        let was_queuing = self.transaction.is_open();
        let result = match self.check(command, args) {
            Ok(command) => self.dispatch(command, &args[1..]).await,
            Err(error) => Err(self.transaction.refuse(command, error)),
        };
        let reply = result.unwrap_or_else(Reply::Error);
        let is_queued = was_queuing && self.transaction.is_open();
        self.record(command, &reply, (!is_queued).then_some(began));
        reply
    }

    fn check(
        &self,
        command: Option<&'static Command>,
        args: &[Bytes],
    ) -> Result<&'static Command, Error> {
        let command = command.ok_or_else(|| Command::unknown(&args[0]))?;
        command.check_arity(&args[1..])?;
        if command.needs_token() {
            self.caller.authenticate()?;
        }
        self.check_subscriber(command)?;
        Ok(command)
    }

    async fn dispatch(&mut self, command: &Command, args: &[Bytes]) -> Result<Reply, Error> {
        // The rare futures are boxed, so that they do not enlarge every connection.
        match command.kind {
            Kind::Multi => self.transaction.open(),
            Kind::Exec => Box::pin(self.exec()).await,
            Kind::Discard => self.transaction.discard(),
            Kind::Watch => Box::pin(self.watch(args)).await,
            Kind::Reset => {
                let client = self.client.without_name();
                *self = Self::new(Arc::clone(&self.shared), self.id, self.peer);
                self.client = client;
                Ok(Reply::Status("RESET"))
            }
            Kind::Quit => {
                self.is_done = true;
                Ok(Reply::OK)
            }
            _ if self.transaction.is_open() => Box::pin(self.queue(command, args)).await,
            Kind::Unwatch => {
                self.transaction = Transaction::default();
                Ok(Reply::OK)
            }
            Kind::Key(access, data) if data.may_block => {
                let (reply, blocked) =
                    Box::pin(self.run_blocking(access, data.parse(args)?)).await?;
                self.blocked = blocked.map(Box::new);
                Ok(reply)
            }
            Kind::Key(access, data) if args.len() > ARGS_INLINE_MAX => {
                let op = Box::pin(self.parse(args, |args| data.parse(args))).await??;
                self.run(access, op).await
            }
            Kind::Key(access, data) => self.run(access, data.parse(args)?).await,
            Kind::Eval(call) => Box::pin(self.eval(call, args)).await,
            Kind::Script => Box::pin(self.script(args)).await,
            Kind::Publish => Box::pin(self.publish(args)).await,
            Kind::Pubsub => Box::pin(self.pubsub(args)).await,
            Kind::Subscribe {
                is_pattern,
                adds: true,
            } => Box::pin(self.subscribe(command, args, is_pattern)).await,
            Kind::Subscribe { is_pattern, .. } => Ok(self.unsubscribe(command, args, is_pattern)),
            Kind::Info => Ok(Box::pin(super::info::info(self, args)).await),
            // Only `PING` gets here.
            Kind::Pure(_) if self.is_only_subscriber() && args.len() <= 1 => Ok(Reply::bulks([
                "pong".into(),
                args.first().cloned().unwrap_or_default(),
            ])),
            Kind::Pure(reply) => reply(args),
            Kind::Local(run) => {
                // Each byte of a pattern in `CONFIG GET` fills a column of its table.
                let work = args.iter().map(|arg| arg.len() * ITEM_WORK / 4).sum();
                let (keys, timeout) = (self.keys.clone(), self.request().timeout);
                Box::pin(keys.compute(work, timeout, || run(self, args))).await?
            }
            Kind::Keyspace(which) => Box::pin(self.keyspace(which, args)).await,
        }
    }

    /// Parses a command that may have very many arguments.
    pub(super) async fn parse<T>(
        &self,
        args: &[Bytes],
        parse: impl FnOnce(&[Bytes]) -> T,
    ) -> Result<T, Error> {
        let (work, timeout) = (args.len() * ITEM_WORK / 8, self.request().timeout);
        Ok(self.keys().compute(work, timeout, || parse(args)).await?)
    }

    /// Counts a command, and logs a denial or a failure. `began` is `None` if it was only queued.
    pub(super) fn record(&self, command: Option<&Command>, reply: &Reply, began: Option<Instant>) {
        let name = command.map_or("unknown", |command| command.name);
        let error = match reply {
            Reply::Error(error) => Some(error),
            _ => None,
        };
        let metrics = &self.shared.metrics;
        metrics.on_resp_command(name, error.map_or("ok", Error::outcome));
        if let (Some(access), Some(began)) = (command.and_then(Command::access), began) {
            let (status, took) = (error.map_or(200, |it| it.status), began.elapsed());
            self.keys()
                .record_request(&self.shared.route, access, status, Some(took));
            if let Some(class) = command.and_then(Command::class) {
                metrics.on_resp_duration(class, took);
            }
        }
        match error {
            Some(error) if error.is_denial => self.audit_denial(name, error),
            Some(error) if error.status >= 500 => {
                self.warn(&format!("{name} failed: {}", error.text));
            }
            _ => {}
        }
    }

    /// Logs a warning about this connection, up to a rate.
    pub(super) fn warn(&self, problem: &str) {
        if let Some(left_out) = self.shared.warnings.admits(self.keys().now_ms() / 1_000) {
            let request_id = String::from_utf8_lossy(&self.trace);
            tracing::warn!(%request_id, peer = %self.peer, problem, left_out, "Redis connection");
        }
    }

    fn audit_denial(&self, name: &str, error: &Error) {
        self.keys().audit_denial(|| AuditEntry {
            reason: Some(error.message()),
            ..self.audit_entry(name, error.status)
        });
    }

    /// Describes a command without its arguments, which may be secrets.
    pub(super) fn audit_entry(&self, name: &str, status: u16) -> AuditEntry<'_> {
        AuditEntry {
            caller: &self.caller,
            source: self.peer,
            trace: &self.trace,
            action: format!("RESP {}", name.to_uppercase()),
            subject: Some(self.bucket_name().to_owned()),
            status: Some(status),
            reason: None,
        }
    }
}

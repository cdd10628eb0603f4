//! The state of one connection, and the checks and accounting that all commands share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use torc_redis::args::is;
use torc_redis::{Blocked, Error, Protocol, Reply};
use torc_shell::logs::warn;
use torc_shell::memory_budget::SMALL;
use torc_shell::service::Keys;
use torc_shell::service::audit::AuditEntry;
use torc_shell::service::auth::Caller;
use torc_shell::service::databases::not_created_yet;
use torc_shell::service::keys::{Access, ITEM_WORK, KeyError, OpenBucket, Request, Slot};

use super::Shared;
use super::client::{self, ClientInfo};
use super::client_list::Listed;
use super::commands::{Command, Kind};
use super::error::causes_resend;
use super::muting::Muting;
use super::phpredis::PhpTransaction;
use super::request::ARG_BYTES;
use super::stall::{Patience, Stall};
use super::transaction::Transaction;
use crate::state::Subscriber;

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
    /// Charged to the caller's use of its token's bucket, or else of the selected database.
    keys: Keys,
    pub(super) id: u64,
    pub(super) peer: SocketAddr,
    pub(super) caller: Caller,
    /// Whether `caller` presented a token that was valid then.
    pub(super) has_token: bool,
    pub(super) database: usize,
    /// The database that the last `SELECT` has failed to select. The client may believe that it is using it.
    pub(super) missed_database: Option<usize>,
    /// Likewise, if the cluster does not offer that database yet. Writes go on, as they did in release 0.4.0.
    pub(super) future_database: Option<usize>,
    pub(super) protocol: Protocol,
    pub(super) client: ClientInfo,
    pub(super) transaction: Transaction,
    pub(super) php_transaction: Option<PhpTransaction>,
    pub(super) muting: Muting,
    pub(super) subscriber: Option<Subscriber>,
    /// The replies that precede that of the last command.
    pub(super) pushes: Vec<Reply>,
    /// Set if the last command is to wait.
    pub(super) blocked: Option<Box<Blocked>>,
    /// Set by `QUIT`.
    pub(super) is_done: bool,
    /// The request id of all of its commands.
    trace: Bytes,
    pub(super) listed: Arc<Mutex<Listed>>,
    pub(super) stall: Arc<Stall>,
    /// When the current command began, and how long it may wait from then.
    pub(super) began: Instant,
    pub(super) patience: Patience,
    /// When its pipeline began, and how long that had stalled before the command.
    pub(super) pipeline_began: Instant,
    pub(super) stalled_before: Duration,
    /// The deadline of its current attempt.
    deadline: Mutex<Instant>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.clients.remove(self.id);
    }
}

impl Session {
    pub(super) fn new(shared: Arc<Shared>, peer: SocketAddr, stop: watch::Receiver<bool>) -> Self {
        let id = shared.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        Self {
            keys: shared.keys.clone(),
            id,
            peer,
            caller: shared.keys.identify(None, shared.address),
            has_token: false,
            database: 0,
            missed_database: None,
            future_database: None,
            protocol: Protocol::default(),
            client: ClientInfo::default(),
            transaction: Transaction::default(),
            php_transaction: None,
            muting: Muting::None,
            subscriber: None,
            pushes: Vec::new(),
            blocked: None,
            is_done: false,
            trace: format!("resp-{id}").into(),
            listed: shared.clients.add(id, peer),
            stall: Arc::new(Stall::new(stop, shared.keys.settings().limits.shutdown)),
            began: Instant::now(),
            patience: Patience::default(),
            pipeline_began: Instant::now(),
            stalled_before: Duration::ZERO,
            deadline: Instant::now().into(),
            shared,
        }
    }

    fn reset(&mut self) {
        self.keys = self.shared.keys.clone();
        (self.caller, self.has_token) = (self.keys.identify(None, self.shared.address), false);
        (self.database, self.missed_database, self.future_database) = (0, None, None);
        (self.protocol, self.transaction, self.subscriber) = Default::default();
        self.client.name.clear();
        if self.muting.mutes_all() {
            self.muting = Muting::None;
        }
        self.update_listing();
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the request of the current command, with its remaining time.
    pub(super) fn request(&self) -> Request<'_> {
        Request {
            caller: &self.caller,
            trace: &self.trace,
            timeout: *self.deadline.lock() - Instant::now(),
        }
    }

    /// Starts the deadline of a command, and calls [`Self::refresh`].
    pub(super) fn begin_command(&mut self) -> Result<(), Error> {
        (self.began, self.patience) = (Instant::now(), Patience::Read);
        self.stalled_before = self.earlier_stalls();
        let (time, overtime) = self.time_limits();
        *self.deadline.get_mut() = self.began + time;
        self.keys.set_overtime(overtime);
        self.refresh()
    }

    pub(super) fn restart_deadline(&self) {
        *self.deadline.lock() = Instant::now() + self.keys.settings().deadline;
    }

    /// Returns the deadline for a step of a command that may run until `deadline_max`.
    pub(super) fn step_deadline(&self) -> Instant {
        let settings = self.keys.settings();
        let end = *self.deadline.lock() + settings.deadline_max.saturating_sub(settings.deadline);
        end.min(Instant::now() + settings.deadline)
    }

    /// Looks the token up again. Fails if it was revoked or has expired, or as [`client::check_switch`] does, which
    /// ends the connection.
    pub(super) fn refresh(&mut self) -> Result<(), Error> {
        self.caller = self.caller.refreshed(self.keys());
        let bucket = self.caller.charged_bucket(self.bucket_name());
        self.keys = self.keys.charged_to(&self.caller, bucket);
        match self.caller.authenticate() {
            Err(denial) if self.has_token => {
                let error = Error::from(denial);
                self.audit_denial("connection", &error);
                Err(error)
            }
            _ => client::check_switch(self),
        }
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.caller.authenticate().is_ok()
    }

    /// Returns whether the node is still starting, and so cannot check tokens.
    pub(super) fn is_loading(&self) -> bool {
        !self.caller.has_policy || self.caller.require_current_tokens(Access::Read).is_err()
    }

    pub(super) fn bucket_name(&self) -> &str {
        &self.shared.databases.names()[self.database]
    }

    pub(super) fn is_linearizable(&self) -> bool {
        let bucket = self.keys().bucket(self.bucket_name());
        bucket.is_ok_and(|bucket| bucket.supports_conditions())
    }

    pub(super) fn admit(&self, access: Access) -> Result<Slot, Error> {
        self.stall.check_start()?;
        let slot = Slot::new(self.keys().clone());
        slot.admit(&self.caller, access)?;
        Ok(slot)
    }

    /// Opens the bucket of the selected database, and creates it if this is its first use.
    pub(super) async fn bucket(&self) -> Result<OpenBucket, Error> {
        match self.bucket_if_used(self.database).await? {
            Some(bucket) => Ok(bucket),
            None => Box::pin(self.create_bucket()).await,
        }
    }

    async fn create_bucket(&self) -> Result<OpenBucket, Error> {
        let timeout = self.request().timeout;
        self.shared.databases.create(self.database, timeout).await?;
        self.begin_attempt();
        let bucket = self.bucket_if_used(self.database).await?;
        bucket.ok_or_else(|| not_created_yet(self.bucket_name()))
    }

    /// Opens the bucket of a database. Returns `None` if it is yet to be created, and the caller may use it.
    pub(super) async fn bucket_if_used(&self, number: usize) -> Result<Option<OpenBucket>, Error> {
        let (databases, mut timeout) = (&self.shared.databases, self.request().timeout);
        let name = &databases.names()[number];
        match self.keys().await_bucket(name, &mut timeout).await {
            Ok(bucket) if bucket.keeps_siblings() => Err(Error::limit(format!(
                "bucket `{name}` keeps siblings, which Redis commands cannot return: name a linearizable or lww bucket in --resp-buckets"
            ))),
            Err(KeyError::NoBucket(_)) if databases.is_implicit(number) => {
                self.caller.require_on(Access::Read.role(), name, None)?;
                Ok(None)
            }
            result => Ok(Some(result?)),
        }
    }

    /// Runs a command, or queues it inside `MULTI`. `args` starts with its name.
    pub(super) async fn execute(&mut self, args: &[Bytes]) -> Reply {
        let (began, command) = (Instant::now(), Command::find(&args[0]));
        let was_queuing = self.transaction.is_open();
        let result = match self.check(command, args) {
            Ok(command) => self.dispatch_patiently(command, &args[1..]).await,
            Err(error) => Err(self.transaction.refuse(command, error)),
        };
        if result.is_err() && is(&args[0], "select") {
            client::on_failed_select(self, &args[1..]);
        }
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
        client::check_database(self, command)?;
        Ok(command)
    }

    async fn dispatch_patiently(
        &mut self,
        command: &Command,
        args: &[Bytes],
    ) -> Result<Reply, Error> {
        // A refusal changes the state of a transaction, so these commands repeat their own steps.
        let retries_itself = self.transaction.is_open() || matches!(command.kind, Kind::Watch);
        let blocks = !retries_itself && matches!(command.kind, Kind::Key(_, it) if it.may_block);
        if self.transaction.is_large() || args_bytes(args) > SMALL {
            self.patience = Patience::Large;
        } else if blocks {
            self.patience = Patience::Blocking;
        } else if retries_itself || command.has_effects() {
            self.patience = Patience::Write;
        }
        loop {
            let error = match self.dispatch(command, args).await {
                Err(error) if !retries_itself => error,
                result => {
                    if blocks && self.blocked.is_none() {
                        self.on_pop();
                    }
                    return result;
                }
            };
            // Workers survive a closed connection, and then look for the jobs that they may have taken.
            if blocks && error.is_unknown() {
                self.stall.close_if_safe();
            }
            self.await_retry(error).await?;
        }
    }

    async fn dispatch(&mut self, command: &Command, args: &[Bytes]) -> Result<Reply, Error> {
        // The rare futures are boxed, so that they do not enlarge every connection.
        match command.kind {
            Kind::Multi => self.transaction.open(),
            Kind::Exec => Box::pin(self.exec()).await,
            Kind::Discard => self.transaction.discard(),
            Kind::Watch => Box::pin(self.watch(args)).await,
            Kind::Reset => {
                self.reset();
                Ok(Reply::Status("RESET"))
            }
            Kind::Quit => {
                self.is_done = true;
                Ok(Reply::OK)
            }
            Kind::Local(_) if command.name == "client" && is(&args[0], "reply") => {
                self.muting.change(&args[1..])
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
            Kind::Subscribe { is_pattern, .. } => {
                Box::pin(self.unsubscribe(command, args, is_pattern)).await
            }
            Kind::Info => Ok(Box::pin(super::info::info(self, args)).await),
            // Only `PING` gets here.
            Kind::Pure(_) if self.is_only_subscriber() && args.len() <= 1 => Ok(Reply::bulks([
                "pong".into(),
                args.first().cloned().unwrap_or_default(),
            ])),
            Kind::Pure(reply) => reply(args),
            Kind::Local(run) => {
                // Each byte of a pattern in `CONFIG GET` fills a column of its table.
                let mut work = args.iter().map(|arg| arg.len() * ITEM_WORK / 4).sum();
                if command.name == "client" && is(&args[0], "list") {
                    work += self.shared.metrics.resp_connections() as usize * ITEM_WORK;
                }
                let (keys, timeout) = (self.keys.clone(), self.request().timeout);
                let result = Box::pin(keys.compute(work, timeout, || run(self, args))).await?;
                self.update_listing();
                result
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
        let is_exec = command.is_some_and(|it| matches!(it.kind, Kind::Exec));
        let is_refused = error.is_some_and(|it| causes_resend(it) || (is_exec && !it.is_unknown()));
        let may_have_run = began.is_some() && !is_refused;
        if may_have_run && self.blocked.is_none() && command.is_some_and(Command::has_effects) {
            self.stall.on_write();
        }
        if let Some(error) = error {
            self.on_failure(error);
        }
        self.list_command(name);
        let metrics = &self.shared.metrics;
        metrics.on_resp_command(name, error.map_or("ok", Error::outcome));
        if let (Some(access), Some(began)) = (command.and_then(Command::access), began) {
            let (status, took) = (error.map_or(200, |it| it.status), began.elapsed());
            self.keys()
                .record_request(&self.shared.route, access, status, Some(took));
            if took >= self.keys().settings().deadline / 2 {
                self.count_stall(took);
            }
            if let Some(class) = command.and_then(Command::class) {
                metrics.on_resp_duration(class, took);
            }
            if let (Some(number), None) = (self.future_database, error) {
                self.shared.databases.on_ignored_select(number);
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
            warn!(%request_id, peer = %self.peer, problem, left_out, "Redis connection");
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

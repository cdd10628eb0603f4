//! `MULTI`, `EXEC` and `WATCH`.
//!
//! Invariant: a pipelined transaction never runs in part or without its watches. `MULTI` itself cannot fail for lack of
//! a bucket or a quorum, a refused command makes `EXEC` fail, and a refused `WATCH` counts as a changed key.

mod footprint;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use torc_protocol::transaction::{InvalidTransaction, NARROW_KEYS_MAX};
use torc_redis::args::integer;
use torc_redis::{Db, Error, Op, Reply};
use torc_ring::BucketId;
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::keys::{Access, Allowance, ITEM_WORK, KeyError, KeySet, Need, Observed};

use self::footprint::Footprint;
use super::commands::{Command, Kind};
use super::session::{Session, args_bytes};

/// The memory that a queued command takes besides its arguments, in bytes.
const COMMAND_BYTES: usize = 256;
/// A transaction may compute for half a `deadline`, and as long again for every this many commands.
const COMMANDS_PER_TIME_SLICE: usize = 10_000;
/// A transaction with up to this many commands needs no time limit, and may run on another node.
const SHORT_COMMANDS_MAX: usize = 64;
pub(super) const QUEUED: Reply = Reply::Status("QUEUED");
pub(super) const DISCARDED: Error =
    Error::fixed("EXECABORT Transaction discarded because of previous errors.");

/// Returns the error of an `EXEC` that fails for this cause.
pub(super) fn discarded_for(cause: &Error) -> Error {
    let message = format!("Transaction discarded because of: {}", cause.message());
    Error::new(cause.status, "EXECABORT", message)
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    state: State,
    watched: Vec<Observed>,
    /// The database and bucket of the watched keys.
    bucket: Option<(usize, BucketId)>,
    has_failed_watch: bool,
    footprint: Footprint,
    /// The memory of the queue and the watched keys.
    bytes: usize,
    share: Option<Share>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Closed,
    Queuing(Vec<Queued>),
    /// A command was refused. The following ones are checked, and counted against the limit, but not kept.
    Failed(usize),
}

#[derive(Debug)]
enum Queued {
    Op(Arc<Op>),
    Reply(Reply),
}

impl Transaction {
    pub(super) fn is_open(&self) -> bool {
        !matches!(self.state, State::Closed)
    }

    /// Returns whether it holds a part of the node's memory budget.
    pub(super) fn is_large(&self) -> bool {
        self.share.is_some()
    }

    /// Returns its access, if its commands use so many keys that it gets more than one `deadline`.
    pub(super) fn wide_access(&self) -> Option<Access> {
        let State::Queuing(queue) = &self.state else {
            return None;
        };
        let ops = queue.iter().filter_map(|queued| match queued {
            Queued::Op(op) => Some(&**op),
            Queued::Reply(_) => None,
        });
        let is_wide = ops.clone().map(Op::key_count).sum::<usize>() > NARROW_KEYS_MAX;
        is_wide.then(|| {
            let mut keys = KeySet::default();
            ops.for_each(|op| keys.add_op(op));
            Access::of(keys.may_write())
        })
    }

    pub(super) fn open(&mut self) -> Result<Reply, Error> {
        if self.is_open() {
            return Err(Error::fixed("ERR MULTI calls can not be nested"));
        }
        self.state = State::Queuing(Vec::new());
        Ok(Reply::OK)
    }

    pub(super) fn discard(&mut self) -> Result<Reply, Error> {
        if !self.is_open() {
            return Err(Error::fixed("ERR DISCARD without MULTI"));
        }
        *self = Self::default();
        Ok(Reply::OK)
    }

    /// Records that a command was refused before it could run or be queued, and returns the error to send.
    pub(super) fn refuse(&mut self, command: Option<&Command>, error: Error) -> Error {
        if command.is_some_and(|command| matches!(command.kind, Kind::Exec)) {
            *self = Self::default();
            return discarded_for(&error);
        }
        if self.is_open() {
            *self = Self {
                state: State::Failed(self.len() + 1),
                ..Self::default()
            };
        } else if error.is_over_limit && command.is_some_and(|it| matches!(it.kind, Kind::Watch)) {
            self.has_failed_watch = true;
        }
        error
    }

    fn len(&self) -> usize {
        match &self.state {
            State::Closed => 0,
            State::Queuing(queue) => queue.len(),
            State::Failed(count) => *count,
        }
    }
}

impl Session {
    /// Reserves memory for a command that the transaction keeps.
    fn reserve(&mut self, args: &[Bytes]) -> Result<(), Error> {
        let keys = self.keys().clone();
        let (shared, transaction) = (&self.shared, &mut self.transaction);
        let size = args_bytes(args);
        let bytes = transaction.bytes + size + COMMAND_BYTES;
        let (commands_max, bytes_max) = Allowance::of_queue(keys.settings());
        let bytes_max = bytes_max.max(shared.command_bytes_max());
        if bytes > bytes_max || transaction.len() >= commands_max {
            shared.metrics.on_shed_count("resp_transaction", 1);
            let message = format!(
                "a transaction may have at most {commands_max} commands and {bytes_max} bytes"
            );
            return Err(Error::limit(message));
        }
        if bytes > SMALL {
            keys.widen(&mut transaction.share, bytes)?;
        }
        transaction.bytes = bytes;
        Ok(())
    }

    pub(super) async fn queue(
        &mut self,
        command: &Command,
        args: &[Bytes],
    ) -> Result<Reply, Error> {
        let queued = self.reserve_and_prepare(command, args).await;
        let queued = queued.map_err(|error| self.transaction.refuse(Some(command), error))?;
        match &mut self.transaction.state {
            State::Queuing(queue) => queue.push(queued),
            State::Failed(count) => {
                *count += 1;
                (self.transaction.bytes, self.transaction.share) = (0, None);
                self.transaction.footprint = Footprint::default();
            }
            State::Closed => {}
        }
        Ok(QUEUED)
    }

    async fn reserve_and_prepare(
        &mut self,
        command: &Command,
        args: &[Bytes],
    ) -> Result<Queued, Error> {
        while let Err(error) = self.reserve(args) {
            self.await_retry(error).await?;
        }
        loop {
            match self.prepare(command, args).await {
                Err(error) => self.await_retry(error).await?,
                queued => return queued,
            }
        }
    }

    /// Checks what Redis checks when it queues a command. Other errors are replies inside that of `EXEC`.
    async fn prepare(&mut self, command: &Command, args: &[Bytes]) -> Result<Queued, Error> {
        let op = match command.kind {
            Kind::Key(_, data) => match self.parse(args, |args| data.parse(args)).await? {
                // Redis would run the command, so the others must not run without it.
                Err(error) | Ok(Op::GetEx(_, Err(error))) if error.is_over_limit => {
                    return Err(error);
                }
                Ok(op) => op,
                Err(error) => return Ok(Queued::Reply(error.into())),
            },
            Kind::Eval(call) => match self.parse_call(call, args).await {
                Ok(op) => op,
                Err(error) if error.status == 400 && self.is_linearizable() => {
                    return Ok(Queued::Reply(error.into()));
                }
                Err(error) => return Err(error),
            },
            _ if matches!(command.name, "publish" | "time") => {
                let data = torc_redis::Command::find(command.name.as_bytes());
                data.ok_or(KeyError::Internal)?.parse(args)?
            }
            // The reply of `COMMAND` is far larger than its request.
            Kind::Pure(reply) if command.name != "command" => {
                return Ok(Queued::Reply(reply(args).unwrap_or_else(Reply::Error)));
            }
            Kind::Unwatch => return Ok(Queued::Reply(Reply::OK)),
            Kind::Local(_) if command.name == "select" => {
                if integer(&args[0]).ok() != i64::try_from(self.database).ok() {
                    return Err(Error::limit(
                        "a transaction can use only one database, so SELECT inside it must name the current one",
                    ));
                }
                return Ok(Queued::Reply(Reply::OK));
            }
            _ => return Err(Error::limit("Command not allowed inside a transaction")),
        };
        let (bucket, mut keys) = (self.bucket().await?, KeySet::default());
        let work = op.key_count() * ITEM_WORK / 2 + op.value_bytes() / 4;
        let (node, timeout) = (self.keys().clone(), self.request().timeout);
        let add = || {
            keys.add_op(&op);
            self.transaction.footprint.add(&node, &op)
        };
        let fits = node.compute(work, timeout, add).await?;
        bucket.authorize_all(&self.caller, &keys)?;
        bucket.require_transactions()?;
        fits?;
        let op = Arc::new(op);
        self.refuse_early(command.kind, &bucket, keys, &op).await?;
        Ok(Queued::Op(op))
    }

    pub(super) async fn watch(&mut self, args: &[Bytes]) -> Result<Reply, Error> {
        if self.transaction.is_open() {
            return Err(Error::fixed("ERR WATCH inside MULTI is not allowed"));
        }
        let bytes = self.transaction.bytes;
        while let Err(error) = self.add_watches(args).await {
            self.transaction.bytes = bytes;
            let paused = self.await_retry(error).await;
            paused.inspect_err(|_| self.transaction.has_failed_watch = true)?;
        }
        Ok(Reply::OK)
    }

    async fn add_watches(&mut self, args: &[Bytes]) -> Result<(), Error> {
        let _slot = self.admit(Access::Read)?;
        let bucket = self.bucket().await?;
        self.transaction.check_bucket(bucket.id())?;
        let allowance = Allowance::large(self.keys().settings());
        let distinct = |args: &[Bytes]| {
            let mut keys = BTreeSet::new();
            for key in args {
                if keys.len() <= allowance.program.keys && !keys.contains(key) {
                    keys.insert(key.clone());
                }
            }
            keys
        };
        let mut new = self.parse(args, distinct).await?;
        for earlier in &self.transaction.watched {
            new.remove(&earlier.key);
        }
        if self.transaction.watched.len() + new.len() > allowance.program.keys {
            return Err(allowance.too_large(InvalidTransaction::TooManyKeys));
        }
        let new: Vec<_> = new.into_iter().collect();
        if !new.is_empty() {
            self.reserve(&new)?;
        }
        let observed = self
            .keys()
            .observe(self.request_for(new.len()), &bucket, new)
            .await?;
        for watched in &observed {
            self.transaction.footprint.add_key(&watched.key, false);
        }
        self.transaction.watched.extend(observed);
        self.transaction.bucket = Some((self.database, bucket.id()));
        Ok(())
    }

    pub(super) async fn exec(&mut self) -> Result<Reply, Error> {
        if !self.transaction.is_open() {
            return Err(Error::fixed("ERR EXEC without MULTI"));
        }
        let mut transaction = std::mem::take(&mut self.transaction);
        let State::Queuing(queue) = std::mem::take(&mut transaction.state) else {
            return Err(DISCARDED);
        };
        if transaction.has_failed_watch {
            return Ok(Reply::NullArray);
        }
        let (transaction, queue) = (Arc::new(transaction), Arc::<[_]>::from(queue));
        loop {
            match self
                .try_exec(Arc::clone(&transaction), Arc::clone(&queue))
                .await
            {
                Err(error) => self.await_retry(error).await?,
                reply => return reply,
            }
        }
    }

    async fn try_exec(
        &self,
        transaction: Arc<Transaction>,
        queue: Arc<[Queued]>,
    ) -> Result<Reply, Error> {
        let watched = &transaction.watched;
        let (mut ops, mut replies) = (Vec::new(), Vec::new());
        for queued in &*queue {
            match queued {
                Queued::Op(op) => ops.push(op),
                Queued::Reply(reply) => replies.push(reply.clone()),
            }
        }
        if ops.is_empty() && watched.is_empty() {
            return Ok(Reply::Array(replies));
        }
        let count = watched.len() + ops.iter().map(|op| op.key_count()).sum::<usize>();
        let add = |keys: &mut KeySet| {
            for op in &ops {
                keys.add_op(op);
            }
            for earlier in watched {
                keys.add_read(&earlier.key, Need::Metadata);
            }
        };
        let (keys, request) = self.key_set(count, add).await?;
        let _slot = self.admit(Access::of(keys.may_write()))?;
        let bucket = self.bucket().await?;
        let was_recreated = |(database, id)| database == self.database && id != bucket.id();
        if transaction.bucket.is_some_and(was_recreated) {
            return Ok(Reply::NullArray);
        }
        transaction.check_bucket(bucket.id())?;
        if watched.is_empty() && replies.is_empty() && ops.len() <= SHORT_COMMANDS_MAX {
            let ops = ops.into_iter().cloned().collect();
            let run = self.keys().execute_commands(request, &bucket, keys, ops);
            return Ok(Reply::Array(run.await?.0));
        }
        // Other clients may wait for its keys, or for its place in their group.
        let slices = 1 + (queue.len() / COMMANDS_PER_TIME_SLICE) as u32;
        let time_max = self.keys().settings().deadline / 2 * slices;
        let evaluate = move |db: &mut Db<'_>| {
            if transaction
                .watched
                .iter()
                .any(|earlier| earlier.has_changed(db.draft()))
            {
                return Ok(Reply::NullArray);
            }
            let began = Instant::now();
            let reply_to = |queued: &Queued| match queued {
                _ if began.elapsed() > time_max + db.script_time() => Err(KeyError::Busy),
                Queued::Op(op) => Ok(op.apply(db)),
                Queued::Reply(reply) => Ok(reply.clone()),
            };
            queue
                .iter()
                .map(reply_to)
                .collect::<Result<_, _>>()
                .map(Reply::Array)
        };
        Ok(self
            .keys()
            .execute(request, &bucket, keys, evaluate)
            .await?
            .0)
    }
}

impl Transaction {
    fn check_bucket(&self, bucket: BucketId) -> Result<(), Error> {
        if self.bucket.is_none_or(|(_, watched)| watched == bucket) {
            return Ok(());
        }
        Err(Error::limit(
            "keys of another bucket are watched, and a transaction can use only one",
        ))
    }
}

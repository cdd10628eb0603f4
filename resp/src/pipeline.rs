//! Runs consecutive key commands of a pipeline together.
//!
//! In a `linearizable` bucket they become one program, which is stronger than taking effect in order. In an `lww` bucket,
//! writes of different keys run concurrently. Invariant: each command gets the reply that it would get alone. So a
//! program that fails without any effect is repeated command by command.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;
use torc_protocol::transaction::NARROW_KEYS_MAX;
use torc_redis::{Error, Op, Reply};
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::keys::{Access, KeyError, OpenBucket};

use super::commands::{Command, Kind};
use super::session::{SHORT_ARGS_MAX, Session, args_bytes};
use super::stall::Patience;

/// Maximum number of commands in a batch.
const COMMANDS_MAX: usize = 1_024;
/// Maximum memory of a batch, in bytes.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// A command that is larger than this many bytes runs alone.
const COMMAND_BYTES_MAX: usize = BYTES_MAX / 8;
/// A commit writes each key twice. Fewer commands on distinct keys are faster one after the other.
const COMMANDS_MIN: usize = 4;
/// Likewise while more pipelines than this run, because they keep the node busy anyway.
const PIPELINES_MAX: usize = 8;
/// Maximum number of concurrent keys in an `lww` bucket, and of writes of one key among them.
const CONCURRENT_MAX: (usize, usize) = (256, 4);

/// Commands that have been received, and have not run. The first one writes.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// The arguments start with the command's name.
    commands: VecDeque<(&'static Command, Vec<Bytes>)>,
    /// The number of the first commands that must run alone.
    alone: usize,
    bytes: usize,
    share: Option<Share>,
    running: Option<Running>,
}

/// Counts a batch of several commands until it has run.
#[derive(Debug)]
struct Running(Arc<AtomicUsize>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= COMMANDS_MAX || self.bytes + COMMAND_BYTES_MAX > BYTES_MAX
    }

    /// Adds a command, or returns it if it cannot run with others.
    pub(super) fn push(&mut self, session: &Session, args: Vec<Bytes>) -> Option<Vec<Bytes>> {
        let command = Command::find(&args[0]).filter(|_| args.len() <= SHORT_ARGS_MAX);
        let command = command.filter(|command| match command.kind {
            _ if session.missed_database.is_some() => false,
            Kind::Key(_, data) if data.may_block => false,
            Kind::Eval(call) => !call.has_source && session.is_linearizable(),
            Kind::Key(Access::Write, _) => true,
            Kind::Key(Access::Read, _) => self.len() > 0 && session.is_linearizable(),
            _ => false,
        });
        let Some(command) = command else {
            return Some(args);
        };
        let bytes = args_bytes(&args);
        let total = self.bytes + bytes;
        if bytes > COMMAND_BYTES_MAX
            || (total > SMALL && !session.keys().memory().widen(&mut self.share, total))
        {
            return Some(args);
        }
        self.bytes = total;
        self.commands.push_back((command, args));
        None
    }

    /// Parses the first commands, up to one that is invalid.
    fn ops(&self, session: &Session) -> impl Iterator<Item = Op> {
        self.commands.iter().map_while(|(command, args)| {
            command.check_arity(&args[1..]).ok()?;
            match command.kind {
                Kind::Key(_, data) => data.parse(&args[1..]).ok(),
                Kind::Eval(call) => session.parse_known_call(call, &args[1..]),
                _ => None,
            }
        })
    }
}

impl Session {
    /// Runs and removes the first commands of a batch, at least one, and returns them with their replies.
    pub(super) async fn run_batch(&mut self, batch: &mut Batch) -> Vec<(&'static Command, Reply)> {
        let (began, mut replies) = (Instant::now(), Vec::new());
        self.patience = Patience::Write;
        // A rate limit refuses bursts.
        if batch.len() > 1 && batch.alone == 0 && !self.keys().limits_rate(&self.caller) {
            batch.running.get_or_insert_with(|| {
                self.shared.pipelines.fetch_add(1, Ordering::Relaxed);
                Running(Arc::clone(&self.shared.pipelines))
            });
            if let Ok(_slot) = self.admit(Access::Write)
                && let Ok(bucket) = self.bucket().await
            {
                replies = if bucket.supports_conditions() {
                    Box::pin(self.run_as_program(&bucket, batch)).await
                } else {
                    Box::pin(self.run_concurrently(&bucket, batch)).await
                };
            }
        }
        let commands = batch
            .commands
            .drain(..replies.len())
            .map(|(command, _)| command);
        let mut done: Vec<_> = commands.zip(replies).collect();
        for (command, reply) in &done {
            self.record(Some(command), reply, Some(began));
        }
        if done.is_empty()
            && let Some((command, args)) = batch.commands.pop_front()
        {
            batch.alone = batch.alone.saturating_sub(1);
            self.begin_attempt();
            done.push((command, self.execute(&args).await));
        }
        if batch.commands.is_empty() {
            (batch.bytes, batch.share, batch.running) = (0, None, None);
            batch.commands.shrink_to(COMMANDS_MIN);
        }
        done
    }

    /// Returns no replies if the commands are to run alone.
    async fn run_as_program(&self, bucket: &OpenBucket, batch: &mut Batch) -> Vec<Reply> {
        let (mut keys, mut ops) = (self.empty_key_set(), Vec::new());
        for op in batch.ops(self) {
            // More keys would be no faster, and other clients would wait longer for them.
            if keys.count() + op.key_count() > NARROW_KEYS_MAX {
                break;
            }
            keys.add_op(&op);
            ops.push(Arc::new(op));
        }
        let count = ops.len();
        let is_crowded = self.shared.pipelines.load(Ordering::Relaxed) > PIPELINES_MAX;
        if count < 2 || (2 * keys.count() > count && (count < COMMANDS_MIN || is_crowded)) {
            batch.alone = count;
            return Vec::new();
        }
        match self
            .keys()
            .execute_commands(self.request(), bucket, keys, ops.into())
            .await
        {
            Ok((replies, _)) => replies,
            Err(error) if matches!(error, KeyError::Internal) || error.may_have_applied() => {
                let unknown = Error::from(error);
                let reply = |(command, _): &(&Command, _)| match command.access() {
                    Some(Access::Read) => {
                        Error::try_again(503, "the writes around it in the pipeline have failed")
                            .into()
                    }
                    _ => unknown.clone().into(),
                };
                batch.commands.iter().take(count).map(reply).collect()
            }
            Err(error) => {
                // The client may have left during the attempt, and its token may end during the pause.
                let error = Error::from(error);
                if error.is_transient()
                    && let Err(error) = self.await_retry(error).await
                {
                    if !error.is_transient() || self.stall.check_closing().await {
                        return vec![error.into(); count];
                    }
                    self.on_failure(&error);
                }
                batch.alone = count;
                Vec::new()
            }
        }
    }

    /// Runs the first writes of single keys. Those of one key run in order.
    async fn run_concurrently(&mut self, bucket: &OpenBucket, batch: &Batch) -> Vec<Reply> {
        let keys_max = self.keys().concurrency(CONCURRENT_MAX.0);
        let mut by_key = BTreeMap::<Bytes, Vec<(usize, Op)>>::new();
        for (index, op) in batch.ops(self).enumerate() {
            let key = match &op {
                Op::Set(set) => &set.key,
                Op::Delete(keys) if keys.len() == 1 => &keys[0],
                _ => break,
            };
            let is_full = by_key.get(key).map_or(by_key.len() >= keys_max, |ops| {
                ops.len() >= CONCURRENT_MAX.1
            });
            if is_full {
                break;
            }
            by_key.entry(key.clone()).or_default().push((index, op));
        }
        if by_key.len() > 1 {
            self.patience = Patience::Concurrent;
        }
        let session = &*self;
        let run_in_order = |ops: Vec<(usize, Op)>| async move {
            let mut replies = Vec::new();
            for (index, op) in ops {
                let result = session.run_admitted(bucket, op).await;
                replies.push((index, result.unwrap_or_else(Reply::Error)));
            }
            replies
        };
        let all = join_all(by_key.into_values().map(run_in_order)).await;
        let mut replies: Vec<_> = all.into_iter().flatten().collect();
        replies.sort_unstable_by_key(|(index, _)| *index);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }
}

//! Makes phpredis raise an exception when torc refuses a transaction.
//!
//! phpredis raises no error that is the reply of `EXEC`, but it does raise one that takes the place of `QUEUED`. It cannot
//! be told from node-redis, redigo and others. Invariant: a client that looks like it gets further errors, and never
//! fewer than any other client. In particular, a failed `EXEC` always gets an error.

use torc_protocol::client::ClientError;
use torc_redis::{Error, Guard, Op, Protocol, Reply, Set};

use super::commands::Kind;
use super::error::{is_limit, is_torc_failure, not_written};
use super::execute::put;
use super::session::Session;
use crate::service::keys::{Access, OpenBucket};

/// Bounds the copies of an error that a connection queues.
const COPIES_MAX: usize = 10_000;

/// A transaction of a client that may be phpredis.
#[derive(Debug, Default)]
pub(super) struct PhpTransaction {
    /// Whether the client has sent a command without waiting for the last reply.
    pub(super) is_pipelined: bool,
    queued: usize,
    refusal: Option<Error>,
}

/// The error of an `EXEC`, after which phpredis 5 still waits for the reply of each command.
#[derive(Debug)]
pub(super) struct ExecFailure {
    pub(super) error: Error,
    pub(super) copies: usize,
}

/// After an exception, phpredis can stay in `MULTI`, or leave replies unread. Laravel replaces a connection whose
/// error has the words "went away".
fn mark(mut error: Error) -> Error {
    if !error.is_unknown() {
        error.text += "; the transaction went away";
    }
    error
}

impl PhpTransaction {
    /// Once a command is refused, so are all that follow. With `QUEUED`, the later calls of a program that has caught
    /// the exception would seem to succeed.
    fn on_queued(&mut self, reply: Reply) -> Reply {
        match (&self.refusal, reply) {
            (Some(refusal), _) => refusal.clone().into(),
            (None, Reply::Error(error)) if is_torc_failure(&error) => {
                self.refusal.insert(mark(error)).clone().into()
            }
            (None, reply) => {
                self.queued += usize::from(!matches!(reply, Reply::Error(_)));
                reply
            }
        }
    }

    fn on_exec(self, reply: Reply) -> (Reply, Option<Box<ExecFailure>>) {
        match (self.refusal, reply) {
            (Some(refusal), _) => (refusal.into(), None),
            (None, Reply::Error(error)) if self.is_pipelined && is_torc_failure(&error) => {
                (mark(error).into(), None)
            }
            // After other errors, programs pause and then repeat the transaction, which needs the connection.
            (None, Reply::Error(error)) if is_limit(&error) && self.queued > 0 => {
                let copies = self.queued.min(COPIES_MAX);
                let failure = ExecFailure { error, copies };
                (failure.error.clone().into(), Some(Box::new(failure)))
            }
            (None, reply) => (reply, None),
        }
    }
}

impl Session {
    /// Adapts the reply of the command that has just run. `is_php_multi` tells that it was `MULTI`, spelled and encoded
    /// as by phpredis.
    pub(super) fn adapt_to_phpredis(
        &mut self,
        kind: Kind,
        is_php_multi: bool,
        reply: Reply,
    ) -> Reply {
        if !self.transaction.is_open() {
            let (reply, failure) = match (self.php_transaction.take(), kind) {
                (Some(transaction), Kind::Exec) => transaction.on_exec(reply),
                _ => (reply, None),
            };
            self.exec_failure = failure;
            return reply;
        }
        match (&mut self.php_transaction, kind, &reply) {
            (_, Kind::Multi, Reply::Status(_)) => {
                let is_unnamed = self.protocol == Protocol::Resp2 && self.client.library.is_empty();
                let is_alike = is_unnamed && is_php_multi && !self.muting.is_active();
                self.php_transaction = is_alike.then(Default::default);
                reply
            }
            (None, ..) | (_, Kind::Quit, _) => reply,
            (Some(transaction), ..) => transaction.on_queued(reply),
        }
    }

    /// Refuses a write that would make `EXEC` fail, if the client waits for its `QUEUED`. For a failure at `EXEC`,
    /// phpredis 6 only returns false, which Laravel's cache ignores. Only `SET` is checked against the quota, because a
    /// later command may shrink a collection again.
    pub(super) async fn refuse_early(
        &self,
        kind: Kind,
        bucket: &OpenBucket,
        op: &Op,
    ) -> Result<(), Error> {
        let waits = self
            .php_transaction
            .as_ref()
            .is_some_and(|it| !it.is_pipelined);
        if !waits || !matches!(kind, Kind::Key(Access::Write, _)) {
            return Ok(());
        }
        if bucket.is_read_only() {
            return Err(not_written(ClientError::ReadOnly));
        }
        if let Op::Set(
            set @ Set {
                guard: Guard::Always,
                ..
            },
        ) = op
        {
            let (key, change, options) = put(set.clone());
            let write = bucket.prepare(key, change, options)?;
            self.keys()
                .check_quota(self.request(), bucket, [&write])
                .await?;
        }
        Ok(())
    }
}

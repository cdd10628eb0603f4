//! Makes phpredis raise an exception when torc refuses a transaction.
//!
//! phpredis raises no error that is the reply of `EXEC`, but it does raise one that takes the place of `QUEUED`. It cannot
//! be told from node-redis, redigo and others. Invariant: a client that looks like it gets further errors, and never
//! fewer than any other client. In particular, a failed `EXEC` always gets an error.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_redis::{Error, Op, Protocol, Reply};

use super::commands::{Command, Kind};
use super::error::{is_torc_failure, not_written};
use super::session::Session;
use crate::service::keys::{Access, KeySet, OpenBucket};

/// A client that queues a further command this long after a refusal has not ended its transaction, and never will.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// A transaction of a client that may be phpredis.
#[derive(Debug, Default)]
pub(super) struct PhpTransaction {
    /// Whether the client has sent a command without waiting for the last reply.
    pub(super) is_pipelined: bool,
    /// The first error that Redis would not have had, and its time.
    refusal: Option<(Error, Instant)>,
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
            (Some((refusal, _)), _) => refusal.clone().into(),
            (None, Reply::Error(error)) if is_torc_failure(&error) => {
                let (refusal, _) = self.refusal.insert((mark(error), Instant::now()));
                refusal.clone().into()
            }
            (None, reply) => reply,
        }
    }

    fn on_exec(self, reply: Reply) -> Reply {
        match (self.refusal, reply) {
            (Some((refusal, _)), _) => refusal.into(),
            (None, Reply::Error(error)) if self.is_pipelined && is_torc_failure(&error) => {
                mark(error).into()
            }
            (None, reply) => reply,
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
            return match (self.php_transaction.take(), kind) {
                (Some(transaction), Kind::Exec) => transaction.on_exec(reply),
                _ => reply,
            };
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

    /// Returns whether the connection is to close in place of this command, which gets phpredis out of `MULTI`. It
    /// connects again without `SELECT`, so it must have been using database 0.
    pub(super) fn is_stuck_in_multi(&self, command: Option<&Command>) -> bool {
        let Some(PhpTransaction {
            is_pipelined: false,
            refusal: Some((_, refused_at)),
        }) = &self.php_transaction
        else {
            return false;
        };
        let ends_it = command.is_some_and(|it| {
            matches!(
                it.kind,
                Kind::Exec | Kind::Discard | Kind::Reset | Kind::Quit
            )
        });
        self.database == 0 && !ends_it && refused_at.elapsed() > STUCK_AFTER
    }

    /// Refuses a write to a read-only bucket, or one that adds to a full bucket, if the client waits for its `QUEUED`.
    /// For a failure at `EXEC`, phpredis 5 waits for its timeout, and phpredis 6 only returns false.
    pub(super) async fn refuse_early(
        &self,
        kind: Kind,
        bucket: &OpenBucket,
        keys: KeySet,
        op: &Arc<Op>,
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
        Ok(self
            .keys()
            .check_space(self.request(), bucket, keys, Arc::clone(op))
            .await?)
    }
}

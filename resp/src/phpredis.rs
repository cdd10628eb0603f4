//! Makes phpredis raise an exception when torc refuses a transaction.
//!
//! phpredis raises no error that is the reply of `EXEC`, and it cannot be told from node-redis, redigo and others.
//! Invariant: a failed `EXEC` gets a plain error from every client's point of view. Only the replies that would be
//! `QUEUED` differ for a client that looks like phpredis.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_redis::args::is;
use torc_redis::{Error, Op, Protocol, Reply};
use torc_shell::service::keys::{Access, KeySet, OpenBucket};

use super::commands::{Command, Kind};
use super::error::{is_torc_failure, not_written};
use super::session::Session;
use super::transaction::{DISCARDED, QUEUED, discarded_for};

/// A client that queues a further command this long after a refusal has not ended its transaction, and never will.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How long that command waits before its connection closes. phpredis connects again only if it is already reading then.
pub(super) const CLOSE_DELAY: Duration = Duration::from_millis(500);
/// phpredis reads at most this much of a line in place of `QUEUED`, and takes the rest for the next line.
const QUEUED_LINE_BYTES: usize = 4094;
/// It reads up to 253 bytes of that next line. Aiming at their middle allows for small changes of both buffers.
const EXEC_LINE_BYTES: usize = 128;
/// The commands that torc lacks, and that an application can queue in Redis 8.8.
#[rustfmt::skip]
const MISSING_COMMANDS: &[&str] = &[
    "acl", "arcount", "ardel", "ardelrange", "arget", "argetrange", "argrep", "arinfo", "arinsert", "arlastitems",
    "arlen", "armget", "armset", "arnext", "arop", "arring", "arscan", "arseek", "arset", "bgrewriteaof", "bgsave",
    "cluster", "debug", "dump", "failover", "fcall", "fcall_ro", "function", "geoadd", "geodist", "geohash", "geopos",
    "georadius", "georadius_ro", "georadiusbymember", "georadiusbymember_ro", "geosearch", "geosearchstore",
    "hexpire", "hexpireat", "hexpiretime", "hgetdel", "hgetex", "hotkeys", "hpersist", "hpexpire", "hpexpireat",
    "hpexpiretime", "hpttl", "hsetex", "httl", "increx", "lastsave", "latency", "lcs", "lolwut", "memory", "migrate",
    "module", "move", "msetex", "object", "pfadd", "pfcount", "pfmerge", "randomkey", "replicaof", "restore",
    "slaveof", "slowlog", "spublish", "swapdb", "vadd", "vcard", "vdim", "vemb", "vgetattr", "vinfo", "vismember",
    "vlinks", "vrandmember", "vrange", "vrem", "vsetattr", "vsim", "waitaof", "xackdel", "xcfgset", "xdelex", "xnack",
];

/// What matters here about the name of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    /// `MULTI`, spelled and encoded as by phpredis.
    PhpMulti,
    /// One of [`MISSING_COMMANDS`], or the command of a module, such as `JSON.SET`.
    Missing,
    Other,
}

impl Name {
    pub(super) fn of(name: &[u8], command: Option<&Command>, was_inline: bool) -> Self {
        match command {
            Some(_) if name == b"MULTI" && !was_inline => Self::PhpMulti,
            None if name.contains(&b'.') => Self::Missing,
            None if MISSING_COMMANDS.iter().any(|it| is(name, it)) => Self::Missing,
            _ => Self::Other,
        }
    }
}

/// Returns the last `QUEUED` of a pipelined transaction, given the reply of its `EXEC`.
///
/// If that has failed, the line is so long that phpredis reads it as two: `QUEUED`, and the header of an array with one
/// item. That item is the error of `EXEC`, which it then raises. For other clients, the line is one simple string.
pub(super) fn last_queued(exec: &Reply) -> Reply {
    match exec {
        // `DISCARDED` follows an error in place of `QUEUED`, as with Redis.
        Reply::Error(error) if error.text != DISCARDED.text => {
            let width = QUEUED_LINE_BYTES + EXEC_LINE_BYTES;
            Reply::Line(format!("{:width$}1", "QUEUED"))
        }
        _ => QUEUED,
    }
}

/// A transaction of a client that may be phpredis.
#[derive(Debug)]
pub(super) struct PhpTransaction {
    /// Whether `MULTI` was part of a pipeline.
    pub(super) is_pipelined: bool,
    /// The first error that Redis would not have had, or a denial in a pipeline, and its time.
    refusal: Option<(Error, Instant)>,
}

/// After an exception for a queued command, phpredis stays in `MULTI`. Laravel replaces a connection whose error has the
/// words "went away".
fn mark(mut error: Error) -> Error {
    error.text += "; the transaction went away";
    error
}

impl PhpTransaction {
    /// In a pipeline, a refusal waits for `EXEC`: after an error in place of `QUEUED`, phpredis 6 would leave the
    /// further replies unread, and return them from later calls.
    ///
    /// Otherwise, once a command is refused, so are all that follow. With `QUEUED`, the later calls of a program that has
    /// caught the exception would seem to succeed.
    fn on_queued(&mut self, name: Name, reply: Reply) -> Reply {
        if self.refusal.is_none() {
            let error = match (reply, self.is_pipelined) {
                (Reply::Error(error), false) if is_torc_failure(&error) => mark(error),
                (Reply::Error(error), true) if is_torc_failure(&error) || error.is_denial => error,
                // phpredis does not raise the code `ERR`.
                (Reply::Error(error), true) if name == Name::Missing => discarded_for(&error),
                (reply, _) => return reply,
            };
            self.refusal = Some((error, Instant::now()));
        }
        match &self.refusal {
            Some((refusal, _)) if !self.is_pipelined => refusal.clone().into(),
            _ => QUEUED,
        }
    }

    fn on_exec(self, reply: Reply) -> Reply {
        self.refusal.map_or(reply, |(refusal, _)| refusal.into())
    }
}

impl Session {
    /// Adapts the reply of the command that has just run. `is_pipelined` tells that it has not come alone.
    pub(super) fn adapt_to_phpredis(
        &mut self,
        command: Option<&Command>,
        name: Name,
        is_pipelined: bool,
        reply: Reply,
    ) -> Reply {
        let kind = command.map(|it| it.kind);
        if !self.transaction.is_open() {
            return match (self.php_transaction.take(), kind) {
                (Some(transaction), Some(Kind::Exec)) => transaction.on_exec(reply),
                _ => reply,
            };
        }
        match (&mut self.php_transaction, kind, &reply) {
            (_, Some(Kind::Multi), Reply::Status(_)) => {
                let is_unnamed = self.protocol == Protocol::Resp2 && self.client.library.is_empty();
                let is_alike = is_unnamed && name == Name::PhpMulti && !self.muting.is_active();
                self.php_transaction = is_alike.then_some(PhpTransaction {
                    is_pipelined,
                    refusal: None,
                });
                reply
            }
            (None, ..) | (_, Some(Kind::Quit), _) => reply,
            // phpredis never waits for `MULTI` and then sends several commands. Predis does.
            (Some(it), ..) if is_pipelined && !it.is_pipelined && it.refusal.is_none() => {
                self.php_transaction = None;
                reply
            }
            (Some(transaction), ..) => transaction.on_queued(name, reply),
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

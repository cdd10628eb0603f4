//! Reports a transaction's failure in the only way that phpredis handles.
//!
//! After a refused command it stays in `MULTI`, and its later calls seem to succeed. After an error in reply to `EXEC`
//! it waits for the commands' replies or, in a pipeline, reports success. So a client that looks like it gets `QUEUED`
//! for a command that only torc would refuse, and then the error inside the reply of `EXEC`.

use torc_redis::{Error, Protocol, Reply};

use super::commands::Kind;
use super::session::Session;
use super::transaction::DISCARDED;

/// Bounds the reply of `EXEC`. Each further command of a failed transaction gets the error at once.
const COMMANDS_MAX: usize = 200_000;

/// A transaction of such a client.
#[derive(Debug, Default)]
pub(super) struct PhpTransaction {
    /// The number of `QUEUED` replies.
    queued: usize,
    refusal: Option<Error>,
}

/// Returns whether Redis would not have failed like this, and waiting does not help.
fn is_limit(error: &Error) -> bool {
    // The statuses are those of `WRONGDB` and `READONLY`.
    error.is_over_limit || error.is_out_of_space() || matches!(error.status, 409 | 423)
}

impl PhpTransaction {
    fn on_queued(&mut self, reply: Reply) -> Reply {
        match reply {
            Reply::Error(error) if is_limit(&error) || error.is_transient() => {
                self.refusal.get_or_insert(error);
            }
            Reply::Error(_) => return reply,
            _ => {}
        }
        if let Some(error) = self
            .refusal
            .as_ref()
            .filter(|_| self.queued >= COMMANDS_MAX)
        {
            return error.clone().into();
        }
        self.queued += 1;
        Reply::Status("QUEUED")
    }

    fn on_exec(self, reply: Reply) -> Reply {
        match (self.refusal, reply) {
            // Programs repeat a transaction if this is the reply of `EXEC`.
            (None, Reply::Error(error)) if !is_limit(&error) || self.queued == 0 => error.into(),
            (Some(error), _) | (None, Reply::Error(error)) => {
                // phpredis raises the last error, and other clients the first.
                let mut replies = vec![error.clone().into()];
                replies.resize(self.queued - 1, DISCARDED.into());
                replies.push(error.into());
                Reply::Array(replies)
            }
            (None, reply) => reply,
        }
    }
}

impl Session {
    /// Adapts the reply of the command that has just run. `name` is spelled as the client did.
    pub(super) fn adapt_to_phpredis(&mut self, name: &[u8], kind: Kind, reply: Reply) -> Reply {
        if !self.transaction.is_open() {
            return match (self.php_transaction.take(), kind) {
                (Some(transaction), Kind::Exec) => transaction.on_exec(reply),
                _ => reply,
            };
        }
        match (&mut self.php_transaction, kind, &reply) {
            (_, Kind::Multi, Reply::Status(_)) => {
                let is_unnamed = self.protocol == Protocol::Resp2 && self.client.library.is_empty();
                self.php_transaction = (is_unnamed && name == b"MULTI").then(Default::default);
                reply
            }
            (None, ..) | (_, Kind::Quit, _) => reply,
            (Some(transaction), ..) => transaction.on_queued(reply),
        }
    }
}

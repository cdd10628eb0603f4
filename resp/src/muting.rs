//! `CLIENT REPLY`, which turns a connection's replies off.
//!
//! Invariant: the client can count its replies. So, unlike in Redis, the command takes effect at once inside `MULTI` too.

use bytes::Bytes;
use torc_redis::args::is;
use torc_redis::{Error, Reply};

use super::error::{is_torc_failure, without_resend};

#[derive(Debug, Default)]
pub(super) enum Muting {
    #[default]
    None,
    /// This many replies are dropped.
    Skip(u8),
    /// All replies are dropped. The first failure that Redis would not have had is kept for `CLIENT REPLY ON`.
    All(Option<Box<Error>>),
}

impl Muting {
    /// Runs `CLIENT REPLY` with these arguments. Its own reply must pass through [`Self::filter`] too.
    pub(super) fn change(&mut self, args: &[Bytes]) -> Result<Reply, Error> {
        let [mode] = args else {
            return Err(Error::arity("client|reply"));
        };
        if is(mode, "on") {
            if let Self::All(Some(failure)) = std::mem::take(self) {
                return Err(*failure);
            }
        } else if !is(mode, "off") && !is(mode, "skip") {
            return Err(Error::SYNTAX);
        } else if !self.mutes_all() {
            *self = if is(mode, "off") {
                Self::All(None)
            } else {
                Self::Skip(2)
            };
        }
        Ok(Reply::OK)
    }

    pub(super) fn mutes_all(&self) -> bool {
        matches!(self, Self::All(_))
    }

    pub(super) fn is_active(&self) -> bool {
        !matches!(self, Self::None)
    }

    /// Returns the next command's reply if it is to be sent. The confirmation of a subscription always is.
    pub(super) fn filter(&mut self, reply: Reply) -> Option<Reply> {
        match (&mut *self, &reply) {
            (Self::None, _) => return Some(reply),
            (Self::Skip(1), _) => *self = Self::None,
            (Self::Skip(count), _) => *count -= 1,
            (Self::All(failure @ None), Reply::Error(error)) if is_torc_failure(error) => {
                let mut error = without_resend(error);
                error.text += " (for a command whose reply was off)";
                *failure = Some(Box::new(error));
            }
            (Self::All(_), _) => {}
        }
        matches!(reply, Reply::Push(_)).then_some(reply)
    }
}

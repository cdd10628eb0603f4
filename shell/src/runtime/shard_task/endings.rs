//! Ends the requests whose client has left, or whose token was revoked or has expired.
//!
//! A request is withdrawn again at each check, because its abort may have found no majority.

use std::collections::BTreeSet;

use torc_protocol::shard_io::Input;
use torc_protocol::time::Now;

use super::Task;

/// Interval between checks, in microseconds. Most requests end sooner by themselves.
const POLL_INTERVAL: u64 = 250_000;

impl Task {
    pub(super) fn end_unwanted(&mut self, now: Now) {
        if now.mono.since(self.looked) < POLL_INTERVAL {
            return;
        }
        self.looked = now.mono;
        let closed = self.waiting.extract_if(|_, it| it.reply.is_closed());
        for id in closed.map(|(id, _)| id).collect::<Vec<_>>() {
            self.handle(now, Input::Cancel(id));
        }
        let abandoned: BTreeSet<_> = self
            .waiting
            .iter()
            .filter(|(_, it)| it.signals.as_ref().is_some_and(|it| it.is_abandoned()))
            .map(|(&id, _)| id)
            .collect();
        if !abandoned.is_empty() {
            self.handle(now, Input::Abandoned(abandoned));
        }
        self.withdraw_revoked(now);
    }

    pub(super) fn withdraw_revoked(&mut self, now: Now) {
        let tokens = self.tools.handle.tokens();
        let revoked: BTreeSet<_> = self
            .waiting
            .iter()
            .filter(|(_, it)| it.token.is_some_and(|it| tokens.has_ended(&it, now.wall)))
            .map(|(&id, _)| id)
            .collect();
        drop(tokens);
        if !revoked.is_empty() {
            self.handle(now, Input::Withdraw(revoked));
        }
    }
}

//! Frees sessions whose messages were lost in a cut or a restart. Until they time out, they hold all the slots.

use super::session::Flow;
use super::{AntiEntropy, Purpose};
use crate::shard::local::LocalCx;
use crate::types::time::SECOND;
use crate::wire::message::OpId;
use crate::wire::sync::SyncAsk;

/// A request is repeated after this many microseconds without a response.
const RESEND_AFTER: u64 = 2 * SECOND;

impl AntiEntropy {
    /// Ends the sessions with dead peers, and repeats the requests of comparisons with silent ones.
    pub(super) fn check_silent_peers(&mut self, cx: &mut LocalCx<'_>) {
        let ids: Vec<OpId> = self.sessions.keys().copied().collect();
        for id in ids {
            self.drive(cx, id, |session, cx| {
                let compares = matches!(
                    session.purpose,
                    Purpose::Compare | Purpose::CatchUp | Purpose::Audit
                );
                let is_silent = session.in_flight().is_some()
                    && cx.local.now.mono.since(session.sent) >= RESEND_AFTER;
                // A transfer or a rebuild has more to lose, so it goes on while the peer responds.
                if (compares || is_silent) && cx.local.topo.dead.contains(&session.addressee()) {
                    return Flow::Failed("timeout");
                }
                // Records are not requested twice, because the link may only be slow. A repeated `Verified` would
                // carry its first age, and so date the comparison too late.
                let may_repeat = session.in_flight().is_some_and(|ask| {
                    !matches!(
                        ask,
                        SyncAsk::Pull { .. }
                            | SyncAsk::Vote { .. }
                            | SyncAsk::Page { .. }
                            | SyncAsk::Push { .. }
                            | SyncAsk::Verified { .. }
                    )
                });
                if compares && may_repeat && is_silent {
                    session.send(cx);
                }
                Flow::Going
            });
        }
    }
}

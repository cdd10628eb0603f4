//! The client that waits for an operation.

use crate::io::client::{ClientReply, RequestId};
use crate::io::shard::Event;
use crate::shard::coordinator::OpCx;
use crate::shard::effects::{Notice, RequestHeader};
use crate::types::time::Mono;

/// The client request behind an operation, and its start time.
#[derive(Debug)]
pub(crate) struct Caller {
    /// `None` once the response is sent.
    pub(crate) request: Option<RequestId>,
    pub(crate) started: Mono,
    /// `put`, `delete`, `prepare`, `store`, `get`, `watch`, `verify`, `list`.
    pub(crate) op: &'static str,
    /// The replicas differed, and were repaired before the response.
    pub(crate) mended: bool,
}

impl Caller {
    /// Sends the response. Later calls do nothing.
    pub(crate) fn answer(
        &mut self,
        cx: &mut OpCx<'_>,
        ask: &RequestHeader,
        required: u8,
        reply: ClientReply,
    ) {
        let Some(request) = self.request.take() else {
            return;
        };
        let outcome = outcome_of(&reply);
        let micros = cx.now.mono.since(self.started);
        cx.fx.event(Event::Coordinated {
            op: self.op,
            required,
            outcome,
            micros,
            trace: ask.trace.clone(),
        });
        // During a ring change new replicas lack data. Throttling the transfer for such reads would cause more of them.
        let is_measure = !(self.mended && cx.topo.is_moving());
        if is_measure
            && matches!(
                self.op,
                "put" | "delete" | "get" | "store" | "prepare" | "update"
            )
        {
            match outcome {
                "ok" => cx.fx.notify(Notice::ClientLatency(micros)),
                "quorum" | "overloaded" => cx.fx.notify(Notice::ClientLatency(u64::MAX)),
                _ => {}
            }
        }
        cx.fx.reply(request, reply);
    }
}

fn outcome_of(reply: &ClientReply) -> &'static str {
    use crate::io::client::ClientError as E;
    match reply {
        ClientReply::Failed(error) => match error {
            E::Quorum { .. } | E::Refused { .. } => "quorum",
            E::Unavailable { .. } => "unavailable",
            E::QuorumTooLarge { .. }
            | E::Mode
            | E::NoBucket
            | E::NotFinalized(_)
            | E::ContextFromFuture
            | E::NotOrdered => "invalid",
            E::DiskFull { .. } => "disk_full",
            E::TooManySiblings => "too_many_siblings",
            E::ClockDrift => "clock",
            E::Overloaded => "overloaded",
            E::NotReady | E::Indexing { .. } => "not_ready",
        },
        ClientReply::Stored { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Updated(_)
        | ClientReply::Found { .. }
        | ClientReply::Verified { .. }
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Listed { .. } => "ok",
    }
}

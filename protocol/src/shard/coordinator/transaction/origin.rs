//! The origin's part in a delegated program: it consents to the home's attempts, and takes the program back if the home fails.
//!
//! Invariant: at most one attempt that may commit the program has consent. The origin neither consents to another nor
//! takes the program back before the home or the primary has said that this one will never commit.

use bytes::Bytes;
use torc_ring::{NodeId, Token};

use super::task::{TaskCx, Wake};
use super::work::{Job, home_timeout};
use crate::conflict::register::{Action, Decision, Outcome, Tags, TxnReply, TxnRequest, Update};
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::ProgramOutput;
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::intent::{INQUIRY_TIMEOUT, OVERTIME_PAUSE};
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::time::Mono;
use crate::wire::Blob;
use crate::wire::delegation::{Delegation, HomeRequest, HomeRequestKind, Offer};
use crate::wire::message::RequestKind;
use crate::wire::register::ProposerRequest;

/// A program on its way to its home.
#[derive(Debug)]
pub(crate) struct Delegated {
    pub(crate) job: Job,
    pub(crate) encoded: Bytes,
    /// The tokens of its keys.
    pub(crate) keys: Vec<Token>,
    pub(crate) label: Token,
    pub(crate) home: NodeId,
}

struct Exchange<'a> {
    task: &'a TaskCx,
    program: Delegated,
    /// The attempt that has consent, until its outcome is known.
    open: Option<Offer>,
    /// The timestamp of the last attempt with a verdict. A long offer can arrive after that.
    judged: Hlc,
    output: Option<Blob>,
    /// It consents to no further attempt.
    is_closed: bool,
}

/// Answers the program's member, or has it run on this shard.
pub(crate) async fn run(task: TaskCx, program: Delegated) {
    let member = program.job.member;
    let mut exchange = Exchange {
        task: &task,
        program,
        open: None,
        judged: Hlc(0),
        output: None,
        is_closed: false,
    };
    let has_timed_out = exchange.wait_for_home().await;
    let is_repeated_by_caller = has_timed_out && exchange.program.job.overtime > 0;
    if task.has(Mutant::TakenBackWithoutAbort) {
        exchange.open = None;
    }
    if let Some(has_committed) = exchange.inquire().await {
        exchange.on_outcome(has_committed);
    }
    task.cancel_calls();
    let reply = match (exchange.output, exchange.open) {
        (Some(Blob(output)), _) => Some(ClientReply::Executed(ProgramOutput::new(output))),
        (None, Some(_)) => Some(ClientReply::Failed(ClientError::Quorum {
            required: 1,
            received: 0,
            maybe_applied: true,
        })),
        (None, None) => None,
    };
    task.with(|cx, task| {
        let step = if reply.is_some() {
            "delegated"
        } else {
            "taken_back"
        };
        cx.fx.event(Event::Consensus { step });
        // The client may have left during the wait. A caller with overtime checks that before it tries again.
        let not_written = ClientReply::Failed(ClientError::Contended {
            maybe_applied: false,
        });
        let reply = reply.or(is_repeated_by_caller.then_some(not_written));
        task.actions.members.push((member, reply));
    });
}

impl Exchange<'_> {
    /// Returns whether the wait has timed out.
    async fn wait_for_home(&mut self) -> bool {
        let Delegated {
            ref job,
            label,
            home,
            ..
        } = self.program;
        let kind = HomeRequestKind::Run {
            program: Blob(std::mem::take(&mut self.program.encoded)),
            overtime: job.overtime,
        };
        let deadline = job.deadline;
        self.task.with(|cx, task| {
            let header = RequestHeader {
                deadline,
                ..task.header.request.clone()
            };
            let request = HomeRequest {
                bucket: task.header.bucket,
                token: label,
                kind,
            };
            cx.fx
                .request(cx.now, home, &header, RequestKind::Home(Box::new(request)));
        });
        let wait_from = |now: Mono| now.plus(home_timeout(deadline.since(now)));
        let (mut until, mut has_consented) = (wait_from(self.task.now()), false);
        while !self.is_closed {
            // An abort would cost all members of the group their attempt.
            if self.open.is_some() && !has_consented {
                (until, has_consented) = (wait_from(self.task.now()), true);
            }
            if matches!(self.next(until).await, Some(Wake::Timer)) {
                self.task
                    .with(|_, task| task.shared.busy.remove_label(label));
                self.is_closed = true;
            }
        }
        self.task.now() >= until
    }

    /// Handles the next event, or returns it if it is the timer or the result of a call.
    async fn next(&mut self, until: Mono) -> Option<Wake> {
        self.task.with(|cx, task| task.header.arm(cx, until));
        match self.task.next().await {
            Wake::Message(from, message) => {
                // After a pause of this node, an offer can arrive before the timer fires.
                self.is_closed |= self.task.now() >= until;
                self.on_message(from, *message);
            }
            Wake::Withdrawn(_) => self.is_closed = true,
            other => return Some(other),
        }
        None
    }

    fn on_message(&mut self, from: NodeId, message: Delegation) {
        let open = self.open.as_ref().map(|offer| offer.id);
        if let Delegation::Verdict { id, .. } = message {
            self.judged = self.judged.max(id.version.hlc);
        }
        match message {
            Delegation::Offer(offer)
                if open != Some(offer.id) && offer.id.version.hlc > self.judged =>
            {
                let is_given = !self.is_closed && open.is_none();
                let (attempt, op) = (offer.id.version.hlc, self.task.id());
                let consent = Delegation::Consent {
                    attempt,
                    op,
                    is_given,
                };
                self.task
                    .with(|cx, _| cx.tell((from, offer.group), consent));
                if is_given {
                    self.open = Some(offer);
                }
            }
            Delegation::Verdict {
                id,
                has_committed,
                label,
                ..
            } if open == Some(id) => {
                if let Some(label) = label {
                    let keys = &self.program.keys;
                    self.task
                        .with(|cx, task| task.shared.busy.renew(keys, label, cx.now.mono));
                }
                self.on_outcome(has_committed);
            }
            Delegation::Finished(output) if open.is_none() => {
                (self.output, self.is_closed) = (Some(output), true);
            }
            Delegation::Finished(_) | Delegation::Returned => self.is_closed = true,
            _ => {}
        }
    }

    fn on_outcome(&mut self, has_committed: bool) {
        if let Some(offer) = self.open.take().filter(|_| has_committed) {
            (self.output, self.is_closed) = (Some(offer.output), true);
        }
    }

    /// Aborts the open attempt unless it is decided, and returns whether it has committed, if the primary says so.
    async fn inquire(&mut self) -> Option<bool> {
        let &Offer { id, is_update, .. } = self.open.as_ref()?;
        let job = &self.program.job;
        let end = job.deadline.max(self.task.now()).plus(job.overtime);
        let mut answer = self.ask(TxnRequest::Abort(id).into(), end).await?;
        if is_update && matches!(answer, Response::Reply(TxnReply::Ended(None), _)) {
            // Any update with this id now only fetches the receipt.
            let mut update = Box::new(Update::new(Action::Expire));
            update.condition.if_none_match = Some(Tags::Any);
            answer = self.ask(ProposerRequest::Update(id, update), end).await?;
        }
        match answer {
            Response::Reply(TxnReply::Committed { .. }, _) => Some(true),
            Response::Reply(TxnReply::Ended(Some(it)), _) => Some(it == Decision::Committed),
            Response::Outcome(outcome) => Some(matches!(outcome, Outcome::Written(_))),
            _ => None,
        }
    }

    /// Repeats a request to the primary until it has an answer, or the home's verdict has arrived.
    async fn ask(&mut self, request: ProposerRequest, end: Mono) -> Option<Response> {
        let (task, mut due) = (self.task, self.task.now());
        while task.now() < end {
            let primary = &self.open.as_ref()?.primary.0;
            if due <= task.now() {
                let deadline = task.now().plus(INQUIRY_TIMEOUT).min(end);
                task.call(0, primary, request.clone(), deadline);
                due = end;
            }
            match self.next(due).await {
                Some(Wake::Call(_, Ok(response))) => return Some(response),
                Some(Wake::Call(..)) => due = task.now().plus(OVERTIME_PAUSE).min(end),
                _ => {}
            }
        }
        None
    }
}

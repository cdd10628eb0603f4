//! Turns a replica's change feed entry into an event that describes what clients can read.
//!
//! Invariant: the event of a register describes a chosen state, and the entry's own state cannot be chosen later.

use torc_ring::{ConflictMode, Quorum};

use super::{Procedure, Steps};
use crate::conflict::register::{Action, Tags, Update, revision};
use crate::io::changes::Change;
use crate::io::client::{ClientOp, ClientReply};
use crate::types::record::Record;

/// The step in flight.
#[derive(Clone, Copy, Debug)]
enum Phase {
    ReadSiblings,
    ReadRegister,
    /// An update that cannot match, which decides whether the entry's state is chosen.
    Decide,
    ReadDecided,
}

#[derive(Debug)]
pub(super) struct ResolveChange {
    change: Change,
    phase: Phase,
}

impl ResolveChange {
    pub(super) fn start(steps: &mut Steps<'_, '_>, mode: ConflictMode, change: Change) -> Self {
        let mut this = Self {
            change,
            phase: Phase::ReadRegister,
        };
        if mode == ConflictMode::Siblings {
            this.phase = Phase::ReadSiblings;
            this.read(steps, Some(Quorum::One));
        } else if mode == ConflictMode::Linearizable {
            this.read(steps, None);
        } else {
            steps.answer(ClientReply::Resolved(Box::new(this.change.clone())));
        }
        this
    }

    fn read(&self, steps: &mut Steps<'_, '_>, r: Option<Quorum>) {
        let key = self.change.key.key.clone();
        steps.run(0, ClientOp::Get { key, r });
    }

    /// Describes the set that the change was merged into, or the change itself if the set that was read is older.
    fn merged(&self, set: Option<Record>, now_micros: u64) -> Change {
        let change = self.change.clone();
        let Some(set) = set.filter(|set| set.version() >= change.digest.version) else {
            return change;
        };
        let live = set.summary(now_micros);
        Change {
            digest: set.digest(),
            deleted: live.is_none(),
            value_len: live.as_ref().map_or(0, |live| live.value_len),
            expiry: live.and_then(|live| live.expiry).unwrap_or(0),
            ..change
        }
    }
}

impl Procedure for ResolveChange {
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, _: usize, reply: ClientReply) {
        let change = &self.change;
        let is_older = |record: &Record| revision(record.digest()) < revision(change.digest);
        let event = match (self.phase, reply) {
            (Phase::ReadSiblings, ClientReply::Found { record, now_micros }) => {
                self.merged(record, now_micros)
            }
            (Phase::ReadRegister, ClientReply::Found { record, .. })
                if record.as_ref().is_none_or(is_older) =>
            {
                let mut update = Box::new(Update::new(Action::Delete));
                update.condition.if_match = Some(Tags::OneOf(Vec::new()));
                let key = change.key.key.clone();
                self.phase = Phase::Decide;
                return steps.run(0, ClientOp::Update { key, update });
            }
            (Phase::Decide, ClientReply::Updated(_) | ClientReply::Stored { .. }) => {
                self.phase = Phase::ReadDecided;
                return self.read(steps, None);
            }
            (Phase::ReadRegister | Phase::ReadDecided, ClientReply::Found { record, .. }) => {
                // The tombstone may have been collected while the entry waited.
                let chosen = record.unwrap_or_else(|| Record::tombstone(change.digest.version));
                Change::of(&change.key, &chosen, change.noted_micros)
            }
            (_, other) => return steps.fail(&other),
        };
        steps.answer(ClientReply::Resolved(Box::new(event)));
    }
}

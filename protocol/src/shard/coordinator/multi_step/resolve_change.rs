//! Turns a replica's change feed entry into an event that describes what clients can read.
//!
//! Invariant: the event of a register describes a chosen state, and the entry's own state cannot be chosen later.

use torc_ring::{ConflictMode, Quorum};

use super::{Answer, Steps};
use crate::conflict::register::{Action, Tags, Update, revision};
use crate::io::changes::Change;
use crate::io::client::{ClientOp, ClientReply};
use crate::types::record::Record;

pub(super) async fn run(steps: &mut Steps, mode: ConflictMode, change: Change) -> Answer {
    let key = change.key.key.clone();
    let event = match mode {
        ConflictMode::Siblings => {
            let (set, now_micros) = steps.get(&key, Some(Quorum::One)).await?;
            merged(change, set, now_micros)
        }
        ConflictMode::Linearizable => {
            let is_older = |record: &Record| revision(record.digest()) < revision(change.digest);
            let (mut record, _) = steps.get(&key, None).await?;
            if record.as_ref().is_none_or(is_older) {
                // An update that cannot match decides whether the entry's state is chosen.
                let mut update = Box::new(Update::new(Action::Delete));
                update.condition.if_match = Some(Tags::OneOf(Vec::new()));
                steps.run(ClientOp::Update { key, update }).await?;
                (record, _) = steps.get(&change.key.key, None).await?;
            }
            // The tombstone may have been collected while the entry waited.
            let chosen = record.unwrap_or_else(|| Record::tombstone(change.digest.version));
            Change::of(&change.key, &chosen, change.noted_micros)
        }
        ConflictMode::Lww => change,
    };
    Ok(ClientReply::Resolved(Box::new(event)))
}

/// Describes the set that the change was merged into, or the change itself if the set that was read is older.
fn merged(change: Change, set: Option<Record>, now_micros: u64) -> Change {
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

//! Lists a page of a partition, and reads each key that it names. A stored register may never have been chosen,
//! and whether a sibling set has a live value shows only after a merge.

use torc_ring::{ConflictMode, Quorum};

use super::{Procedure, Steps};
use crate::io::client::{ClientOp, ClientReply, ListedKey};
use crate::wire::message::Cursor;

/// Concurrent reads for one page.
const READS_IN_FLIGHT: usize = 8;
/// The tag of the listing. A read's tag is the index of its key.
const LIST: usize = usize::MAX;

#[derive(Debug)]
pub(super) struct ListLive {
    mode: ConflictMode,
    r: Option<Quorum>,
    /// The candidates. A read updates its entry, or clears it if the key has no live value.
    keys: Vec<Option<ListedKey>>,
    next: Option<Cursor>,
    reads_started: usize,
}

impl ListLive {
    pub(super) fn start(
        steps: &mut Steps<'_, '_>,
        mode: ConflictMode,
        list: ClientOp,
        r: Option<Quorum>,
    ) -> Self {
        steps.run(LIST, list);
        Self {
            mode,
            r: r.filter(|_| mode == ConflictMode::Siblings),
            keys: Vec::new(),
            next: None,
            reads_started: 0,
        }
    }
}

impl Procedure for ListLive {
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, tag: usize, reply: ClientReply) {
        if !steps.header.has_client() {
            return;
        }
        match reply {
            reply if self.mode == ConflictMode::Lww => return steps.answer(reply),
            ClientReply::Listed { keys, next } if tag == LIST => {
                self.keys = keys.into_iter().map(Some).collect();
                self.next = next;
            }
            ClientReply::Found { record, now_micros } if tag != LIST => {
                // A register's value stays visible until a Paxos round has deleted it.
                let time = if self.mode == ConflictMode::Siblings {
                    now_micros
                } else {
                    0
                };
                let live = self.keys[tag]
                    .take()
                    .zip(record.and_then(|record| record.summary(time)));
                self.keys[tag] = live.map(|(listed, summary)| ListedKey::new(listed.key, summary));
            }
            other => return steps.fail(&other),
        }
        while steps.in_flight() < READS_IN_FLIGHT
            && let Some(Some(candidate)) = self.keys.get(self.reads_started)
        {
            steps.run(
                self.reads_started,
                ClientOp::Get {
                    key: candidate.key.clone(),
                    r: self.r,
                },
            );
            self.reads_started += 1;
        }
        if steps.in_flight() == 0 {
            steps.answer(ClientReply::Listed {
                keys: self.keys.drain(..).flatten().collect(),
                next: self.next.take(),
            });
        }
    }
}

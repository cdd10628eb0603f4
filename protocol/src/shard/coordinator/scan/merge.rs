//! Merges the nodes' pages into the client's page.
//!
//! A record that a read quorum holds is what a read from those replicas would return. Any other key is
//! read again, so floors, siblings, consensus and read repair apply to it unchanged.

use std::collections::VecDeque;

use bytes::Bytes;
use torc_ring::{Bucket, NodeId};

use super::gather::Gather;
use crate::conflict::Summary;
use crate::io::client::{ClientError, ClientReply, ScanItem, ScanOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::get::Outcome;
use crate::shard::coordinator::register::has_registers;
use crate::types::key_range::KeyRange;
use crate::types::quorum::{Need, Verdict};
use crate::types::record::Record;
use crate::wire::message::OpId;
use crate::wire::scan::ScanEntry;

/// The maximum number of reads that are in flight or hold a result ahead of the page.
const READS_MAX: usize = 16;

#[derive(Debug)]
enum State {
    Absent,
    Live(Summary, Option<Record>),
    Unread,
    Reading(OpId),
    Failed(ClientError),
}

/// A key that some node has reported.
#[derive(Debug)]
struct Candidate {
    key: Bytes,
    folder: Option<Bytes>,
    /// Some node skipped the rest of the folder after this key.
    is_last_examined: bool,
    /// The largest value length that a node has reported.
    value_len: usize,
    state: State,
}

#[derive(Debug)]
pub(super) struct Merge {
    /// The keys after `items`.
    remaining: KeyRange,
    /// The position up to which every node has reported; `None` for the end of the range.
    reached: Option<Bytes>,
    candidates: Vec<Candidate>,
    /// Candidates before this index are merged.
    merged: usize,
    /// Candidates before this index need no further read.
    started: usize,
    /// The unmerged candidates that have a read.
    reads: VecDeque<usize>,
    items: Vec<ScanItem>,
    limit: usize,
    bytes_left: Option<usize>,
    values: bool,
    /// The time by which the results of reads are judged.
    now_micros: u64,
}

impl Merge {
    pub(super) fn new(cx: &OpCx<'_>, gather: &mut Gather, bucket: &Bucket, op: &ScanOp) -> Self {
        let range = &op.range;
        let ends = gather.pages.iter().filter_map(|page| page.next.clone());
        let reached = if cx.topo.has(Mutant::ScanOverreaches) {
            ends.max_by(|a, b| range.order(&a.0, &b.0))
        } else {
            ends.min_by(|a, b| range.order(&a.0, &b.0))
        };
        let reached = reached.map(|position| position.0);
        let mut covered = range.clone();
        if let Some(end) = &reached {
            covered.truncate(end);
        }
        let mut entries = Vec::new();
        for (&node, page) in gather.answered.iter().zip(gather.pages.drain(..)) {
            let inside = page
                .entries
                .into_iter()
                .filter(|it| covered.contains(&it.key.0));
            entries.extend(inside.map(|entry| (node, entry)));
        }
        entries.sort_by(|(_, a), (_, b)| range.order(&a.key.0, &b.key.0));
        let is_register = has_registers(bucket);
        let candidate = |reports: &[(NodeId, ScanEntry)]| {
            let key = cx.record_key(bucket.id, reports[0].1.key.0.clone());
            let folder = range.folder(&key.key);
            let need = gather.quorums.of(cx.topo.partition(&key));
            let state = match agreed(cx, need, reports, is_register) {
                State::Live(_, None) if op.values && folder.is_none() => State::Unread,
                state => state,
            };
            Candidate {
                is_last_examined: folder.is_some()
                    && reports.iter().any(|(_, entry)| entry.live.is_some())
                    && !cx.topo.has(Mutant::FolderEndsAtDeletedKey),
                value_len: reports
                    .iter()
                    .filter_map(|(_, entry)| entry.live)
                    .map(|it| it.value_len as usize)
                    .max()
                    .unwrap_or(0),
                key: key.key,
                folder,
                state,
            }
        };
        let by_key = entries.chunk_by(|(_, a), (_, b)| a.key == b.key);
        Self {
            remaining: range.clone(),
            reached,
            candidates: by_key.map(candidate).collect(),
            merged: 0,
            started: 0,
            reads: VecDeque::new(),
            items: Vec::new(),
            limit: op.limit.max(1),
            bytes_left: op.bytes,
            values: op.values,
            // A consensus read has judged expiry already.
            now_micros: if is_register {
                0
            } else {
                gather.request.now_micros
            },
        }
    }

    /// Merges the candidates whose state is known. Returns the reply once the page is complete.
    pub(super) fn advance(&mut self) -> Option<ClientReply> {
        while let Some(candidate) = self.candidates.get_mut(self.merged) {
            let is_passed = !self.remaining.contains(&candidate.key);
            let ends_page = match &mut candidate.state {
                _ if is_passed => false,
                State::Unread | State::Reading(_) => return None,
                State::Failed(error) => {
                    let error = *error;
                    return Some(self.interrupt(error));
                }
                State::Absent => {
                    self.remaining.pass_key(&candidate.key);
                    candidate.is_last_examined
                }
                State::Live(summary, record) => {
                    let item = if let Some(folder) = candidate.folder.take() {
                        self.remaining.pass_folder(&folder);
                        ScanItem::Folder(folder)
                    } else {
                        self.remaining.pass_key(&candidate.key);
                        let record = record.take().filter(|_| self.values);
                        ScanItem::Key(candidate.key.clone(), *summary, record)
                    };
                    self.bytes_left = self.bytes_left.map(|it| it.saturating_sub(item.weight()));
                    self.items.push(item);
                    self.items.len() >= self.limit || self.bytes_left == Some(0)
                }
            };
            if self.reads.front() == Some(&self.merged) {
                self.reads.pop_front();
            }
            self.merged += 1;
            if ends_page {
                return Some(self.reply(self.remaining.position()));
            }
        }
        let next = self.reached.take().and_then(|reached| {
            self.remaining.advance(&reached);
            self.remaining.position()
        });
        Some(self.reply(next))
    }

    /// Returns the part of the page that is merged, or the error if there is none.
    pub(super) fn interrupt(&mut self, error: ClientError) -> ClientReply {
        if self.merged == 0 {
            return ClientReply::Failed(error);
        }
        self.reply(self.remaining.position())
    }

    fn reply(&mut self, next: Option<Bytes>) -> ClientReply {
        ClientReply::Scanned {
            items: std::mem::take(&mut self.items),
            next,
        }
    }

    /// Returns the keys to read next, each with its operation id.
    pub(super) fn start_reads(&mut self, mut new_op: impl FnMut() -> OpId) -> Vec<(OpId, Bytes)> {
        let end = self.merged.saturating_add(self.limit - self.items.len());
        let mut reads = Vec::new();
        self.started = self.started.max(self.merged);
        while self.started < end.min(self.candidates.len()) && self.reads.len() < READS_MAX {
            let ahead: usize = self
                .reads
                .iter()
                .map(|&at| self.candidates[at].value_len)
                .sum();
            if !self.reads.is_empty() && self.bytes_left.is_some_and(|left| ahead >= left) {
                break;
            }
            let candidate = &mut self.candidates[self.started];
            if matches!(candidate.state, State::Unread) {
                let op = new_op();
                candidate.state = State::Reading(op);
                self.reads.push_back(self.started);
                reads.push((op, candidate.key.clone()));
            }
            self.started += 1;
        }
        reads
    }

    pub(super) fn on_read(&mut self, read: OpId, outcome: Outcome) {
        let is_it =
            |at: &&usize| matches!(self.candidates[**at].state, State::Reading(op) if op == read);
        let Some(&at) = self.reads.iter().find(is_it) else {
            return;
        };
        self.candidates[at].state = match outcome {
            Ok(record) => match record.as_ref().and_then(|it| it.summary(self.now_micros)) {
                Some(summary) => State::Live(summary, record.filter(|_| self.values)),
                None => State::Absent,
            },
            Err(error) => State::Failed(error),
        };
    }
}

/// Returns a key's state if the reports of its replicas settle it.
fn agreed(cx: &OpCx<'_>, need: &Need, reports: &[(NodeId, ScanEntry)], is_register: bool) -> State {
    let reports = || {
        reports
            .iter()
            .filter(|(node, _)| need.nodes().contains(node))
    };
    let Some((_, newest)) = reports().max_by_key(|(_, entry)| entry.digest) else {
        return State::Absent;
    };
    let (mut tally, mut record) = (need.tally(), None);
    for (node, entry) in reports().filter(|(_, it)| it.digest == newest.digest && it.is_vote) {
        tally.ack(*node);
        record = record.or_else(|| entry.record.clone());
    }
    if tally.verdict() == Verdict::Met || cx.topo.has(Mutant::ScanTrustsNewest) {
        newest
            .live
            .map_or(State::Absent, |summary| State::Live(summary, record))
    } else if !is_register && reports().all(|(_, entry)| entry.live.is_none()) {
        State::Absent
    } else {
        State::Unread
    }
}

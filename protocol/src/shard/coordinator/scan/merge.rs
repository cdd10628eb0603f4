//! Merges the nodes' pages into the client's page.
//!
//! A record that a read quorum holds is what a read from those replicas would return. A key that no
//! replica reports is absent. Any other key is read again, so floors, siblings, consensus and read repair
//! apply to it unchanged.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{Bucket, NodeId};

use super::gather::Gather;
use crate::conflict::Summary;
use crate::io::client::{ClientError, ClientReply, ScanItem, ScanOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::get::Outcome;
use crate::shard::coordinator::plan::has_registers;
use crate::types::key_range::KeyRange;
use crate::types::quorum::{Need, Verdict};
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::message::OpId;
use crate::wire::scan::ScanEntry;

/// The maximum number of reads of live keys that are in flight or hold a result ahead of the page.
const LIVE_READS_MAX: usize = 16;
/// The maximum number of reads in flight. Registers that have expired share their messages and fsyncs.
const READS_MAX: usize = 256;
/// The maximum number of chosen deletions that one page announces. Later scans announce the rest.
const DELETIONS_MAX: usize = 512;

/// A key that must be read singly.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) op: OpId,
    pub(crate) key: Bytes,
    /// Counting the votes of its acceptors again would not help.
    pub(crate) needs_consensus: bool,
}

#[derive(Debug)]
enum State {
    Absent,
    Live(Summary, Option<Record>),
    Unread,
    Reading,
    Failed(ClientError),
}

/// A key that some node has reported.
#[derive(Debug)]
struct Candidate {
    key: Bytes,
    folder: Option<Bytes>,
    /// Some node skipped the rest of the folder after this key.
    is_last_examined: bool,
    /// The largest value length that a node has reported; `None` if none has reported a live value.
    value_len: Option<usize>,
    /// A quorum holds the same register, which has expired or has a higher promise.
    needs_consensus: bool,
    /// Some node has voted for a deleted register, and so does not know that the deletion is chosen.
    has_deleted_vote: bool,
    /// It has a read for a live value, which counts against the limits until it is merged.
    holds_value: bool,
    state: State,
}

/// The candidates from `merged` to `started` that some node has reported as live.
#[derive(Debug, Default)]
struct Ahead {
    keys: usize,
    /// Those with a read, and the lengths of their values.
    reads: usize,
    read_bytes: usize,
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
    /// The candidate of each read in flight.
    reads: BTreeMap<OpId, usize>,
    ahead: Ahead,
    /// Chosen deletions of registers that are still to be announced.
    deletions: Vec<(Bytes, Digest)>,
    deletions_left: usize,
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
        let ends = gather
            .pages
            .iter()
            .filter_map(|(_, page)| page.next.clone());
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
        for (node, page) in gather.pages.drain(..) {
            let inside = page
                .entries
                .into_iter()
                .filter(|it| covered.contains(&it.key.0));
            entries.extend(inside.map(|entry| (node, entry)));
        }
        entries.sort_by(|(_, a), (_, b)| range.order(&a.key.0, &b.key.0));
        let is_register = has_registers(bucket);
        let mut deletions = Vec::new();
        let candidate = |reports: &[(NodeId, ScanEntry)]| {
            let key = cx.record_key(bucket.id, reports[0].1.key.0.clone());
            let folder = range.folder(&key.key);
            let need = gather.quorums.of(cx.topo.partition(&key));
            let owners = || {
                reports
                    .iter()
                    .filter(|(node, _)| need.nodes().contains(node))
            };
            let (state, needs_consensus) = match agreed(cx, need, owners, is_register) {
                Agreement::Absent => (State::Absent, false),
                Agreement::DeletedRegister(digest) => {
                    if deletions.len() < DELETIONS_MAX {
                        deletions.push((key.key.clone(), digest));
                    }
                    (State::Absent, false)
                }
                Agreement::Live(_, None) if op.values && folder.is_none() => (State::Unread, false),
                Agreement::Live(summary, record) => (State::Live(summary, record), false),
                Agreement::Differs => (State::Unread, false),
                Agreement::NoVotes => (State::Unread, true),
            };
            Candidate {
                needs_consensus,
                has_deleted_vote: is_register
                    && owners().any(|(_, entry)| entry.is_vote && entry.live.is_none()),
                holds_value: false,
                is_last_examined: folder.is_some()
                    && reports.iter().any(|(_, entry)| entry.live.is_some())
                    && !cx.topo.has(Mutant::FolderEndsAtDeletedKey),
                value_len: reports
                    .iter()
                    .filter_map(|(_, entry)| entry.live)
                    .map(|it| it.value_len as usize)
                    .max(),
                key: key.key,
                folder,
                state,
            }
        };
        let by_key = entries.chunk_by(|(_, a), (_, b)| a.key == b.key);
        let candidates = by_key.map(candidate).collect();
        Self {
            remaining: range.clone(),
            reached,
            candidates,
            merged: 0,
            started: 0,
            reads: BTreeMap::new(),
            ahead: Ahead::default(),
            deletions_left: DELETIONS_MAX - deletions.len(),
            deletions,
            items: Vec::new(),
            limit: op.limit.max(1),
            bytes_left: op.bytes,
            values: op.values,
            // A consensus read has judged expiry already.
            now_micros: if is_register {
                0
            } else {
                gather.fanout.query.now_micros
            },
        }
    }

    /// Merges the candidates whose state is known. Returns the reply once the page is complete.
    pub(super) fn advance(&mut self) -> Option<ClientReply> {
        while let Some(candidate) = self.candidates.get_mut(self.merged) {
            let is_passed = !self.remaining.contains(&candidate.key);
            let ends_page = match &mut candidate.state {
                _ if is_passed => false,
                State::Unread | State::Reading => return None,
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
            if let Some(len) = candidate.value_len.filter(|_| self.merged < self.started) {
                self.ahead.keys -= 1;
                if candidate.holds_value {
                    self.ahead.reads -= 1;
                    self.ahead.read_bytes -= len;
                }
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

    /// Returns the keys to read next. Only live keys count against the page's limits.
    pub(super) fn start_reads(&mut self, mut new_op: impl FnMut() -> OpId) -> Vec<Read> {
        let mut reads = Vec::new();
        self.started = self.started.max(self.merged);
        while let Some(candidate) = self.candidates.get_mut(self.started) {
            let ahead = &mut self.ahead;
            let is_full = self.items.len() + ahead.keys >= self.limit
                || ahead.reads >= LIVE_READS_MAX
                || self.reads.len() >= READS_MAX
                || (ahead.reads > 0 && self.bytes_left.is_some_and(|it| ahead.read_bytes >= it));
            // The first candidate always starts, even if reads of a folder that was passed are in flight.
            if is_full && self.started > self.merged {
                break;
            }
            ahead.keys += usize::from(candidate.value_len.is_some());
            if matches!(candidate.state, State::Unread) {
                let op = new_op();
                candidate.state = State::Reading;
                if let Some(len) = candidate.value_len {
                    candidate.holds_value = true;
                    ahead.reads += 1;
                    ahead.read_bytes += len;
                }
                self.reads.insert(op, self.started);
                reads.push(Read {
                    op,
                    key: candidate.key.clone(),
                    needs_consensus: candidate.needs_consensus,
                });
            }
            self.started += 1;
        }
        reads
    }

    pub(super) fn on_read(&mut self, read: OpId, outcome: Outcome) {
        let Some(at) = self.reads.remove(&read) else {
            return;
        };
        let candidate = &mut self.candidates[at];
        candidate.state = match outcome {
            Ok(Some(record)) => {
                let summary = record.summary(self.now_micros);
                if summary.is_none() && candidate.has_deleted_vote && self.deletions_left > 0 {
                    self.deletions_left -= 1;
                    self.deletions
                        .push((candidate.key.clone(), record.digest()));
                }
                let record = self.values.then_some(record);
                summary.map_or(State::Absent, |summary| State::Live(summary, record))
            }
            Ok(None) => State::Absent,
            Err(error) => State::Failed(error),
        };
    }

    /// Returns the registers that were found to be deleted and that some replica still reports.
    pub(super) fn take_deletions(&mut self) -> Vec<(Bytes, Digest)> {
        std::mem::take(&mut self.deletions)
    }
}

/// What the reports of a key's replicas show.
enum Agreement {
    Absent,
    /// A quorum votes for the deleted register with this digest.
    DeletedRegister(Digest),
    Live(Summary, Option<Record>),
    /// A quorum holds the same register without a live value, and does not vote for it.
    NoVotes,
    Differs,
}

fn agreed<'a, I: Iterator<Item = &'a (NodeId, ScanEntry)>>(
    cx: &OpCx<'_>,
    need: &Need,
    reports: impl Fn() -> I,
    is_register: bool,
) -> Agreement {
    let Some((_, newest)) = reports().max_by_key(|(_, entry)| entry.digest) else {
        return Agreement::Absent;
    };
    let (mut votes, mut abstentions, mut record) = (need.tally(), need.tally(), None);
    for (node, entry) in reports().filter(|(_, entry)| entry.digest == newest.digest) {
        if entry.is_vote {
            votes.ack(*node);
            record = record.or_else(|| entry.record.clone());
        } else {
            abstentions.ack(*node);
        }
    }
    let is_agreed = votes.verdict() == Verdict::Met || cx.topo.has(Mutant::ScanTrustsNewest);
    match newest.live {
        Some(summary) if is_agreed => Agreement::Live(summary, record),
        None if is_agreed && is_register => Agreement::DeletedRegister(newest.digest),
        None if is_agreed => Agreement::Absent,
        None if abstentions.verdict() == Verdict::Met => Agreement::NoVotes,
        _ if !is_register && reports().all(|(_, entry)| entry.live.is_none()) => Agreement::Absent,
        _ => Agreement::Differs,
    }
}

//! Merges the nodes' pages into the client's page, for scans and for snapshots.
//!
//! A record that a read quorum holds is what a read from those replicas would return. A key that no
//! replica reports is absent. Any other key is read again, so floors, siblings, consensus and read repair
//! apply to it unchanged.

use std::collections::BTreeMap;
use std::mem::take;

use bytes::Bytes;
use torc_ring::{Bucket, NodeId};

use crate::conflict::Summary;
use crate::io::client::{ClientError, ScanItem, ScanOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::get::Outcome;
use crate::shard::coordinator::request::{Read, RequestCx, Wake};
use crate::types::key_range::KeyRange;
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::message::OpId;
use crate::wire::scan::{ScanEntry, ScanPage};

/// The maximum number of reads of live keys that are in flight or hold a result ahead of the page.
const LIVE_READS_MAX: usize = 16;
/// The maximum number of chosen deletions that one page announces. Later scans announce the rest.
const DELETIONS_MAX: usize = 512;

/// The items of a page, and the position from which the scan continues.
pub(crate) type Page = (Vec<ScanItem>, Option<Bytes>);

/// The reason that there is no page.
pub(crate) enum Interrupt {
    Failed(ClientError),
    NewRing(Box<Bucket>),
}

impl From<ClientError> for Interrupt {
    fn from(error: ClientError) -> Self {
        Self::Failed(error)
    }
}

/// A key that must be read singly.
#[derive(Debug)]
pub(crate) struct Unread {
    op: OpId,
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

/// The candidates from `merged` to `started` that a node or a read has found live.
#[derive(Debug, Default)]
struct Ahead {
    keys: usize,
    /// Those with a read, and the lengths of their values.
    reads: usize,
    read_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Merge {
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
    /// `judge` compares the nodes' reports of one key.
    pub(crate) fn new(
        cx: &OpCx<'_>,
        pages: Vec<(NodeId, ScanPage)>,
        op: &ScanOp,
        now_micros: u64,
        mut judge: impl FnMut(&Bytes, &[(NodeId, ScanEntry)]) -> Agreement,
    ) -> Self {
        let range = &op.range;
        let ends = pages.iter().filter_map(|(_, page)| page.next.clone());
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
        for (node, page) in pages {
            let inside = page
                .entries
                .into_iter()
                .filter(|it| covered.contains(&it.key.0));
            entries.extend(inside.map(|entry| (node, entry)));
        }
        entries.sort_by(|(_, a), (_, b)| range.order(&a.key.0, &b.key.0));
        let mut deletions = Vec::new();
        let candidate = |reports: &[(NodeId, ScanEntry)]| {
            let key = reports[0].1.key.0.clone();
            let (folder, agreement) = (range.folder(&key), judge(&key, reports));
            let needs_consensus = matches!(agreement, Agreement::NoVotes { .. });
            let (state, has_deleted_vote) = match agreement {
                Agreement::Absent => (State::Absent, false),
                Agreement::DeletedRegister(digest) => {
                    if deletions.len() < DELETIONS_MAX {
                        deletions.push((key.clone(), digest));
                    }
                    (State::Absent, false)
                }
                Agreement::Live(_, None) if op.values && folder.is_none() => (State::Unread, false),
                Agreement::Live(summary, record) => (State::Live(summary, record), false),
                Agreement::Differs { has_deleted_vote }
                | Agreement::NoVotes { has_deleted_vote } => (State::Unread, has_deleted_vote),
            };
            Candidate {
                needs_consensus,
                has_deleted_vote,
                holds_value: false,
                is_last_examined: folder.is_some()
                    && reports.iter().any(|(_, entry)| entry.live.is_some())
                    && !cx.topo.has(Mutant::FolderEndsAtDeletedKey),
                value_len: reports
                    .iter()
                    .filter_map(|(_, entry)| entry.live)
                    .map(|it| it.value_len as usize)
                    .max(),
                key,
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
            now_micros,
        }
    }

    /// Reads the keys whose state is unknown, at most `reads_max` at once, and returns the page.
    pub(crate) async fn run(
        mut self,
        request: &RequestCx,
        reads_max: usize,
        timeout: ClientError,
        start: impl Fn(&mut OpCx<'_>, OpHeader, Unread) -> Result<Read, ClientError>,
    ) -> Result<Page, Interrupt> {
        loop {
            let page = self.advance();
            request.with(|cx, own| {
                for (key, deletion) in self.deletions.drain(..) {
                    cx.announce_deletion(&cx.record_key(own.header.bucket, key), deletion);
                }
            });
            if let Some(page) = page {
                return page;
            }
            request.with(|cx, own| {
                for unread in self.start_reads(reads_max, || cx.fx.new_op()) {
                    let header = own.read_header(cx, unread.op);
                    own.reads.push((unread.op, start(cx, header, unread)));
                }
            });
            match request.wait(request.deadline()).await {
                Wake::Read(read, outcome) => self.on_read(read, outcome),
                Wake::Timer => return self.interrupt(timeout),
                Wake::NewRing(bucket) => return Err(Interrupt::NewRing(bucket)),
                _ => {}
            }
        }
    }

    /// Merges the candidates whose state is known. Returns the page once it is complete.
    fn advance(&mut self) -> Option<Result<Page, Interrupt>> {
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
                return Some(Ok((take(&mut self.items), self.remaining.position())));
            }
        }
        let next = self.reached.take().and_then(|reached| {
            self.remaining.advance(&reached);
            self.remaining.position()
        });
        Some(Ok((take(&mut self.items), next)))
    }

    /// Returns the part of the page that is merged, or the error if there is none.
    fn interrupt(&mut self, error: ClientError) -> Result<Page, Interrupt> {
        if self.merged == 0 {
            return Err(error.into());
        }
        Ok((take(&mut self.items), self.remaining.position()))
    }

    /// Returns the keys to read next. Only live keys count against the page's limits.
    fn start_reads(&mut self, reads_max: usize, mut new_op: impl FnMut() -> OpId) -> Vec<Unread> {
        let mut reads = Vec::new();
        self.started = self.started.max(self.merged);
        while let Some(candidate) = self.candidates.get_mut(self.started) {
            let ahead = &mut self.ahead;
            let is_full = self.items.len() + ahead.keys >= self.limit
                || ahead.reads >= LIVE_READS_MAX
                || self.reads.len() >= reads_max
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
                reads.push(Unread {
                    op,
                    key: candidate.key.clone(),
                    needs_consensus: candidate.needs_consensus,
                });
            }
            self.started += 1;
        }
        reads
    }

    fn on_read(&mut self, read: OpId, outcome: Outcome) {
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
                // A value that no node has reported takes memory like the others.
                if let Some(live) = summary.filter(|_| !candidate.holds_value && at >= self.merged)
                {
                    let len = live.value_len as usize;
                    (candidate.value_len, candidate.holds_value) = (Some(len), true);
                    self.ahead.keys += 1;
                    self.ahead.reads += 1;
                    self.ahead.read_bytes += len;
                }
                let record = self.values.then_some(record);
                summary.map_or(State::Absent, |summary| State::Live(summary, record))
            }
            Ok(None) => State::Absent,
            Err(error) => State::Failed(error),
        };
    }
}

/// What the reports of a key's replicas show.
pub(crate) enum Agreement {
    Absent,
    /// A quorum votes for the deleted register with this digest.
    DeletedRegister(Digest),
    Live(Summary, Option<Record>),
    /// A quorum holds the same register without a live value, and does not vote for it.
    NoVotes {
        has_deleted_vote: bool,
    },
    Differs {
        has_deleted_vote: bool,
    },
}

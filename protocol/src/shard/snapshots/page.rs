//! Reads one page of a snapshot, in byte order or in token order.
//!
//! A sufficient set of nodes lists its live keys. A key on which they agree needs no further request, and the others
//! are read singly. Invariant: a page shows each key as [`KeyRead`] does.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use torc_ring::{NodeId, PartitionId, Token};

use super::key::KeyRead;
use super::quorums::{BucketSnapshot, Groups, partitions};
use super::readers::Readers;
use super::{Cx, Progress};
use crate::conflict::Summary;
use crate::io::client::{ClientError, ClientReply, ListedKey, ScanItem, ScanOp};
use crate::io::snapshot::Part;
use crate::types::key_range::KeyRange;
use crate::types::record::Record;
use crate::wire::Blob;
use crate::wire::message::{Cursor, ReplyKind};
use crate::wire::scan::{ScanEntry, ScanPage, ScanRequest};
use crate::wire::snapshot::{SnapshotReply, SnapshotRequest, TokenRequest, tokens_of};

/// The maximum number of single reads whose results the page has not taken yet.
const READS_MAX: usize = 16;
/// A page ends after this many bytes of values, whatever its limits are.
const VALUE_BYTES_MAX: usize = 4 << 20;

/// A key that some node has listed.
#[derive(Debug)]
struct Candidate {
    key: Bytes,
    /// Its place in the page's order: the key, after its token in token order.
    place: Bytes,
    /// Whether a node has listed it as live, and so has skipped the rest of its folder.
    is_listed_live: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    Unknown,
    Reading,
    Live(Summary, Option<Record>),
    Absent,
    Failed(ClientError),
}

#[derive(Debug)]
pub(super) struct Page {
    bucket: BucketSnapshot,
    request: SnapshotRequest,
    /// In token order, only its limit applies.
    op: ScanOp,
    readers: Readers,
    pages: BTreeMap<NodeId, ScanPage>,
    is_unindexed: bool,
    /// In order, once enough nodes have responded.
    candidates: Option<Vec<Candidate>>,
    /// The position at which the shortest response ends.
    end: Option<Bytes>,
    /// The number of candidates that are taken, and of those that are known or being read.
    taken: usize,
    started: usize,
    reads: usize,
    items: Vec<ScanItem>,
    weight: usize,
}

/// Returns a key's place in token order.
pub(super) fn token_place(token: Token, key: &[u8]) -> Bytes {
    [&token.0.to_be_bytes(), key].concat().into()
}

fn cursor_at(place: &Bytes) -> Option<Cursor> {
    let (token, _) = place.split_first_chunk()?;
    Some(Cursor {
        token: Token(u64::from_be_bytes(*token)),
        key: Blob(place.slice(token.len()..)),
    })
}

impl Page {
    pub(super) fn scan(bucket: BucketSnapshot, op: ScanOp) -> Result<Self, ClientError> {
        if !bucket.view().config.is_ordered(bucket.id) {
            return Err(ClientError::NotOrdered);
        }
        let id = bucket.snapshot_id();
        let request = ScanRequest {
            bucket: bucket.id,
            range: op.range.clone(),
            limit: op.limit.clamp(1, u32::MAX as usize) as u32,
            values: op.values,
            now_micros: id.micros,
        };
        let groups = bucket.groups(partitions(bucket.view()));
        Ok(Self::new(
            bucket,
            SnapshotRequest::Scan(id, request),
            op,
            groups,
        ))
    }

    pub(super) fn list(
        bucket: BucketSnapshot,
        part: &Part,
        after: Option<Cursor>,
        prefix: Bytes,
        limit: usize,
    ) -> Self {
        let (ring, bits) = (&bucket.view().ring, bucket.view().config.partition_bits);
        let ranges: Vec<_> = match part {
            Part::Partition(it) => vec![(it.first_token(bits), it.last_token(bits))],
            Part::Slots(slots) => slots.iter().copied().map(tokens_of).collect(),
        };
        let touched: BTreeSet<_> = ranges.iter().map(|it| ring.partition(it.0)).collect();
        let request = TokenRequest {
            bucket: bucket.id,
            ranges,
            after,
            prefix: Blob(prefix),
            limit: limit.clamp(1, u32::MAX as usize) as u32,
        };
        let op = ScanOp {
            range: KeyRange::prefixed(Bytes::new()),
            limit,
            bytes: None,
            values: false,
            r: None,
        };
        let request = SnapshotRequest::List(bucket.snapshot_id(), request);
        let groups = bucket.groups(touched);
        Self::new(bucket, request, op, groups)
    }

    fn new(bucket: BucketSnapshot, request: SnapshotRequest, op: ScanOp, groups: Groups) -> Self {
        Self {
            bucket,
            request,
            op,
            readers: Readers::new(groups),
            pages: BTreeMap::new(),
            is_unindexed: false,
            candidates: None,
            end: None,
            taken: 0,
            started: 0,
            reads: 0,
            items: Vec::new(),
            weight: 0,
        }
    }

    fn is_by_token(&self) -> bool {
        matches!(self.request, SnapshotRequest::List(..))
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        match kind {
            ReplyKind::Scanned(page) if self.candidates.is_none() => {
                self.pages.insert(from, page);
            }
            ReplyKind::Snapshot(reply) => {
                self.is_unindexed |= *reply == SnapshotReply::NotIndexed;
                self.readers.on_lost(from);
            }
            _ => {}
        }
    }

    pub(super) fn on_read(&mut self, index: usize, result: Result<Option<Record>, ClientError>) {
        let (micros, values) = (self.bucket.snapshot_id().micros, self.op.values);
        let Some(candidate) = self.candidates.as_mut().and_then(|it| it.get_mut(index)) else {
            return;
        };
        candidate.state = match result {
            Ok(record) => match record.as_ref().and_then(|it| it.summary(micros)) {
                Some(summary) => State::Live(summary, record.filter(|_| values)),
                None => State::Absent,
            },
            Err(error) => State::Failed(error),
        };
    }

    /// Adds the reads to start to `reads`, each with the index of its key.
    pub(super) fn advance(
        &mut self,
        cx: &mut Cx<'_, '_>,
        reads: &mut Vec<(usize, KeyRead)>,
    ) -> Progress {
        let has_answered = |node| self.pages.contains_key(&node);
        if self.candidates.is_none() && !self.readers.groups.is_met(has_answered) {
            let (nodes, progress) = self.readers.next(cx, has_answered);
            for node in nodes {
                cx.send(node, self.request.clone());
            }
            return match progress {
                Progress::Done(_) if self.is_unindexed => ClientError::NotOrdered.into(),
                progress => progress,
            };
        }
        let mut candidates = self.candidates.take().unwrap_or_else(|| self.merge());
        if let Some(progress) = self.take(&mut candidates, cx.is_late()) {
            return progress;
        }
        if self.taken == self.started {
            self.reads = 0;
        }
        while self.reads < READS_MAX
            && let Some(candidate) = candidates.get_mut(self.started)
        {
            if matches!(candidate.state, State::Unknown) {
                candidate.state = State::Reading;
                let read = KeyRead::new(self.bucket.clone(), candidate.key.clone());
                reads.push((self.started, read));
                self.reads += 1;
            }
            self.started += 1;
        }
        self.candidates = Some(candidates);
        Progress::Wait(cx.header.deadline)
    }

    /// Returns the keys that every response covers, in order.
    fn merge(&mut self) -> Vec<Candidate> {
        let (pages, range) = (std::mem::take(&mut self.pages), &self.op.range);
        let ends = pages.values().filter_map(|page| page.next.clone());
        self.end = ends.map(|end| end.0).min_by(|a, b| range.order(a, b));
        let mut listed: BTreeMap<Bytes, Vec<(NodeId, ScanEntry)>> = BTreeMap::new();
        for (node, page) in pages {
            for entry in page.entries {
                let key = &entry.key.0;
                let place = if self.is_by_token() {
                    token_place(self.bucket.record_key(key.clone()).token, key)
                } else {
                    key.clone()
                };
                listed.entry(place).or_default().push((node, entry));
            }
        }
        // A position is the last place examined in token order, and a bound of the remaining range in byte order.
        listed.retain(|place, _| match &self.end {
            Some(end) if self.is_by_token() => place <= end,
            Some(end) => (place < end) != range.reverse,
            None => true,
        });
        let mut known = BTreeMap::new();
        let mut candidates: Vec<_> = listed
            .into_iter()
            .map(|(place, entries)| self.candidate(place, &entries, &mut known))
            .collect();
        if range.reverse {
            candidates.reverse();
        }
        candidates
    }

    fn candidate(
        &self,
        place: Bytes,
        entries: &[(NodeId, ScanEntry)],
        known: &mut BTreeMap<PartitionId, Groups>,
    ) -> Candidate {
        let key = entries[0].1.key.0.clone();
        let token = self.bucket.record_key(key.clone()).token;
        let partition = self.bucket.view().ring.partition(token);
        let groups = known.entry(partition);
        let groups = groups.or_insert_with(|| self.bucket.groups([partition]));
        let agreed = entries.iter().map(|(_, entry)| entry).find(|entry| {
            let agrees = |node| {
                entries
                    .iter()
                    .any(|it| it.0 == node && it.1.digest == entry.digest)
            };
            entry.is_vote && groups.is_met(agrees)
        });
        let needs_value = self.op.values && self.op.range.folder(&key).is_none();
        let state = match agreed.map(|entry| (entry.live, &entry.record)) {
            Some((None, _)) => State::Absent,
            Some((Some(summary), record)) if record.is_some() || !needs_value => {
                State::Live(summary, record.clone())
            }
            _ => State::Unknown,
        };
        Candidate {
            key,
            place,
            is_listed_live: entries.iter().any(|(_, entry)| entry.live.is_some()),
            state,
        }
    }

    /// Moves the known candidates into the page. Returns the result once the page ends.
    fn take(&mut self, candidates: &mut [Candidate], is_late: bool) -> Option<Progress> {
        while let Some(candidate) = candidates.get_mut(self.taken) {
            let folder = self.op.range.folder(&candidate.key);
            let is_passed = !self.is_by_token() && !self.op.range.contains(&candidate.key);
            let mut is_last = false;
            match &mut candidate.state {
                _ if is_passed => {}
                State::Unknown | State::Reading if !is_late => return None,
                State::Unknown | State::Reading => {
                    let error = self.readers.groups.timeout(|_| false);
                    return Some(self.interrupt(candidates, error));
                }
                State::Failed(error) => {
                    let error = *error;
                    return Some(self.interrupt(candidates, error));
                }
                // A node that has listed it as live has not examined the rest of its folder.
                State::Absent => is_last = folder.is_some() && candidate.is_listed_live,
                State::Live(summary, record) => {
                    let item = match folder {
                        Some(folder) => {
                            self.op.range.pass_folder(&folder);
                            ScanItem::Folder(folder)
                        }
                        None => ScanItem::Key(candidate.key.clone(), *summary, record.take()),
                    };
                    self.weight += item.weight();
                    self.items.push(item);
                    is_last = self.items.len() >= self.op.limit
                        || self.op.bytes.is_some_and(|bytes| self.weight >= bytes)
                        || self.op.values && self.weight >= VALUE_BYTES_MAX;
                }
            }
            self.taken += 1;
            self.started = self.started.max(self.taken);
            if is_last {
                return Some(self.finish_after(candidate));
            }
        }
        let end = self.end.take();
        Some(self.finish(end))
    }

    /// Ends the page before the next candidate, or fails it if it has not advanced.
    fn interrupt(&mut self, candidates: &[Candidate], error: ClientError) -> Progress {
        match candidates[..self.taken].last() {
            Some(last) => self.finish_after(last),
            None => error.into(),
        }
    }

    fn finish_after(&mut self, last: &Candidate) -> Progress {
        if self.is_by_token() {
            return self.finish(Some(last.place.clone()));
        }
        self.op.range.pass_key(&last.key);
        self.finish(self.op.range.position())
    }

    fn finish(&mut self, end: Option<Bytes>) -> Progress {
        let items = std::mem::take(&mut self.items);
        if !self.is_by_token() {
            let next = end.and_then(|end| {
                self.op.range.advance(&end);
                self.op.range.position()
            });
            return Progress::Done(ClientReply::Scanned { items, next });
        }
        let keys = items.into_iter().filter_map(|item| match item {
            ScanItem::Key(key, summary, _) => Some(ListedKey::new(key, summary)),
            ScanItem::Folder(_) => None,
        });
        Progress::Done(ClientReply::Listed {
            keys: keys.collect(),
            next: end.as_ref().and_then(cursor_at),
        })
    }
}

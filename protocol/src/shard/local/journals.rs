//! Writes a journal entry in the batch of each record, and trims the entries that all peers have read.
//!
//! Invariants: once a tree has a journal, each of its records is committed with an entry or a gap. A shard's batches
//! commit in order, so all entries below a committed one are on disk or were refused with their records. The entry at a
//! cursor proves that the cursor belongs to this journal, so trimming leaves a marker in the place of its last entry. It
//! leaves a gap instead if some peer has not read that far. So a journal that begins with a marker, and has no gap, lists
//! every record that a peer may lack. Healing relies on that.
//! Bounds: see [`Journals::limits`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use torc_ring::{NodeId, PartitionId};

use super::LocalCx;
use super::fingerprints::{self, Fingerprints};
use crate::io::journal::Extent;
use crate::io::store::{Batch, CommitId, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::{Topology, TreeId};
use crate::types::hlc::Hlc;
use crate::types::rng::Rng;
use crate::types::time::{Mono, SECOND};
use crate::wire::Blob;
use crate::wire::journal::{ENTRIES_MAX, Entry, Page, Position};
use crate::wire::message::Cursor;

/// Journals may always take one part in this many of the stored bytes.
const STORED_PARTS: u64 = 50;
/// Beyond that, they take at most one part in this many of the spare disk space.
const SPARE_PARTS: u64 = 4;
/// The minimum interval between passes over all journals, in microseconds.
const SHRINK_EVERY: u64 = 2 * SECOND;
/// Maximum number of journals that one pass trims.
const SHRINK_TREES_MAX: usize = 256;

/// The journals of a shard's trees.
#[derive(Debug)]
pub(crate) struct Journals {
    trees: BTreeMap<TreeId, Journal>,
    /// The last entry that each commit in flight has for a tree, in order.
    open: VecDeque<(CommitId, TreeId, Position)>,
    /// The trims in flight, each with the first number that it deletes.
    trims: BTreeMap<CommitId, (TreeId, u64)>,
    /// The partitions that should get sessions soon, so that their journals stay short.
    pub(crate) due: BTreeSet<PartitionId>,
    /// Likewise, with other regions too, because their journals name keys that are being collected.
    pub(crate) due_everywhere: BTreeSet<PartitionId>,
    /// The number of entries in all journals.
    entries: u64,
    /// The number of fingerprints in memory, and its limit.
    remembered: usize,
    remembered_max: usize,
    /// The number and the size of the entries that this run has written.
    written: (u64, u64),
    /// This shard's part of the node's stored bytes, and of its spare disk space.
    pub(crate) stored_bytes: u64,
    pub(crate) spare_bytes: u64,
    shrunk_at: Mono,
    rng: Rng,
}

#[derive(Debug)]
struct Journal {
    epoch: u64,
    /// The numbers of the first entry and of the next one.
    first: u64,
    next: u64,
    /// The last committed entry.
    head: Option<Position>,
    begins_with_marker: bool,
    /// Each peer's cursor into this journal, as of the last complete session with that peer.
    readers: Vec<(NodeId, Position)>,
    recent: Fingerprints,
}

impl Journal {
    /// Changes the fingerprints in memory, and their total in `remembered`.
    fn remember(&mut self, remembered: &mut usize, change: impl FnOnce(&mut Fingerprints)) {
        *remembered -= self.recent.len();
        change(&mut self.recent);
        *remembered += self.recent.len();
    }

    /// Returns whether this run has seen the entry, so that a marker in its place proves nothing new.
    fn has(&self, position: Position) -> bool {
        self.head.is_some_and(|head| {
            head == position || (position.epoch == self.epoch && position.number < head.number)
        })
    }
}

impl Journals {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        Self {
            trees: BTreeMap::new(),
            open: VecDeque::new(),
            trims: BTreeMap::new(),
            due: BTreeSet::new(),
            due_everywhere: BTreeSet::new(),
            entries: 0,
            remembered: 0,
            remembered_max: settings.tree_bytes_max / fingerprints::BYTES_EACH,
            written: (1, 96),
            stored_bytes: 0,
            spare_bytes: u64::MAX,
            shrunk_at: Mono(0),
            rng: Rng::new(settings.seed ^ 0x6a6f_7572),
        }
    }

    pub(crate) fn restore(&mut self, extent: Extent) {
        let number = extent.last;
        let journal = Journal {
            first: extent.first,
            next: number + 1,
            head: extent.epoch.map(|epoch| Position { number, epoch }),
            begins_with_marker: extent.begins_with_marker,
            ..self.create()
        };
        self.entries += journal.next - journal.first;
        self.trees
            .insert((extent.bucket, extent.partition), journal);
    }

    fn create(&mut self) -> Journal {
        Journal {
            epoch: self.rng.next_u64() | 1,
            first: 0,
            next: 1,
            head: None,
            begins_with_marker: false,
            readers: Vec::new(),
            recent: Fingerprints::default(),
        }
    }

    fn begin(&mut self, tree: TreeId, begins_with_marker: bool) {
        let journal = Journal {
            begins_with_marker,
            ..self.create()
        };
        self.entries += journal.next;
        self.trees.insert(tree, journal);
    }

    pub(crate) fn head(&self, tree: TreeId) -> Option<Position> {
        self.trees.get(&tree)?.head
    }

    /// Returns whether a commit in flight has an entry of the tree.
    pub(crate) fn is_writing(&self, tree: TreeId) -> bool {
        self.open.iter().any(|it| it.1 == tree)
    }

    /// Returns the number of the first entry.
    pub(crate) fn first(&self, tree: TreeId) -> u64 {
        self.trees.get(&tree).map_or(0, |journal| journal.first)
    }

    /// Returns the highest version and the fingerprints of the committed entries from `first` on, if memory has them.
    pub(crate) fn recent(&self, tree: TreeId, first: u64) -> Option<(Hlc, Vec<u64>)> {
        let journal = self.trees.get(&tree)?;
        journal.recent.page(first, journal.head?.number)
    }

    /// Returns the page after a peer's cursor, if memory has it.
    pub(crate) fn recent_page(&self, tree: TreeId, after: Position) -> Option<Page> {
        let journal = self.trees.get(&tree).filter(|it| it.has(after))?;
        let (newest, fingerprints) = self.recent(tree, after.number + 1)?;
        let (number, epoch) = (after.number + fingerprints.len() as u64, journal.epoch);
        Some(Page {
            fingerprints,
            newest,
            reached: Position { number, epoch },
        })
    }

    /// Returns the write of the next entry of a tree that has a journal. A record's entry comes with its fingerprint.
    fn next(&mut self, tree: TreeId, entry: Entry, fingerprint: u64) -> Write {
        let journal = self.trees.get_mut(&tree).expect("the journal has begun");
        let (number, epoch) = (journal.next, journal.epoch);
        if let Entry::Record(_, digest) = &entry
            && self.remembered < self.remembered_max
        {
            let push = |it: &mut Fingerprints| it.push(number, fingerprint, digest.version.hlc);
            journal.remember(&mut self.remembered, push);
        }
        journal.next += 1;
        self.entries += 1;
        self.written = (self.written.0 + 1, self.written.1 + entry.weight() as u64);
        if number % ENTRIES_MAX as u64 == 0 {
            self.due.insert(tree.1);
        }
        put(tree, Position { number, epoch }, entry)
    }

    /// Returns the write of an entry without a record. Begins the tree's journal if necessary.
    pub(crate) fn append(&mut self, tree: TreeId, entry: Entry) -> Write {
        if !self.trees.contains_key(&tree) {
            self.begin(tree, false);
        }
        self.next(tree, entry, 0)
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        if let Some((tree, first)) = self.trims.remove(&id).filter(|_| !ok)
            && let Some(journal) = self.trees.get_mut(&tree)
        {
            self.entries += journal.first.saturating_sub(first);
            journal.first = journal.first.min(first);
            journal.begins_with_marker = false;
        }
        let at = self.open.partition_point(|it| it.0 < id);
        while let Some(&(_, tree, position)) = self.open.get(at).filter(|it| it.0 == id) {
            self.open.remove(at);
            let journal = self.trees.get_mut(&tree);
            let Some(journal) = journal.filter(|it| it.epoch == position.epoch) else {
                continue;
            };
            if !ok {
                journal.remember(&mut self.remembered, |it| it.forget(position.number));
            } else if journal.head.is_none_or(|it| it.number < position.number) {
                journal.head = Some(position);
            }
        }
    }

    /// Forgets the journals of the trees that the latest config has changed and that `is_kept` rejects. Returns the
    /// writes that delete them.
    pub(super) fn discard(
        &mut self,
        topo: &Topology,
        is_kept: impl Fn(TreeId) -> bool,
    ) -> Vec<Write> {
        let mut writes = Vec::new();
        for tree in topo.own.changed_keys(&self.trees) {
            if !(is_kept(tree) && has_peers(topo, tree))
                && let Some(journal) = self.trees.remove(&tree)
            {
                self.entries -= journal.next - journal.first;
                self.remembered -= journal.recent.len();
                writes.push(trim(tree, 0..u64::MAX));
            }
        }
        writes
    }

    /// Returns the approximate size of all journals, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.entries * (self.written.1 / self.written.0)
    }

    /// Returns the sizes above which journals no longer wait for dead peers, and for any peer. These peers then walk.
    fn limits(&self, settings: &ShardSettings) -> (u64, u64) {
        let least = (self.stored_bytes / STORED_PARTS).max(settings.journal_bytes_max / 256);
        let for_live = least.max(self.spare_bytes / SPARE_PARTS);
        (settings.journal_bytes_max.clamp(least, for_live), for_live)
    }
}

fn put((bucket, partition): TreeId, position: Position, entry: Entry) -> Write {
    Write::JournalPut {
        bucket,
        partition,
        position,
        entry,
    }
}

fn trim((bucket, partition): TreeId, numbers: std::ops::Range<u64>) -> Write {
    Write::JournalTrim {
        bucket,
        partition,
        numbers,
    }
}

/// Returns the other replicas of a tree, in either ring.
pub(super) fn peers(topo: &Topology, (bucket, partition): TreeId) -> impl Iterator<Item = NodeId> {
    let view = topo.view.as_ref();
    let owners = view.and_then(|view| Some(view.ring.owners_of(view.bucket(bucket)?, partition)));
    owners
        .into_iter()
        .flat_map(|it| it.current.iter().chain(it.target.into_iter().flatten()))
        .copied()
        .filter(|&node| node != topo.node())
}

fn has_peers(topo: &Topology, tree: TreeId) -> bool {
    peers(topo, tree).next().is_some()
}

impl LocalCx<'_> {
    /// Appends an entry for each record of a commit, unless the commit has a gap instead.
    pub(super) fn journal(&mut self, (owner, id): (Owner, CommitId), writes: &mut Vec<Write>) {
        let topo = self.topo;
        let has_gap = writes
            .iter()
            .any(|it| matches!(it, Write::JournalPut { .. }));
        let is_skipped = has_gap || (owner == Owner::Repair && topo.has(Mutant::CopyNotJournaled));
        for at in 0..writes.len() {
            let Write::Merge { key, record, .. } = &writes[at] else {
                continue;
            };
            let tree = topo.tree_of(key);
            let is_first = self.floors.occupancy.unwritten.remove(&tree);
            let has_begun = self.known.journals.trees.contains_key(&tree);
            if is_skipped || !(has_begun || (topo.has_journals() && has_peers(topo, tree))) {
                continue;
            }
            let (token, key, digest) = (key.token, Blob(key.key.clone()), record.digest());
            let fingerprint = self.fingerprint(token, &key.0, &digest);
            let journals = &mut self.known.journals;
            if !has_begun {
                let has_origin = is_first || topo.has(Mutant::JournalClaimsOrigin);
                journals.begin(tree, has_origin);
                if has_origin {
                    writes.push(put(tree, Position::ORIGIN, Entry::Marker));
                }
            }
            let entry = Entry::Record(Cursor { token, key }, digest);
            writes.push(journals.next(tree, entry, fingerprint));
        }
        let journals = &mut self.known.journals;
        for write in writes {
            if let &mut Write::JournalPut {
                bucket,
                partition,
                position,
                ..
            } = write
            {
                let tree = (bucket, partition);
                if journals
                    .open
                    .back()
                    .is_some_and(|it| (it.0, it.1) == (id, tree))
                {
                    journals.open.pop_back();
                }
                journals.open.push_back((id, tree, position));
            }
        }
    }

    /// Records a peer's cursor into a local journal, and trims what no replica needs any more.
    pub(crate) fn on_journal_read(&mut self, tree: TreeId, peer: NodeId, cursor: Option<Position>) {
        let Some(journal) = self.known.journals.trees.get_mut(&tree) else {
            return;
        };
        let is_other = |node| node != peer && peers(self.topo, tree).any(|it| it == node);
        journal.readers.retain(|it| is_other(it.0));
        journal.readers.extend(cursor.map(|cursor| (peer, cursor)));
        self.trim_journal(tree, |_| true);
    }

    /// Trims a journal up to the lowest cursor of the peers that pass `is_awaited`.
    fn trim_journal(&mut self, tree: TreeId, is_awaited: impl Fn(NodeId) -> bool) {
        let journals = &mut self.known.journals;
        let Some(journal) = journals.trees.get_mut(&tree) else {
            return;
        };
        let Some(mut last) = journal.head else { return };
        for peer in peers(self.topo, tree).filter(|&it| is_awaited(it)) {
            match journal.readers.iter().find(|it| it.0 == peer) {
                // It has to walk anyway.
                Some(&(_, it)) if it.number < journal.first && self.topo.dead.contains(&peer) => {}
                Some(&(_, it)) if !journal.has(it) => return,
                Some(&(_, it)) if it.number < last.number => last = it,
                Some(_) => {}
                None => return,
            }
        }
        let has_read = |peer| {
            let mut readers = journal.readers.iter();
            readers.any(|&(node, it)| node == peer && it.number >= last.number && journal.has(it))
        };
        let is_read = peers(self.topo, tree).all(has_read);
        let closes_gap = is_read && !journal.begins_with_marker && last.number == journal.first;
        if (last.number > journal.first || closes_gap) && !self.topo.closing {
            journal.begins_with_marker = is_read;
            let first = std::mem::replace(&mut journal.first, last.number);
            journals.entries -= last.number - first;
            journal.remember(&mut journals.remembered, |it| it.forget(last.number));
            let writes = vec![
                trim(tree, first..last.number),
                put(tree, last, if is_read { Entry::Marker } else { Entry::Gap }),
            ];
            let (id, sync) = (self.fx.new_commit(Owner::Journal), Sync::Policy);
            journals.trims.insert(id, (tree, first));
            self.fx.submit(id, Batch { writes, sync });
        }
    }

    /// Keeps the journals within their limits.
    pub(crate) fn shrink_journals(&mut self) {
        let (topo, now, journals) = (self.topo, self.now.mono, &mut self.known.journals);
        let (for_dead, for_live) = journals.limits(&topo.settings);
        if journals.bytes() <= for_dead || now.since(journals.shrunk_at) < SHRINK_EVERY {
            return;
        }
        journals.shrunk_at = now;
        let lengths = journals.trees.iter();
        let mut trees: Vec<_> = lengths.map(|(&id, it)| (it.next - it.first, id)).collect();
        trees.sort_unstable_by_key(|&(length, _)| std::cmp::Reverse(length));
        trees.truncate(SHRINK_TREES_MAX);
        for (limit, awaits_live) in [(for_dead, true), (for_live, false)] {
            for &(_, tree) in &trees {
                if self.known.journals.bytes() > limit {
                    let is_awaited = |peer| awaits_live && !topo.dead.contains(&peer);
                    self.trim_journal(tree, is_awaited);
                }
            }
        }
    }
}

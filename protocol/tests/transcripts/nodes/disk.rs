//! In-memory disks of the test nodes, with fault injection.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::hlc::Hlc;
use torc_protocol::io::journal::Progress;
use torc_protocol::io::memory_store::{PageLimits, Tables};
use torc_protocol::message::{OpId, WritePurpose};
use torc_protocol::record::{Parts, Record};
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::store::{
    Found, HintCounter, HintTotal, Query, StateKey, StoreError, Sync, Write,
};
use torc_protocol::time::SECOND;
use torc_protocol::version::Version;
use torc_protocol::wire::journal::Entry;
use torc_ring::{NodeId, PartitionId};

use super::network::{request_message, write_kind};
use super::{Cluster, Node, record_key};

impl Cluster {
    pub fn hold_commits(&mut self, ids: &[NodeId]) {
        for &id in ids {
            self.node(id).hold_commits = true;
        }
    }

    pub fn release_commits(&mut self, id: NodeId) {
        self.node(id).hold_commits = false;
    }

    /// Completes the oldest pending commit with `result`, and returns its sync mode.
    pub fn commit(&mut self, id: NodeId, result: Result<(), StoreError>) -> Option<Sync> {
        let node = self.node(id);
        let (commit, batch) = node.commits.pop_front()?;
        let sync = batch.sync;
        let bytes = batch.writes.iter().map(|write| match write {
            Write::Merge { key, record, .. } => key.key.len() + record.len(),
            _ => 0,
        });
        let bytes: usize = bytes.sum();
        if result.is_ok() {
            batch
                .writes
                .into_iter()
                .for_each(|write| node.tables.apply(write));
        }
        self.record_bytes += bytes;
        self.input(id, Input::Committed(commit, result));
        Some(sync)
    }

    /// Sets whether the disk is full. A full disk refuses values and hints.
    pub fn fill_disk(&mut self, id: NodeId, full: bool) {
        self.node(id).full = full;
    }

    pub fn hold_reads(&mut self, id: NodeId) {
        self.node(id).hold_reads = true;
    }

    /// Evaluates the pending reads now, without delivering their results.
    pub fn snapshot_reads(&mut self, id: NodeId) {
        let node = self.node(id);
        for at in 0..node.reads.len() {
            let found = node.find(&node.reads[at].1);
            node.reads[at].2 = Some(found);
        }
    }

    pub fn release_reads(&mut self, id: NodeId) {
        self.node(id).hold_reads = false;
    }

    /// Completes the node's oldest pending read, even if reads are held. Returns `false` if there is none.
    pub fn answer_read(&mut self, id: NodeId) -> bool {
        let node = self.node(id);
        let Some((read, query, found)) = node.reads.pop_front() else {
            return false;
        };
        let found = found.unwrap_or_else(|| node.find(&query));
        if let Found::Digests { entries, .. } = &found {
            node.scanned += entries.len();
        }
        if let Found::IndexKeys(keys) = &found {
            node.swept += keys.len();
        }
        self.input(id, Input::Read(read, Ok(found)));
        true
    }

    /// Counts the node's pending scans of its index.
    pub fn waiting_scans(&self, id: NodeId) -> usize {
        let reads = self.peek(id).reads.iter();
        reads
            .filter(|(_, query, _)| matches!(query, Query::Scan(_)))
            .count()
    }

    /// Counts the node's pending digest scans.
    pub fn waiting_digests(&self, id: NodeId) -> usize {
        let reads = self.peek(id).reads.iter();
        reads
            .filter(|(_, query, _)| matches!(query, Query::Digests { .. }))
            .count()
    }

    /// Counts the node's pending reads of records that other replicas lack.
    pub fn waiting_pulls(&self, id: NodeId) -> usize {
        let reads = self.peek(id).reads.iter();
        reads
            .filter(|(_, query, _)| matches!(query, Query::Keys { .. } | Query::Page { .. }))
            .count()
    }

    /// Counts the node's registers with an intent or commit record, and its markers of them.
    pub fn unsettled(&self, id: NodeId) -> usize {
        let tables = &self.peek(id).tables;
        let markers = tables
            .states
            .keys()
            .filter(|key| matches!(key, StateKey::Unsettled(..)));
        markers.count()
            + tables
                .records
                .values()
                .filter(|it| it.is_unsettled())
                .count()
    }

    /// Returns the number of entries in the node's change logs.
    pub fn log_len(&self, id: NodeId) -> usize {
        self.peek(id)
            .tables
            .logs
            .values()
            .map(|log| log.entries.len())
            .sum()
    }

    /// Returns a node's change logs, for a test to roll them back.
    pub fn logs(
        &mut self,
        id: NodeId,
    ) -> &mut BTreeMap<torc_ring::BucketId, torc_protocol::io::change_log::MemoryLog> {
        &mut self.node(id).tables.logs
    }

    /// Counts the node's journal entries that name a key.
    pub fn journal_names(&self, id: NodeId) -> usize {
        let journals = self.peek(id).tables.journals.values();
        let entries = journals.flat_map(BTreeMap::values);
        entries
            .filter(|it| matches!(it.1, Entry::Record(..)))
            .count()
    }

    /// Returns whether the node's journals list every record that a peer may lack.
    pub fn has_complete_journals(&self, id: NodeId) -> bool {
        self.peek(id).tables.journals.values().all(|journal| {
            let mut entries = journal.values().map(|it| &it.1);
            entries.next() == Some(&Entry::Marker) && entries.all(|it| *it != Entry::Gap)
        })
    }

    fn progress(&self, id: NodeId) -> impl Iterator<Item = (PartitionId, Progress)> {
        let states = self.peek(id).tables.states.iter();
        states.filter_map(|(key, value)| match key {
            StateKey::Progress(_, partition) => Some((*partition, Progress::decode(value)?)),
            _ => None,
        })
    }

    /// Counts the node's stored cursors.
    pub fn cursors(&self, id: NodeId) -> usize {
        self.progress(id).map(|it| it.1.cursors.len()).sum()
    }

    /// Returns the partitions in which the node needs no walk to merge from `peer`.
    pub fn followed_partitions(&self, id: NodeId, peer: NodeId) -> Vec<PartitionId> {
        let follows = |it: &Progress| it.cursors.get(&peer).is_some_and(|it| it.walk.is_none());
        let followed = self.progress(id).filter(|it| follows(&it.1));
        followed.map(|it| it.0).collect()
    }

    pub fn partition(&self, key: &[u8]) -> PartitionId {
        let bits = self.nodes[0].view.config.partition_bits;
        record_key(key).token.partition(bits)
    }

    pub fn image(&self, id: NodeId) -> Tables {
        self.peek(id).tables.clone()
    }

    /// Restarts the node from an earlier image of its disk.
    pub fn roll_back(&mut self, id: NodeId, image: Tables) {
        self.node(id).tables = image;
        self.restart(id);
    }

    pub fn index_len(&self, id: NodeId) -> usize {
        self.peek(id).tables.index.len()
    }

    pub fn waiting_commits(&self, id: NodeId) -> usize {
        self.peek(id).commits.len()
    }

    pub fn waiting_writes(&self, id: NodeId) -> Vec<Write> {
        self.peek(id)
            .commits
            .iter()
            .flat_map(|(_, batch)| batch.writes.clone())
            .collect()
    }

    /// Counts the partitions, across all buckets, for which the node has stored a floor or a close.
    pub fn marks(&self, id: NodeId) -> usize {
        let states = self.peek(id).tables.states.keys();
        states
            .filter(|key| matches!(key, StateKey::Floor(..)))
            .count()
    }

    pub fn estimates(&self, id: NodeId) -> usize {
        let states = self.peek(id).tables.states.keys();
        states
            .filter(|key| matches!(key, StateKey::Estimate(..)))
            .count()
    }

    pub fn stored(&self, id: NodeId, key: &[u8]) -> Option<Record> {
        self.peek(id).tables.records.get(&record_key(key)).cloned()
    }

    pub fn value(&self, id: NodeId, key: &[u8]) -> Option<Bytes> {
        self.stored(id, key).map(|record| record.value_bytes())
    }

    /// Stores a record as if an earlier run had left it, together with an unreadable Merkle tree.
    pub fn plant(&mut self, id: NodeId, key: &[u8], record: Record) {
        let (node, key) = (self.node(id), record_key(key));
        let partition = key.token.partition(node.view.config.partition_bits);
        node.shard
            .restore_tree(key.bucket, partition, Bytes::from_static(b"?"));
        node.tables.apply(Write::merge(key, record));
    }

    /// Commits a record on one replica only, by delivering it as a hint.
    pub fn plant_behind_the_back(&mut self, id: NodeId, key: &[u8], record: Record) {
        let kind = write_kind(key, record, WritePurpose::Hint);
        let message = request_message(OpId::new(0, 4_712), self.ring(id), kind);
        let other = self.ids().into_iter().find(|&other| other != id);
        self.input(id, Input::Peer(other.expect("another node"), message));
        self.settle();
    }

    /// Silently drops a key from the node's disk.
    pub fn lose(&mut self, id: NodeId, key: &[u8]) {
        self.node(id).tables.records.remove(&record_key(key));
    }

    /// A record newer than everything minted so far.
    pub fn record(&self, node: u64, value: &[u8]) -> Record {
        let hlc = Hlc::from_micros(self.now.wall.0 + SECOND);
        let version = Version {
            hlc,
            node: NodeId(node),
        };
        Record::value(Parts {
            version,
            expiry: None,
            content_type: b"",
            value,
        })
    }

    pub fn durable_bound(&self, id: NodeId) -> Hlc {
        self.peek(id).bound()
    }

    pub fn hints_on_disk(&self, id: NodeId) -> usize {
        self.peek(id).tables.hints.len()
    }

    /// Corrupts the oldest hint on the node's disk.
    pub fn damage_oldest_hint(&mut self, id: NodeId) {
        let node = self.node(id);
        let oldest = node.tables.hints.keys().min_by_key(|at| at.seq).copied();
        node.bad_hints.extend(oldest);
    }

    pub fn hints_waiting(&self, id: NodeId) -> u64 {
        self.books(id).2
    }

    /// Returns the numbers of delivered, dropped and pending hints, according to the node's events.
    pub fn books(&self, id: NodeId) -> (u64, u64, u64) {
        let (mut delivered, mut dropped) = (0, 0);
        let mut waiting = BTreeMap::new();
        for event in &self.peek(id).events {
            match event {
                Event::HintDelivered { .. } => delivered += 1,
                Event::HintsDropped { count, .. } => dropped += count,
                Event::Hints {
                    target,
                    waiting: now,
                    ..
                } => {
                    waiting.insert(*target, *now);
                }
                _ => {}
            }
        }
        (delivered, dropped, waiting.values().sum())
    }
}

impl Node {
    /// Fails if the disk is full and the oldest pending batch holds a value or a hint.
    pub(super) fn room_for_next(&self) -> Result<(), StoreError> {
        let is_large = |write: &Write| match write {
            Write::Merge { record, .. } => !record.is_deletion(),
            Write::HintPut { .. } => true,
            _ => false,
        };
        let next = self.commits.front().map(|(_, batch)| batch);
        if self.full
            && next.is_some_and(|it| !it.may_use_reserve() && it.writes.iter().any(is_large))
        {
            Err(StoreError::Full)
        } else {
            Ok(())
        }
    }

    pub(super) fn bound(&self) -> Hlc {
        self.timestamp(StateKey::HlcBound(0)).unwrap_or_default()
    }

    pub(super) fn newest_bound(&self) -> Option<Hlc> {
        self.timestamp(StateKey::NewestBound(0))
    }

    fn timestamp(&self, key: StateKey) -> Option<Hlc> {
        let bytes = self.tables.states.get(&key)?;
        let number = bytes[..].try_into().expect("eight bytes");
        Some(Hlc(u64::from_be_bytes(number)))
    }

    pub(super) fn totals(&self) -> Vec<HintTotal> {
        HintCounter::count(&self.tables.hints)
    }

    fn find(&self, query: &Query) -> Found {
        let found = self.tables.query(query, PageLimits::default());
        let mut found = found.expect("one conflict mode");
        if let Found::Hints(hints) = &mut found {
            for (at, hint) in hints {
                hint.take_if(|_| self.bad_hints.contains(at));
            }
        }
        found
    }
}

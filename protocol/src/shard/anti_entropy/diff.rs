//! Compares the keys and digests of two replicas, range by range and page by page.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use torc_ring::{BucketId, Token};

use super::{Reader, SessionCx};
use crate::io::store::{DigestEntry, Query};
use crate::shard::effects::Owner;
use crate::shard::local::floors::{DropSet, RecordToDrop};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::Blob;
use crate::wire::message::{Cursor, OpId, RecordKey};
use crate::wire::sync::{DIGESTS_MAX, SYNC_BYTES_MAX, SyncAsk, SyncEntry};

/// Maximum number of keys per pull or push.
const BATCH: usize = 256;

/// The next action of a comparison.
#[derive(Debug)]
pub(super) enum Next {
    /// Wait for an operation in flight.
    Wait,
    /// Send a request to the peer.
    Ask(SyncAsk),
    /// Let all replicas decide about these keys.
    Vote(Vec<Cursor>),
    /// All ranges are equal.
    Done,
}

/// The keys between two tokens, both included, and within optional bounds among those.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeySpan {
    pub(super) tokens: (Token, Token),
    pub(super) after: Option<Cursor>,
    pub(super) upto: Option<Cursor>,
}

impl KeySpan {
    pub(super) fn of_tokens(tokens: (Token, Token)) -> Self {
        Self {
            tokens,
            after: None,
            upto: None,
        }
    }
}

/// Which records a comparison moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exchange {
    /// Those that either side lacks.
    Both,
    /// Those that this side lacks.
    Pull,
    /// Like `Pull`, and also those that a raise could do without, so that a cursor can pass them.
    PullAll,
}

#[derive(Debug)]
pub(super) struct Diff {
    pub(super) bucket: BucketId,
    ranges: VecDeque<KeySpan>,
    /// Where states differ, each side may hold part of the merged state (siblings).
    both: bool,
    exchange: Exchange,
    ours: Side,
    theirs: Side,
    /// Differences that must be repaired.
    needed: MissingKeys,
    /// Differences in versions newer than the raise's target. They are skipped if a disk is full.
    extra: MissingKeys,
    /// The directions in which an `extra` record was refused.
    full: Vec<Direction>,
    moving: Moving,
    floors: Floors,
    /// In a rebuild: the local records that the peer does not hold.
    pub(super) doom: DropSet,
    doomed_max: usize,
    /// The number of keys in which this side lacks a version before `lacked_before`.
    pub(super) lacked: u64,
    pub(super) lacked_before: Hlc,
    /// Whether a difference at or below the floor goes to a vote, and the keys that wait for one, in order.
    pub(super) has_votes: bool,
    disputed: Vec<Cursor>,
}

/// The floors of the two sides.
#[derive(Clone, Copy, Debug)]
pub(super) struct Floors {
    /// Up to this timestamp, versions are accepted only from a replica with at least this floor.
    pub(super) intake: Hlc,
    pub(super) theirs: Hlc,
    pub(super) ours: Hlc,
    /// The target floor of a rebuild.
    pub(super) rebuild: Option<Hlc>,
    /// Newer versions are sent only to a side that holds an older one, because they may have overwritten a
    /// tombstone for that older version.
    pub(super) upto: Hlc,
}

impl Floors {
    /// Whether this side accepts `version` from the peer; `holds` is true if it has an older one.
    fn takes(&self, version: Hlc, holds: bool) -> bool {
        (version <= self.upto || holds) && (version > self.intake || self.theirs >= self.intake)
    }

    /// Whether the peer would accept `version` from this side; `holds` is true if it has an older one.
    fn gives(&self, version: Hlc, holds: bool) -> bool {
        (version <= self.upto || holds) && (version > self.theirs || self.ours >= self.theirs)
    }

    /// Whether this side should have `version` already, unless it was deleted.
    fn cover(&self, version: Hlc) -> bool {
        self.intake == self.ours && version <= self.ours
    }

    fn dooms(&self, version: Hlc) -> bool {
        self.rebuild.is_some_and(|floor| version <= floor)
    }
}

/// Keys that are newer on the peer (`pull`) and newer here (`push`), in order.
#[derive(Debug, Default)]
struct MissingKeys {
    pull: VecDeque<Cursor>,
    push: VecDeque<Cursor>,
}

impl MissingKeys {
    fn has_room(&self) -> bool {
        self.pull.len() < BATCH && self.push.len() < BATCH
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// From the peer.
    Pull,
    /// To the peer.
    Push,
}

/// The batch of records in flight.
#[derive(Debug)]
enum Moving {
    Nothing,
    /// The first `asked` keys of the queue were requested, from the peer or the local disk. Once the
    /// records arrive, the first `done` of them are being stored.
    Keys {
        way: Direction,
        extra: bool,
        asked: usize,
        done: usize,
    },
}

/// One side's keys in the current range that were read but not yet compared.
#[derive(Debug, Default)]
struct Side {
    entries: VecDeque<(Cursor, Digest, Lifetime)>,
    after: Option<Cursor>,
    /// The last key of the range, if that is not the last one of its token.
    upto: Option<Cursor>,
    /// The range was read to its end.
    ended: bool,
    /// A page is being read.
    reading: bool,
}

/// When a local record is dead. The peer does not report that of its own records.
#[derive(Clone, Copy, Debug, Default)]
struct Lifetime {
    dead_at: Option<Hlc>,
    /// Whether `dead_at` depends on an expiry, so that a higher clock offset delays it.
    expires: bool,
}

impl Side {
    fn of(range: Option<&KeySpan>) -> Self {
        Self {
            after: range.and_then(|it| it.after.clone()),
            upto: range.and_then(|it| it.upto.clone()),
            ..Self::default()
        }
    }

    fn take(
        &mut self,
        entries: impl Iterator<Item = (Cursor, Digest, Lifetime)>,
        reached: Option<Cursor>,
    ) {
        let upto = self.upto.as_ref();
        self.entries
            .extend(entries.filter(|(at, ..)| upto.is_none_or(|upto| at <= upto)));
        self.ended = reached.is_none() || (upto.is_some() && reached.as_ref() >= upto);
        self.after = reached;
        self.reading = false;
    }
}

impl Diff {
    pub(super) fn new(
        bucket: BucketId,
        ranges: VecDeque<KeySpan>,
        both: bool,
        exchange: Exchange,
        floors: Floors,
        doomed_max: usize,
    ) -> Self {
        Self {
            bucket,
            ours: Side::of(ranges.front()),
            theirs: Side::of(ranges.front()),
            ranges,
            both,
            exchange,
            needed: MissingKeys::default(),
            extra: MissingKeys::default(),
            full: Vec::new(),
            moving: Moving::Nothing,
            floors,
            doom: DropSet::default(),
            doomed_max,
            lacked: 0,
            lacked_before: Hlc(0),
            has_votes: false,
            disputed: Vec::new(),
        }
    }

    /// Compares only these keys, in order, each with the local digest and the peer's.
    pub(super) fn preload(&mut self, keys: impl Iterator<Item = (Cursor, Option<Digest>, Digest)>) {
        self.ranges = [KeySpan::of_tokens((Token(0), Token(u64::MAX)))].into();
        (self.ours.ended, self.theirs.ended) = (true, true);
        for (at, ours, theirs) in keys {
            let entry = |digest| (at.clone(), digest, Lifetime::default());
            self.ours.entries.extend(ours.map(entry));
            self.theirs.entries.push_back(entry(theirs));
        }
    }

    /// Returns whether no record was skipped for a full disk.
    pub(super) fn is_complete(&self) -> bool {
        self.full.is_empty()
    }

    /// Whether the local floor was `floor` when the comparison began.
    pub(super) fn is_at(&self, floor: Hlc) -> bool {
        self.floors.ours == floor
    }

    /// Records the peer's floor, keeping the lowest one reported.
    pub(super) fn hear(&mut self, theirs: Hlc) {
        self.floors.theirs = self.floors.theirs.min(theirs);
    }

    pub(super) fn on_theirs(&mut self, entries: Vec<(Cursor, Digest)>, reached: Option<Cursor>) {
        // A page that makes no progress ends the range; a later session will retry.
        let reached = reached.filter(|at| Some(at) > self.theirs.after.as_ref());
        let entries = entries
            .into_iter()
            .map(|(at, digest)| (at, digest, Lifetime::default()));
        self.theirs.take(entries, reached);
    }

    pub(super) fn on_ours(&mut self, entries: Vec<DigestEntry>, reached: Option<(Token, Bytes)>) {
        let entries = entries.into_iter().map(|entry| {
            let lifetime = Lifetime {
                dead_at: entry.dead_at,
                expires: entry.last_expiry.is_some(),
            };
            (cursor(entry.token, entry.key), entry.digest, lifetime)
        });
        let reached = reached.map(|(token, key)| cursor(token, key));
        self.ours.take(entries, reached);
    }

    /// Compares the keys that both sides have loaded.
    fn compare(&mut self) {
        while self.needed.has_room() && self.extra.has_room() && self.disputed.len() < BATCH {
            let order = match (self.ours.entries.front(), self.theirs.entries.front()) {
                (Some((ours, ..)), Some((theirs, ..))) => ours.cmp(theirs),
                (Some(_), None) if self.theirs.ended => std::cmp::Ordering::Less,
                (None, Some(_)) if self.ours.ended => std::cmp::Ordering::Greater,
                _ => return,
            };
            let ours = order
                .is_le()
                .then(|| self.ours.entries.pop_front())
                .flatten();
            let theirs = order
                .is_ge()
                .then(|| self.theirs.entries.pop_front())
                .flatten();
            let (left, right) = (
                ours.as_ref().map(|(_, digest, _)| *digest),
                theirs.as_ref().map(|(_, digest, _)| *digest),
            );
            if left == right {
                continue;
            }
            let merge = self.both && left.is_some() && right.is_some();
            let floors = self.floors;
            if self.has_votes
                && floors.theirs == floors.ours
                && left
                    .max(right)
                    .is_some_and(|it| floors.cover(it.version.hlc))
            {
                self.disputed.extend(ours.or(theirs).map(|(at, ..)| at));
                continue;
            }
            // An old set that is ahead of the peer's is replaced as a whole, below. Removing only its values would leave a
            // deletion that nobody has made, and that would spread if the peer has merely lost them.
            if self.reconciles()
                && let Some((at, digest, _)) = &ours
                && !(left > right && floors.dooms(digest.version.hlc))
            {
                // The peer's set, or its absence, tells which of the local values are gone.
                self.want(Direction::Pull, digest.version.hlc, at.clone());
                continue;
            }
            let dead_at = ours.as_ref().and_then(|(.., lifetime)| lifetime.dead_at);
            let dies = dead_at.is_some_and(|at| floors.dooms(at)) && theirs.is_none();
            // A deletion that the new floor hides can wait for collection. An expired value cannot: it may have been
            // deleted, and a higher clock offset would reveal it again.
            let doomed = ours.as_ref().is_some_and(|(_, digest, lifetime)| {
                left > right && floors.dooms(digest.version.hlc) && (!dies || lifetime.expires)
            });
            self.doom.overflowed |= doomed && self.doom.records.len() >= self.doomed_max;
            if doomed && self.doom.overflowed {
                continue;
            }
            if let Some((at, digest, _)) = &theirs
                && (right > left || merge || doomed)
                && floors.takes(
                    digest.version.hlc,
                    left.is_some() || self.exchange == Exchange::PullAll,
                )
            {
                // Two sibling sets with the same newest write do not show which one lacks a value.
                let is_newer = !merge || left.map(|it| it.version) < Some(digest.version);
                self.lacked += u64::from(is_newer && digest.version.hlc < self.lacked_before);
                self.want(Direction::Pull, digest.version.hlc, at.clone());
            }
            let Some((at, digest, _)) = ours else {
                continue;
            };
            if doomed {
                // Copy the key, so that a long-lived entry does not keep its whole page in memory.
                let at = cursor(at.token, Bytes::copy_from_slice(&at.key.0));
                let record = RecordToDrop {
                    digest,
                    instead: None,
                };
                self.doom.records.insert(at, record);
            } else if (left > right || merge)
                && self.exchange == Exchange::Both
                && floors.gives(digest.version.hlc, right.is_some())
            {
                self.want(Direction::Push, digest.version.hlc, at);
            }
        }
    }

    fn want(&mut self, way: Direction, version: Hlc, at: Cursor) {
        let extra = version > self.floors.upto;
        if !extra || !self.full.contains(&way) {
            self.keys(extra, way).push_back(at);
        }
    }

    /// Returns the next action. Issues local disk reads itself.
    pub(super) fn next(&mut self, cx: &mut SessionCx<'_, '_>, session: OpId) -> Next {
        if !matches!(self.moving, Moving::Nothing) {
            return Next::Wait;
        }
        loop {
            self.compare();
            let over = self.is_range_over();
            if let Some((way, keys)) = self.take_up(over) {
                if way == Direction::Pull {
                    let bucket = self.bucket;
                    return Next::Ask(SyncAsk::Pull { bucket, keys });
                }
                self.read_for_push(cx, session, &keys);
                return Next::Wait;
            }
            if self.disputed.len() >= BATCH || (over && !self.disputed.is_empty()) {
                return Next::Vote(std::mem::take(&mut self.disputed));
            }
            if !over {
                return self.read_on(cx, session);
            }
            self.ranges.pop_front();
            if self.ranges.is_empty() {
                return Next::Done;
            }
            (self.ours, self.theirs) =
                (Side::of(self.ranges.front()), Side::of(self.ranges.front()));
        }
    }

    /// Returns the next batch of keys to transfer, once it is full or the range is finished.
    fn take_up(&mut self, over: bool) -> Option<(Direction, Vec<Cursor>)> {
        for extra in [false, true] {
            for way in [Direction::Pull, Direction::Push] {
                let keys = self.keys(extra, way);
                let asked = keys.len().min(BATCH);
                if asked == BATCH || (over && asked > 0) {
                    let keys = keys.iter().take(asked).cloned().collect();
                    self.moving = Moving::Keys {
                        way,
                        extra,
                        asked,
                        done: asked,
                    };
                    return Some((way, keys));
                }
            }
        }
        None
    }

    fn keys(&mut self, extra: bool, way: Direction) -> &mut VecDeque<Cursor> {
        let lacking = if extra {
            &mut self.extra
        } else {
            &mut self.needed
        };
        match way {
            Direction::Pull => &mut lacking.pull,
            Direction::Push => &mut lacking.push,
        }
    }

    fn is_range_over(&self) -> bool {
        let side = |side: &Side| side.ended && side.entries.is_empty();
        self.ranges.is_empty() || (side(&self.ours) && side(&self.theirs))
    }

    /// Requests the next page for each side that has run out of keys.
    fn read_on(&mut self, cx: &mut SessionCx<'_, '_>, session: OpId) -> Next {
        let Some((first, last)) = self.ranges.front().map(|it| it.tokens) else {
            return Next::Done;
        };
        let wanted = |side: &Side| side.entries.is_empty() && !side.ended && !side.reading;
        if wanted(&self.ours) {
            self.ours.reading = true;
            let query = Query::Digests {
                bucket: self.bucket,
                first,
                last,
                after: self.ours.after.clone().map(|at| (at.token, at.key.0)),
                limit: DIGESTS_MAX,
            };
            let read = cx.local.fx.read(Owner::Repair, query);
            cx.shared.reads.insert(read, Reader::Ours(session));
        }
        if wanted(&self.theirs) {
            self.theirs.reading = true;
            return Next::Ask(SyncAsk::Digests {
                bucket: self.bucket,
                range: (first, last),
                after: self.theirs.after.clone(),
            });
        }
        Next::Wait
    }

    fn read_for_push(&self, cx: &mut SessionCx<'_, '_>, session: OpId, keys: &[Cursor]) {
        let keys = keys.iter().map(|at| record_key(self.bucket, at));
        let query = Query::Keys {
            keys: keys.collect(),
            bytes: SYNC_BYTES_MAX,
        };
        let read = cx.local.fx.read(Owner::Repair, query);
        cx.shared.reads.insert(read, Reader::Push(session));
    }

    /// Notes that records have arrived for the keys up to `reached`, or for the whole batch if it is `None`.
    pub(super) fn on_records(&mut self, reached: Option<&Cursor>) {
        if let Moving::Keys {
            way, extra, asked, ..
        } = self.moving
        {
            let done = upto(self.keys(extra, way), asked, reached);
            self.moving = Moving::Keys {
                way,
                extra,
                asked,
                done,
            };
        }
    }

    /// Takes back the keys that a vote has not reached.
    pub(super) fn dispute_again(&mut self, keys: Vec<Cursor>) {
        self.disputed.splice(..0, keys);
    }

    /// Whether this rebuilds sibling sets, most of which are compared value by value.
    pub(super) fn reconciles(&self) -> bool {
        self.both && self.floors.rebuild.is_some()
    }

    /// Returns each key that the last pull has answered and that is not doomed, with the peer's record if it has one.
    pub(super) fn pulled(&self, entries: Vec<SyncEntry>) -> Vec<(RecordKey, Option<Record>)> {
        let Moving::Keys { done, .. } = self.moving else {
            return Vec::new();
        };
        let mut records: BTreeMap<_, _> = entries
            .into_iter()
            .map(|entry| (entry.at, entry.record))
            .collect();
        self.needed
            .pull
            .iter()
            .take(done)
            .filter(|at| !self.doom.records.contains_key(at))
            .map(|at| (record_key(self.bucket, at), records.remove(at)))
            .collect()
    }

    /// Holds back the records that will replace a higher, doomed state until that is dropped: merging them now would
    /// change nothing, and would look like a concurrent write to the key. Returns the other entries.
    pub(super) fn keep_replacements(&mut self, mut entries: Vec<SyncEntry>) -> Vec<SyncEntry> {
        entries.retain(|entry| match self.doom.records.get_mut(&entry.at) {
            Some(doomed) if self.both || entry.record.digest() <= doomed.digest => {
                doomed.instead = Some(entry.record.clone());
                false
            }
            _ => true,
        });
        entries
    }

    /// Takes the records that need a vote out of a batch. The peer's floor or journal may not have shown that they do.
    pub(super) fn dispute_older(&mut self, mut entries: Vec<SyncEntry>) -> Vec<SyncEntry> {
        if self.has_votes {
            let floors = self.floors;
            let older = entries.extract_if(.., |it| floors.cover(it.record.version().hlc));
            self.disputed.extend(older.map(|it| it.at));
            self.disputed.sort_unstable();
        }
        entries
    }

    /// Takes the records above a raise's target out of a batch that must be stored, because a full disk would refuse it
    /// as a whole. They are pulled again later. A journal may name an older version than the one that arrives.
    pub(super) fn postpone_newer(&mut self, mut entries: Vec<SyncEntry>) -> Vec<SyncEntry> {
        if self.exchange == Exchange::PullAll
            && matches!(self.moving, Moving::Keys { extra: false, .. })
        {
            let upto = self.floors.upto;
            for entry in entries.extract_if(.., |it| it.record.version().hlc > upto) {
                self.want(Direction::Pull, entry.record.version().hlc, entry.at);
            }
            self.extra.pull.make_contiguous().sort_unstable();
        }
        entries
    }

    /// Completes the batch in the given direction, once the receiving side has stored it.
    pub(super) fn on_stored(&mut self, that: Direction) {
        if let Moving::Keys {
            way, extra, done, ..
        } = self.moving
            && way == that
        {
            let keys = self.keys(extra, way);
            keys.drain(..done.min(keys.len()));
            self.moving = Moving::Nothing;
        }
    }

    /// Handles a batch that could not be stored. Returns whether the comparison continues without it.
    pub(super) fn on_refused(&mut self) -> bool {
        let Moving::Keys {
            way, extra: true, ..
        } = self.moving
        else {
            return false;
        };
        self.keys(true, way).clear();
        self.full.push(way);
        self.moving = Moving::Nothing;
        true
    }
}

/// Counts the keys up to `reached` among the first `asked`; at least one, to guarantee progress.
fn upto(keys: &VecDeque<Cursor>, asked: usize, reached: Option<&Cursor>) -> usize {
    match reached {
        None => asked,
        Some(reached) => keys
            .iter()
            .take(asked)
            .take_while(|at| *at <= reached)
            .count()
            .max(1),
    }
}

pub(super) fn cursor(token: Token, key: Bytes) -> Cursor {
    Cursor {
        token,
        key: Blob(key),
    }
}

pub(super) fn record_key(bucket: BucketId, at: &Cursor) -> RecordKey {
    RecordKey {
        bucket,
        token: at.token,
        key: at.key.0.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floors(intake: u64, ours: u64, theirs: u64, upto: u64) -> Floors {
        Floors {
            intake: Hlc(intake),
            theirs: Hlc(theirs),
            ours: Hlc(ours),
            rebuild: None,
            upto: Hlc(upto),
        }
    }

    #[test]
    fn versions_below_floor_need_an_equal_floor() {
        let takes = |theirs, version| floors(10, 0, theirs, 100).takes(Hlc(version), false);
        assert_eq!([takes(9, 10), takes(9, 11)], [false, true]);
        assert_eq!([takes(10, 10), takes(11, 1)], [true, true]);
        let gives = |ours, version| floors(0, ours, 10, 100).gives(Hlc(version), false);
        assert_eq!([gives(9, 10), gives(9, 11)], [false, true]);
        assert_eq!([gives(10, 10), gives(11, 1)], [true, true]);
    }

    #[test]
    fn version_above_target_only_replaces_older() {
        let all = floors(0, 0, 0, 50);
        for go in [Floors::takes, Floors::gives] {
            assert!(go(&all, Hlc(50), false) && go(&all, Hlc(51), true));
            assert!(!go(&all, Hlc(51), false));
        }
    }

    #[test]
    fn partial_batch_advances_at_least_one_key() {
        let at = |token| cursor(Token(token), Bytes::new());
        let keys: VecDeque<_> = (1..=5).map(at).collect();
        assert_eq!(upto(&keys, 3, None), 3);
        assert_eq!(upto(&keys, 3, Some(&at(2))), 2);
        assert_eq!(upto(&keys, 3, Some(&at(5))), 3);
        assert_eq!(upto(&keys, 3, Some(&at(0))), 1);
    }
}

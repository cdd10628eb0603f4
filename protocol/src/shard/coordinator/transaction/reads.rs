//! The keys of a group, as it last saw them. They are read in passes, without locking or writing.
//!
//! Invariant: a pass starts after all earlier reads have ended. If it finds no key changed, all had those values when it
//! started. Source: Afek et al., "Atomic Snapshots of Shared Memory" (1993): double collect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::calls::Call;
use super::recent::Seen;
use super::task::TaskCx;
use crate::conflict::register::{Condition, Lifetime, TxnAction, TxnRequest, TxnResult, lifetime};
use crate::io::draft::Stored;
use crate::io::program::{KeyUse, Need, ProgramLimits};
use crate::io::transaction::{InvalidTransaction, Transaction, TxnOp, Width};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::{Absence, Response};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::Mono;
use crate::wire::register::{HoldKind, Lease, ProposerRequest};

/// What a pass has found, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pass {
    Same,
    /// A key is still absent, but may have had a value in between.
    Unsure,
    Changed,
}

#[derive(Debug)]
struct Slot {
    key: Bytes,
    key_use: KeyUse,
    seen: Option<Seen>,
    /// The value in a hold's reply may be outdated, so it is taken only once.
    was_held: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// In order of their keys.
    slots: Vec<Slot>,
    /// The total length of the values that are kept.
    bytes: usize,
}

impl Seen {
    fn compare(&self, later: &Self) -> Pass {
        // No state returns after a write.
        let is_identified = self.stored.digest.is_some() || self.absence.is_some();
        if is_identified
            && (self.stored.digest, self.absence) == (later.stored.digest, later.absence)
        {
            Pass::Same
        } else if self.stored.is_live || later.stored.is_live {
            Pass::Changed
        } else {
            Pass::Unsure
        }
    }
}

impl Slot {
    fn bytes(&self) -> usize {
        let kept = self
            .seen
            .as_ref()
            .filter(|seen| seen.stored.value.is_some());
        kept.map_or(0, |seen| seen.stored.len)
    }

    fn is_needed(&self) -> bool {
        self.key_use.need != Need::Nothing
    }
}

impl Reads {
    pub(super) fn new(uses: BTreeMap<Bytes, KeyUse>) -> Self {
        let slot = |(key, key_use)| Slot {
            key,
            key_use,
            seen: None,
            was_held: false,
        };
        Self {
            slots: uses.into_iter().map(slot).collect(),
            ..Self::default()
        }
    }

    /// Adds keys, or raises what must be read of them. It changes the tags, so no call may be in flight.
    pub(super) fn extend(&mut self, uses: BTreeMap<Bytes, KeyUse>) {
        let mut new = Vec::new();
        for (key, key_use) in uses {
            let Some(tag) = self.tag(&key) else {
                new.push((key, key_use));
                continue;
            };
            let slot = &mut self.slots[tag];
            self.bytes -= slot.bytes();
            slot.key_use.merge(key_use);
            slot.seen = None;
        }
        if new.is_empty() {
            return;
        }
        self.slots
            .extend(Self::new(new.into_iter().collect()).slots);
        self.slots.sort_by(|a, b| a.key.cmp(&b.key));
    }

    pub(super) fn check_keys(&self, limits: &ProgramLimits) -> Result<(), InvalidTransaction> {
        Width::of(&self.slots.iter().map(|slot| &slot.key), 0, limits).map(drop)
    }

    /// Returns the total length of the values that are kept.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn key(&self, tag: usize) -> &Bytes {
        &self.slots[tag].key
    }

    pub(super) fn needs_any(&self) -> bool {
        self.slots.iter().any(Slot::is_needed)
    }

    /// Returns the distinct tags of some of its keys.
    pub(super) fn tags<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> BTreeSet<usize> {
        keys.filter_map(|key| self.tag(key)).collect()
    }

    fn tag(&self, key: &Bytes) -> Option<usize> {
        self.slots.binary_search_by(|slot| slot.key.cmp(key)).ok()
    }

    /// Returns the tags of the keys that must be read, and have not been.
    pub(super) fn unread(&self) -> Vec<usize> {
        let is_unread =
            |tag: &usize| self.slots[*tag].is_needed() && self.slots[*tag].seen.is_none();
        (0..self.len()).filter(is_unread).collect()
    }

    fn seen(&self, key: &Bytes) -> Option<&Seen> {
        self.slots[self.tag(key)?].seen.as_ref()
    }

    pub(super) fn stored(&self, key: &Bytes) -> Option<&Stored> {
        Some(&self.seen(key)?.stored)
    }

    pub(super) fn all_stored(&self) -> impl Iterator<Item = (&Bytes, &Stored)> {
        self.slots
            .iter()
            .filter_map(|slot| Some((&slot.key, &slot.seen.as_ref()?.stored)))
    }

    pub(super) fn lifetime(&self, key: &Bytes) -> Option<Lifetime> {
        self.seen(key)?.lifetime
    }

    /// Returns the result of a get or a check whose condition holds.
    pub(super) fn result(&self, key: &Bytes, action: &TxnAction) -> TxnResult {
        self.stored(key)
            .expect("every key that is not written is read")
            .result(action)
    }

    /// Returns whether these keys had their values at one moment of the request, even without another pass.
    pub(super) fn are_confirmed(&self, tags: &[usize]) -> bool {
        match *tags {
            [] => true,
            [only] => self.slots[only].seen.as_ref().is_some_and(|it| it.is_fresh),
            _ => false,
        }
    }

    pub(super) fn is_too_large(&self, limits: &ProgramLimits) -> bool {
        // A single value may be larger.
        self.bytes > limits.read_bytes && self.len() > 1
    }

    /// Takes the unread keys as earlier groups have left them, if at least `needed` are known and no other shard seems to
    /// use any. Returns whether it has.
    pub(super) fn take_recent(&mut self, task: &TaskCx, needed: usize) -> bool {
        task.with(|cx, task| {
            let (bucket, recent) = (task.header.bucket, &mut task.shared.recent);
            let (mut known, mut is_shared) = (Vec::new(), false);
            for slot in self.slots.iter_mut().filter(|slot| slot.seen.is_none()) {
                is_shared |= recent.is_shared(bucket, &slot.key);
                if let Some(seen) = recent.take(bucket, &slot.key, cx.now.mono)
                    && slot.is_needed()
                    && seen.stored.expiry.is_none_or(|at| at > cx.topo.physical.0)
                {
                    known.push((slot, seen));
                }
            }
            if is_shared || known.len() < needed.max(1) {
                return false;
            }
            for (slot, seen) in known {
                slot.seen = Some(seen);
                self.bytes += slot.bytes();
            }
            true
        })
    }

    /// Leaves the keys for the next group, as they are after a program's operations, of which each key has one.
    pub(super) fn leave_recent(&self, task: &TaskCx, ops: &[TxnOp], results: &[TxnResult]) {
        task.with(|cx, task| {
            let (bucket, recent) = (task.header.bucket, &mut task.shared.recent);
            for (index, op) in ops
                .iter()
                .enumerate()
                .filter(|(_, op)| self.tag(&op.key).is_some())
            {
                let seen = match op.action.update() {
                    Some(update) => results.get(index).and_then(|it| Seen::after(update, it)),
                    None => self.seen(&op.key).and_then(Seen::detached),
                };
                match seen {
                    Some(seen) => recent.insert(bucket, &op.key, seen, cx.now.mono),
                    None => drop(recent.take(bucket, &op.key, cx.now.mono)),
                }
            }
        });
    }

    /// Records that another shard has changed one of the keys since this one last used it.
    pub(super) fn mark_shared(&self, task: &TaskCx) {
        task.with(|cx, task| {
            for slot in &self.slots {
                task.shared
                    .recent
                    .mark_shared(task.header.bucket, &slot.key, cx.now.mono);
            }
        });
    }

    /// Forgets what was read.
    pub(super) fn clear(&mut self) {
        for slot in &mut self.slots {
            slot.seen = None;
        }
        self.bytes = 0;
    }

    /// Starts a pass over some keys. With a priority, it does not pass undecided intents.
    pub(super) fn read(
        &self,
        task: &TaskCx,
        tags: impl IntoIterator<Item = usize>,
        priority: Option<Hlc>,
        deadline: Mono,
    ) {
        assert!(
            !task.has_calls(),
            "a pass starts after all earlier reads have ended"
        );
        for tag in tags {
            let slot = &self.slots[tag];
            // An absence under an intent cannot be identified, so this read waits for the intent to end.
            let is_vague = |seen: &Seen| seen.stored.digest.is_none() && seen.absence.is_none();
            let lowest = slot
                .seen
                .as_ref()
                .is_some_and(is_vague)
                .then_some(Hlc(u64::MAX));
            task.start(Call {
                read_priority: priority.or(lowest),
                ..Call::new(tag, &slot.key, ProposerRequest::Read, deadline)
            });
        }
    }

    /// Asks for holds on all keys.
    pub(super) fn hold(&self, task: &TaskCx, lease: Lease, deadline: Mono) {
        let is_snapshot = self.slots.iter().all(|slot| !slot.key_use.writes);
        for (tag, slot) in self.slots.iter().enumerate() {
            let kind = match (is_snapshot, slot.key_use.writes) {
                (true, _) => HoldKind::Snapshot,
                (false, false) => HoldKind::Shared,
                (false, true) => HoldKind::Exclusive,
            };
            task.call(
                tag,
                &slot.key,
                ProposerRequest::Hold { lease, kind },
                deadline,
            );
        }
    }

    /// Deletes the values whose expiry another key has reached. Returns false if there are none.
    pub(super) fn expire(&self, task: &TaskCx, deadline: Mono) -> bool {
        let lifetime = |slot: &Slot| slot.seen.as_ref()?.lifetime;
        let Some(at) = Lifetime::partly_expired(&self.slots.iter().filter_map(lifetime).collect())
        else {
            return false;
        };
        for (tag, slot) in self.slots.iter().enumerate() {
            if lifetime(slot) == Some(Lifetime::Expires(at)) {
                task.call(tag, &slot.key, TxnRequest::Expire(at), deadline);
            }
        }
        true
    }

    /// Handles the response to one of its calls. Returns whether a read has found a change.
    pub(super) fn on_response(&mut self, task: &TaskCx, tag: usize, response: Response) -> Pass {
        let slot = &mut self.slots[tag];
        match response {
            Response::Value(record, absence) => {
                let is_absent = record.is_none();
                let pass = self.set(tag, record, absence, true);
                let is_excused =
                    pass == Pass::Unsure && is_absent && task.has(Mutant::AbsentIgnoresFloor);
                return if is_excused { Pass::Same } else { pass };
            }
            Response::Held(record @ Some(_), _) if slot.is_needed() && !slot.was_held => {
                slot.was_held = true;
                self.set(tag, record, None, false);
            }
            _ => {}
        }
        Pass::Same
    }

    fn set(
        &mut self,
        tag: usize,
        record: Option<Record>,
        absence: Option<Absence>,
        is_fresh: bool,
    ) -> Pass {
        let slot = &mut self.slots[tag];
        let seen = Seen {
            lifetime: record.as_ref().and_then(lifetime),
            stored: Stored::new(record, slot.key_use.need == Need::Value),
            absence,
            is_fresh,
        };
        let pass = slot
            .seen
            .as_ref()
            .map_or(Pass::Changed, |earlier| earlier.compare(&seen));
        self.bytes -= slot.bytes();
        slot.seen = Some(seen);
        self.bytes += slot.bytes();
        pass
    }

    /// Returns the transaction that reads all keys under locks, for a cluster without holds.
    pub(super) fn locking_read(&self) -> Transaction {
        let op = |slot: &Slot| TxnOp {
            key: slot.key.clone(),
            action: match slot.key_use.need {
                Need::Value => TxnAction::Get(Condition::default()),
                _ => TxnAction::Check(Condition::default()),
            },
        };
        Transaction {
            ops: self.slots.iter().map(op).collect(),
            idempotency_key: None,
        }
    }

    /// Takes the results of [`Self::locking_read`].
    pub(super) fn on_locking_read(&mut self, results: Vec<TxnResult>) {
        for (seen, result) in self
            .slots
            .iter_mut()
            .map(|slot| &mut slot.seen)
            .zip(results)
        {
            // The results do not show tombstones, so one that is known stays.
            if let Some(seen) = seen
                .as_mut()
                .filter(|seen| seen.stored.is_live || result.existed)
            {
                seen.stored = Stored {
                    digest: result.digest,
                    is_live: result.existed,
                    expiry: result.expiry,
                    ..Stored::new(result.value, true)
                };
            }
        }
    }
}

//! Reads several keys at one point in time, without locking or writing: each is read twice.
//!
//! Invariant: the second round starts after the first has ended. If no key has changed, all had those values at
//! that moment. Source: Afek et al., "Atomic Snapshots of Shared Memory" (1993): double collect.

use torc_ring::Feature;

use super::TaskCx;
use super::keys::Keys;
use crate::conflict::register::{TxnFailure, lifetime};
use crate::mutant::Mutant;
use crate::shard::coordinator::register::Absence;
use crate::types::record::{Kind, Record};
use crate::types::version::Digest;

/// Identifies the state of a key. No state returns after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stamp {
    Written(Digest),
    Absent(Absence),
}

/// The result of a read for the snapshot.
pub(super) enum Progress {
    Pending,
    /// All results are stored.
    Complete,
    Failed(TxnFailure),
    /// A key may have changed between the rounds, or only some keys with one expiry have expired.
    Changed,
}

#[derive(Debug)]
pub(super) struct Snapshot {
    /// By key, from the first round.
    stamps: Vec<Option<Stamp>>,
    is_last_round: bool,
    in_flight: usize,
}

impl Snapshot {
    pub(super) fn start(task: &mut TaskCx<'_, '_>, keys: &Keys) -> Self {
        let mut this = Self {
            stamps: vec![None; keys.groups.len()],
            is_last_round: false,
            in_flight: 0,
        };
        this.read_all(task, keys);
        this
    }

    fn read_all(&mut self, task: &mut TaskCx<'_, '_>, keys: &Keys) {
        self.in_flight = keys.groups.len();
        for (tag, group) in keys.groups.iter().enumerate() {
            task.call(tag, &group.key, None, task.header.request.deadline);
        }
    }

    pub(super) fn on_read(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        keys: &mut Keys,
        group: usize,
        record: Option<&Record>,
        absence: Option<Absence>,
    ) -> Progress {
        self.in_flight -= 1;
        let stamp = record.map(|record| Stamp::Written(record.digest()));
        let stamp = stamp.or(absence.map(Stamp::Absent));
        if self.is_last_round {
            let is_same = stamp.is_some() && stamp == self.stamps[group];
            let was_written = matches!(self.stamps[group], Some(Stamp::Written(_)));
            let is_excused =
                task.cx.topo.has(Mutant::AbsentIgnoresFloor) && record.is_none() && !was_written;
            if !is_same && !is_excused {
                return Progress::Changed;
            }
        } else {
            self.stamps[group] = stamp;
            keys.groups[group].lifetime = record.and_then(lifetime);
            // A condition that fails on a value that its key once had fails the transaction at that moment.
            let value = record.filter(|record| record.kind() == Kind::Value);
            let results = keys.groups[group].ops.iter().map(|&(index, ref action)| {
                action
                    .read(value)
                    .map_err(|cause| TxnFailure { index, cause })
            });
            let results: Result<Vec<_>, _> = results.collect();
            if let Err(failure) = results.and_then(|results| keys.add_results(group, results)) {
                return Progress::Failed(failure);
            }
        }
        if self.in_flight > 0 {
            return Progress::Pending;
        }
        if task.cx.topo.supports(Feature::TransactionReplay) && keys.partly_expired().is_some() {
            return Progress::Changed;
        }
        if self.is_last_round
            || self.stamps.len() == 1
            || task.cx.topo.has(Mutant::SnapshotReadsOnce)
        {
            return Progress::Complete;
        }
        self.is_last_round = true;
        self.read_all(task, keys);
        Progress::Pending
    }
}

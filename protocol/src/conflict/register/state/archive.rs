//! Moves the receipts of idempotency keys out of a busy register, into one record each.
//!
//! Invariant: a receipt leaves the ledger only after it was chosen, and after a majority has stored its record.
//! So a proposer that holds a state, and then asks a majority, finds every receipt that the state lacks and
//! none of an update that did not happen. Records are collected like deleted registers, after their window.

use super::{KeyedReceipt, Ledger, State};
use crate::codec::{Decode, Encode};
use crate::conflict::register::{KeptResults, Outcome};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::version::Version;

/// A ledger holds at most this multiple of the receipts at which archiving begins. Further updates wait for the
/// next round.
const HEADROOM: usize = 4;
/// This many bytes of kept results count as one more receipt.
const RESULT_BYTES_PER_RECEIPT: usize = 256;

/// The work that a round needs from a majority of the acceptors before it can apply its updates.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArchiveRequest {
    /// Chosen receipts to store durably.
    pub store: Vec<KeyedReceipt>,
    /// Idempotency keys whose receipts to return.
    pub find: Vec<u64>,
}

impl KeyedReceipt {
    /// Returns the ledger entry which says that archived receipts are valid up to `until`. It expires and
    /// delays collection like a receipt, and has an outcome that no receipt has.
    fn marker(until: u64) -> Self {
        Self {
            key: 0,
            fingerprint: 0,
            until,
            outcome: Outcome::TooManyKeys,
            results: KeptResults::default(),
        }
    }

    pub(super) fn is_marker(&self) -> bool {
        self.outcome == Outcome::TooManyKeys
    }

    /// Returns the number of receipts that it counts as against a limit.
    pub(crate) fn load(&self) -> usize {
        1 + self.results.len() / RESULT_BYTES_PER_RECEIPT
    }

    pub(crate) fn idempotency_key(&self) -> u64 {
        self.key
    }

    /// Encodes the receipt as a register that was never written and has nothing else in its ledger.
    pub(crate) fn to_record(&self, ballot: Version) -> Record {
        let ledger = Ledger {
            keyed: vec![self.clone()],
            ..Ledger::default()
        };
        let dead_at = Hlc::from_micros(self.until);
        Record::register(ballot, Some(dead_at), None, None, &super::encode(&ledger))
    }

    /// Decodes [`Self::to_record`]; `None` if the record is something else.
    pub(crate) fn decode(record: &Record) -> Option<Self> {
        State::decode(record)?.ledger.keyed.pop()
    }
}

impl State {
    /// Returns the receipt of an idempotency key that [`Self::knows`].
    pub(super) fn receipt_of(&self, key: u64) -> Option<&KeyedReceipt> {
        let mut own = self.ledger.keyed.iter();
        own.find(|receipt| receipt.key == key && !receipt.is_marker())
            .or_else(|| self.archived.get(&key)?.as_ref())
    }

    /// Returns whether the state can tell if an idempotency key has a receipt.
    pub(super) fn knows(&self, key: u64) -> bool {
        !self.ledger.keyed.iter().any(KeyedReceipt::is_marker)
            || self.archived.contains_key(&key)
            || self.receipt_of(key).is_some()
    }

    /// Returns whether this round can apply an update with this idempotency key.
    pub(crate) fn can_apply(&self, key: u64, inline_max: usize) -> bool {
        self.final_receipt(key).is_some()
            || (self.knows(key) && self.inline_load() <= HEADROOM * inline_max)
    }

    fn inline_load(&self) -> usize {
        self.ledger.keyed.iter().map(KeyedReceipt::load).sum()
    }

    /// Returns what a round with these idempotency keys needs from the archive, if anything. `is_chosen` says
    /// that all receipts in the ledger are chosen; they are archived once there are more than `inline_max`.
    pub(crate) fn archive_request(
        &self,
        keys: impl Iterator<Item = u64>,
        is_chosen: bool,
        inline_max: usize,
    ) -> Option<ArchiveRequest> {
        let unknown = keys.filter(|&key| self.final_receipt(key).is_none());
        let find: Vec<u64> = unknown.take(HEADROOM * inline_max).collect();
        let is_known = find.iter().all(|&key| self.knows(key));
        let keyed = &self.ledger.keyed;
        let mut store = Vec::new();
        if is_chosen && !find.is_empty() && self.inline_load() > inline_max {
            store.extend(keyed.iter().filter(|receipt| !receipt.is_marker()).cloned());
        }
        (!is_known || !store.is_empty()).then_some(ArchiveRequest { store, find })
    }

    /// Applies the result of a request that a majority has served. `found` are the receipts in their replies.
    pub(crate) fn on_archived(&mut self, request: &ArchiveRequest, found: &[KeyedReceipt]) {
        self.archived = request.find.iter().map(|&key| (key, None)).collect();
        for receipt in found.iter().chain(&request.store) {
            // A key that is used again after its window has a later receipt.
            let known = self.archived.entry(receipt.key).or_default();
            if known
                .as_ref()
                .is_none_or(|known| known.until < receipt.until)
            {
                *known = Some(receipt.clone());
            }
        }
        if !request.store.is_empty() {
            let until = self.ledger.keyed.iter().map(|receipt| receipt.until).max();
            self.ledger.keyed = until.map(KeyedReceipt::marker).into_iter().collect();
        }
    }
}

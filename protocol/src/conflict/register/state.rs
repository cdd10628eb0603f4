//! The state that a register's acceptors agree on, and how updates change it.
//!
//! Invariant: an update takes effect at most once in any chain of states, however often it is applied.
//! Either its outcome is recorded, or it is too old to be applied at all. Failures are recorded too: a
//! late duplicate must not succeed after its client was told that it failed.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use self::intents::Unsettled;
use super::{
    Action, Current, Expiry, FailureCause, KeptResults, Lifetime, Outcome, Update, UpdateId,
    lifetime, revision,
};
use crate::codec::{self, Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Parts, Record};
use crate::types::time::SECOND;
use crate::types::version::{Digest, Version};

mod archive;
mod intents;
mod keyed;

pub use self::archive::ArchiveRequest;
pub use self::keyed::KeyedReceipt;
pub(crate) use self::keyed::first_kept;

/// Minimum time for which an idempotency key is remembered, in microseconds.
pub const IDEMPOTENCY_WINDOW: u64 = 60 * SECOND;
/// Maximum number of idempotency keys in one register, until the cluster supports
/// [`torc_ring::Feature::ReceiptArchive`].
pub const IDEMPOTENCY_KEYS_MAX: usize = 4_096;
/// Maximum number of outcomes kept for internal retries.
pub(super) const RECEIPTS_MAX: usize = 1_024;
/// Maximum size of a decoded [`Ledger`], and of the decoded commit records, in bytes.
const LEDGER_BYTES_MAX: usize = 2 << 20;

/// A register's value and the outcomes of its recent updates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// A value or a tombstone, whose timestamp is its revision.
    current: Option<Record>,
    unsettled: Unsettled,
    ledger: Ledger,
    /// The archived receipts that this round has looked up, by idempotency key. Not stored.
    archived: BTreeMap<u64, Option<KeyedReceipt>>,
    /// In this round, only updates that already have an outcome succeed. Not stored.
    read_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct Ledger {
    /// Updates up to this timestamp may have been applied and forgotten.
    horizon: Hlc,
    receipts: Vec<Receipt>,
    keyed: Vec<KeyedReceipt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct Receipt {
    id: UpdateId,
    outcome: Outcome,
}

/// The proposer's clocks and settings during one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RoundContext {
    /// Physical time in microseconds since 1970, for expiry.
    pub wall: u64,
    /// The hybrid clock.
    pub hlc: Hlc,
    /// Maximum difference between two trusted clocks, in microseconds.
    pub skew_max: u64,
    /// New revisions are above this. It is at least the round's ballot, and so the partition's floor.
    pub revision_floor: u64,
    /// The bucket's TTL in milliseconds.
    pub default_ttl_ms: Option<u64>,
}

pub(super) fn format() -> codec::Compact<LEDGER_BYTES_MAX> {
    codec::compact()
}

pub(super) fn encode(value: &impl Encode) -> Vec<u8> {
    codec::encode_to_vec(value, format()).expect("plain data encodes into memory")
}

impl State {
    /// Returns the state of a key without a record, in a partition that was collected up to `floor`.
    #[must_use]
    pub fn absent(floor: Hlc) -> Self {
        let ledger = Ledger {
            horizon: floor,
            ..Ledger::default()
        };
        Self {
            current: None,
            unsettled: Unsettled::default(),
            ledger,
            archived: BTreeMap::new(),
            read_only: false,
        }
    }

    /// Decodes a register's record; `None` if it is something else.
    #[must_use]
    pub fn decode(record: &Record) -> Option<Self> {
        let bytes = record.register_ledger()?;
        let (ledger, used) = codec::decode_from_slice(bytes, format()).ok()?;
        let current = record.client_view();
        (used == bytes.len()).then_some(Self {
            current,
            unsettled: Unsettled::decode(record)?,
            ledger,
            archived: BTreeMap::new(),
            read_only: false,
        })
    }

    /// Encodes the state as the proposal of `ballot`.
    #[must_use]
    pub fn to_record(&self, ballot: Version) -> Record {
        self.to_record_with(ballot, false)
    }

    /// Lets a mutant make a register with intents or commit records collectable.
    pub(crate) fn to_record_with(&self, ballot: Version, collects_unsettled: bool) -> Record {
        let (section, ledger) = (self.unsettled.encode(), encode(&self.ledger));
        let dead_at = self
            .dead_at()
            .filter(|_| section.is_none() || collects_unsettled);
        Record::register(
            ballot,
            dead_at,
            self.current.as_ref(),
            section.as_ref(),
            &ledger,
        )
    }

    /// Returns the lowest floor at which [`State::absent`] can replace this state.
    fn dead_at(&self) -> Option<Hlc> {
        let mut at = self.ledger.horizon;
        if let Some(record) = &self.current {
            let next_revision = Hlc::from_micros(revision(record.digest()) + 1);
            at = at.max(record.dead_at()?).max(next_revision);
        }
        let ids = self
            .ledger
            .receipts
            .iter()
            .map(|receipt| receipt.id.version.hlc);
        let windows = self
            .ledger
            .keyed
            .iter()
            .map(|receipt| Hlc::from_micros(receipt.until));
        Some(ids.chain(windows).fold(at, Hlc::max))
    }

    /// Returns the value or tombstone.
    #[must_use]
    pub fn current(&self) -> Option<&Record> {
        self.current.as_ref()
    }

    fn value(&self) -> Option<&Record> {
        self.current().filter(|record| record.kind() == Kind::Value)
    }

    /// Returns whether the state holds a value that has expired at `wall`.
    #[must_use]
    pub fn has_expired(&self, wall: u64) -> bool {
        self.value().is_some_and(|value| !value.is_visible(wall))
    }

    pub(crate) fn delete_expired(&mut self, context: &RoundContext) {
        if self.has_expired(context.wall) {
            self.end_lifetime(context);
        }
    }

    /// Replaces the value with a tombstone that records its expiry.
    fn end_lifetime(&mut self, context: &RoundContext) {
        let node = NodeId(self.value().and_then(Record::expiry).unwrap_or(0));
        let hlc = self.next_version(context).hlc;
        self.current = Some(Record::tombstone(Version { hlc, node }));
    }

    pub(crate) fn lifetime(&self) -> Option<Lifetime> {
        lifetime(self.current()?)
    }

    /// Deletes an expired value unless it is locked, and drops old outcomes. Every proposal begins with this.
    pub fn expire(&mut self, context: &RoundContext) {
        if self.holder().is_none() {
            self.delete_expired(context);
        }
        let everywhere_past = context.hlc.micros().saturating_sub(context.skew_max);
        for receipt in self.archived.values_mut() {
            receipt.take_if(|receipt| receipt.until < everywhere_past);
        }
        let ledger = &mut self.ledger;
        ledger
            .keyed
            .retain(|receipt| receipt.until >= everywhere_past);
        ledger.forget(Hlc::from_micros(
            everywhere_past.saturating_sub(IDEMPOTENCY_WINDOW),
        ));
    }

    /// Makes this round refuse new updates. They get receipts, so that no late duplicate applies them.
    pub(crate) fn refuse_writes(&mut self) {
        self.read_only = true;
    }

    /// Applies an update, or returns the outcome that it already had. `None` means that it is too old
    /// to tell, and changes nothing.
    pub fn apply(
        &mut self,
        id: UpdateId,
        update: &Update,
        context: &RoundContext,
    ) -> Option<Outcome> {
        if !self.is_new(id) {
            return self.outcome_of(id);
        }
        let outcome = self.apply_keyed(update, context);
        self.record_outcome(id, outcome);
        Some(outcome)
    }

    fn outcome_of(&self, id: UpdateId) -> Option<Outcome> {
        let mut receipts = self.ledger.receipts.iter();
        receipts
            .find(|r| r.id.version == id.version)
            .map(|r| r.outcome)
    }

    /// Returns whether an update was certainly never applied: it has no receipt, and cannot have lost one.
    fn is_new(&self, id: UpdateId) -> bool {
        let Version { hlc, node } = id.version;
        let rules_out = |r: &Receipt| {
            r.id.version.node == node && (r.id.version.hlc == hlc || r.id.oldest_open > hlc)
        };
        hlc > self.ledger.horizon && !self.ledger.receipts.iter().any(rules_out)
    }

    /// Adds the receipt of a new update, and drops those that its coordinator no longer needs.
    fn record_outcome(&mut self, id: UpdateId, outcome: Outcome) {
        let receipts = &mut self.ledger.receipts;
        receipts
            .retain(|r| r.id.version.node != id.version.node || r.id.version.hlc >= id.oldest_open);
        receipts.push(Receipt { id, outcome });
        if receipts.len() > RECEIPTS_MAX {
            let oldest = receipts.iter().map(|r| r.id.version.hlc).min();
            self.ledger.forget(oldest.unwrap_or(id.version.hlc));
        }
    }

    /// Applies an update unless its idempotency key is known.
    pub(crate) fn apply_keyed(&mut self, update: &Update, context: &RoundContext) -> Outcome {
        let Some(key) = update.idempotency_key else {
            return self.execute(update, context);
        };
        let fingerprint = update.fingerprint();
        self.keyed_outcome(key, fingerprint).unwrap_or_else(|| {
            let outcome = self.execute(update, context);
            self.record_keyed((key, fingerprint), outcome, KeptResults::default(), context);
            outcome
        })
    }

    fn execute(&mut self, update: &Update, context: &RoundContext) -> Outcome {
        if self.read_only {
            return Outcome::ReadOnly;
        }
        let sum = match update.check(self.value().map(Current::from).as_ref()) {
            Ok(sum) => sum.unwrap_or(0),
            Err(FailureCause::ConditionFailed(digest)) => return Outcome::ConditionFailed(digest),
            Err(FailureCause::NotANumber) => return Outcome::NotANumber,
            Err(FailureCause::Overflow | FailureCause::TooLarge) => return Outcome::Overflow,
            Err(FailureCause::Absent) => return Outcome::Absent,
        };
        let version = self.next_version(context);
        let expiry = self.expiry_after(update, context);
        let value = |content_type: &[u8], value: &[u8]| {
            Record::value(Parts {
                version,
                expiry,
                content_type,
                value,
            })
        };
        match update.action {
            Action::Put | Action::Shrink => {
                Outcome::Written(self.set(value(&update.content_type, &update.value)))
            }
            Action::Delete => Outcome::Written(self.set(Record::tombstone(version))),
            Action::Increment(_) | Action::Add(_) => {
                let content_type = self
                    .value()
                    .map_or(&b"text/plain"[..], Record::content_type);
                let record = value(content_type, sum.to_string().as_bytes());
                Outcome::Counted(self.set(record), sum)
            }
            Action::Expire => {
                let current = self.value().expect("an absent key was handled above");
                let record = value(current.content_type(), &current.value_bytes());
                Outcome::Written(self.set(record))
            }
        }
    }

    fn set(&mut self, record: Record) -> Digest {
        assert!(
            self.current().map(Record::version) < Some(record.version()),
            "every write raises the revision"
        );
        self.current.insert(record).digest()
    }

    fn expiry_after(&self, update: &Update, context: &RoundContext) -> Option<u64> {
        let after = |ms: u64| context.wall.saturating_add(ms.saturating_mul(1_000));
        match (update.expiry, update.action, self.value()) {
            (Expiry::After(ms), ..) => Some(after(ms)),
            (Expiry::At(ms), ..) => (ms > 0).then(|| ms.saturating_mul(1_000)),
            (Expiry::Default, Action::Increment(_) | Action::Add(_), Some(current))
            | (Expiry::Keep(_) | Expiry::KeepOrAt(_), _, Some(current)) => current.expiry(),
            (Expiry::KeepOrAt(ms), _, None) => Some(ms.saturating_mul(1_000)),
            (Expiry::Keep(ttl_ms), _, None) => ttl_ms.or(context.default_ttl_ms).map(after),
            (Expiry::Default, ..) => context.default_ttl_ms.map(after),
        }
    }

    fn next_version(&self, context: &RoundContext) -> Version {
        let last = self.current().map_or(0, |record| revision(record.digest()));
        let next = (last.max(context.revision_floor) + 1).max(context.hlc.micros());
        Version {
            hlc: Hlc::from_micros(next),
            node: NodeId(0),
        }
    }
}

impl Ledger {
    /// Drops the receipts up to `upto`, and raises the horizon over them.
    fn forget(&mut self, upto: Hlc) {
        self.receipts.retain(|receipt| {
            let hlc = receipt.id.version.hlc;
            if hlc <= upto {
                self.horizon = self.horizon.max(hlc);
            }
            hlc > upto
        });
    }
}

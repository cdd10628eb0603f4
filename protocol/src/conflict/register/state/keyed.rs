//! The receipts of idempotency keys.
//!
//! Invariant: a key has at most one receipt in the ledger. An outcome is final for its window; only a fence is
//! replaced, by a receipt with a later window, so that the archive can tell which is newer.

use super::{IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_WINDOW, Receipt, RoundContext, State, format};
use crate::codec::{
    self, BorrowDecode, Decode, DecodeError, Decoder, Encode, EncodeError, Encoder,
};
use crate::conflict::register::{Decision, KeptResults, Outcome, TxnReply};
use crate::types::hlc::Hlc;

const WITH_RESULTS: Outcome = Outcome::Transaction(Decision::CommittedWithResults);

/// The outcome of the first update with an idempotency key, or a [fence](Decision::Fenced).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyedReceipt {
    pub(super) key: u64,
    pub(super) fingerprint: u32,
    /// End of the idempotency window, in microseconds since 1970.
    pub(super) until: u64,
    pub(super) outcome: Outcome,
    /// Encoded only after [`Decision::CommittedWithResults`].
    pub(super) results: KeptResults,
}

impl Encode for KeyedReceipt {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.key, self.fingerprint, self.until, self.outcome).encode(encoder)?;
        if self.outcome == WITH_RESULTS {
            self.results.encode(encoder)?;
        }
        Ok(())
    }
}

impl<Context> Decode<Context> for KeyedReceipt {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (key, fingerprint, until, outcome) = Decode::decode(decoder)?;
        let results = (outcome == WITH_RESULTS).then(|| KeptResults::decode(decoder));
        Ok(Self {
            key,
            fingerprint,
            until,
            outcome,
            results: results.transpose()?.unwrap_or_default(),
        })
    }
}

codec::impl_borrow_decode!(KeyedReceipt);

impl KeyedReceipt {
    /// Returns its size in memory, in bytes.
    pub(crate) fn weight(&self) -> usize {
        size_of::<Self>() + self.results.len()
    }

    fn fence(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Transaction(Decision::Fenced(at)) => Some(at),
            _ => None,
        }
    }
}

/// Returns the earliest end of a window whose receipt keeps a value, in an encoded ledger. It allocates nothing, because
/// it runs for each register that is stored or scanned.
pub(crate) fn first_kept(ledger: &[u8]) -> Option<u64> {
    let decoder = &mut codec::decoder(ledger, format());
    let (horizon, receipts) = <(Hlc, u64)>::decode(decoder).ok()?;
    // Only an archived receipt has never seen an update. It is no register, and its floor collects it.
    if horizon == Hlc(0) && receipts == 0 {
        return None;
    }
    for _ in 0..receipts {
        Receipt::decode(decoder).ok()?;
    }
    let mut first = None;
    for _ in 0..u64::decode(decoder).ok()? {
        let (_, _, until, outcome) = <(u64, u32, u64, Outcome)>::decode(decoder).ok()?;
        if outcome == WITH_RESULTS {
            let results = <&[u8]>::borrow_decode(decoder).ok()?;
            if first.is_none_or(|first| until < first) && KeptResults::have_value(results) {
                first = Some(until);
            }
        }
    }
    first
}

impl State {
    /// Returns whether a receipt whose window has ended before `cutoff` still keeps a value.
    pub(crate) fn keeps_value_before(&self, cutoff: u64) -> bool {
        let mut receipts = self.ledger.keyed.iter();
        receipts.any(|it| it.until < cutoff && KeptResults::have_value(it.results.as_bytes()))
    }

    /// Returns the receipt of an idempotency key that has an outcome.
    pub(super) fn final_receipt(&self, key: u64) -> Option<&KeyedReceipt> {
        self.receipt_of(key).filter(|it| it.fence().is_none())
    }

    pub(super) fn fence_of(&self, key: u64) -> Option<u64> {
        self.receipt_of(key)?.fence()
    }

    /// Returns the outcome of a request with an idempotency key, unless the request is to be applied.
    pub(super) fn keyed_outcome(&self, key: u64, fingerprint: u32) -> Option<Outcome> {
        assert!(
            self.knows(key),
            "the archive is read before a key counts as new"
        );
        match self.final_receipt(key) {
            Some(receipt) if receipt.fingerprint == fingerprint => Some(receipt.outcome),
            Some(_) => Some(Outcome::KeyReused),
            // The idempotency key stays unused, for a retry once the bucket is writable.
            None if self.read_only => Some(Outcome::ReadOnly),
            None if self.ledger.keyed.len() >= IDEMPOTENCY_KEYS_MAX => Some(Outcome::TooManyKeys),
            None => None,
        }
    }

    /// [`Self::keyed_outcome`] for a transaction.
    pub(super) fn keyed_decision(&self, (key, fingerprint): (u64, u32)) -> Option<Decision> {
        Some(match self.keyed_outcome(key, fingerprint)? {
            Outcome::Transaction(Decision::Committed) | WITH_RESULTS => Decision::Replayed(None),
            Outcome::Transaction(Decision::Failed(failure)) => Decision::Replayed(Some(failure)),
            Outcome::TooManyKeys => Decision::TooManyKeys,
            Outcome::ReadOnly => Decision::ReadOnly,
            _ => Decision::KeyReused,
        })
    }

    /// Adds the kept results to a reply that reports a replay.
    pub(super) fn with_results(&self, reply: TxnReply, key: Option<u64>) -> TxnReply {
        let is_replay = reply == TxnReply::Ended(Some(Decision::Replayed(None)));
        key.filter(|_| is_replay)
            .and_then(|key| self.receipt_of(key))
            .filter(|receipt| receipt.outcome == WITH_RESULTS)
            .map_or(reply, |receipt| TxnReply::Replayed(receipt.results.clone()))
    }

    /// Returns the outcome under an idempotency key. Without one, it keeps the Decides in flight from committing.
    pub(super) fn look_up(&mut self, idempotency: (u64, u32), context: &RoundContext) -> TxnReply {
        let (key, _) = idempotency;
        let earlier = self.keyed_decision(idempotency);
        let decision = earlier.filter(|_| self.final_receipt(key).is_some());
        let decision = decision.unwrap_or_else(|| {
            let fenced = Decision::Fenced(self.window_start(key, context));
            let outcome = Outcome::Transaction(fenced);
            self.record_keyed(idempotency, outcome, KeptResults::default(), context);
            fenced
        });
        self.with_results(TxnReply::Ended(Some(decision)), Some(key))
    }

    fn window_start(&self, key: u64, context: &RoundContext) -> u64 {
        let after_fence = self.fence_of(key).map_or(0, |at| at + 1);
        context.hlc.micros().max(after_fence)
    }

    pub(super) fn record_keyed(
        &mut self,
        (key, fingerprint): (u64, u32),
        outcome: Outcome,
        results: KeptResults,
        context: &RoundContext,
    ) {
        let until = self.window_start(key, context) + IDEMPOTENCY_WINDOW;
        let keyed = &mut self.ledger.keyed;
        keyed.retain(|receipt| receipt.key != key || receipt.fence().is_none());
        keyed.push(KeyedReceipt {
            key,
            fingerprint,
            until,
            outcome,
            results,
        });
    }
}

//! Metrics of transactions.

use std::fmt;

use torc_protocol::transaction::TxnEvent;

use super::scrape::{Out, Scrape};
use super::series::Counter;

const RESULTS: [&str; 5] = [
    "committed",
    "snapshot",
    "snapshot_locked",
    "replayed",
    "unknown",
];
/// The last counts any cause that is not listed.
const ABORT_CAUSES: [&str; 6] = [
    "condition",
    "conflict",
    "timeout",
    "unavailable",
    "idempotency_key",
    "other",
];

#[derive(Debug, Default)]
pub(super) struct TransactionCounts {
    /// In the order of [`RESULTS`].
    results: [Counter; RESULTS.len()],
    /// In the order of [`ABORT_CAUSES`].
    aborts: [Counter; ABORT_CAUSES.len()],
    waits: Counter,
    recoveries: Counter,
}

impl TransactionCounts {
    pub(super) fn on_event(&self, event: TxnEvent) {
        let counter = match event {
            TxnEvent::Committed => &self.results[0],
            TxnEvent::Snapshot { locked: false } => &self.results[1],
            TxnEvent::Snapshot { locked: true } => &self.results[2],
            TxnEvent::Replayed => &self.results[3],
            TxnEvent::Unknown => &self.results[4],
            TxnEvent::Aborted { cause } => {
                let at = ABORT_CAUSES.iter().position(|known| *known == cause);
                &self.aborts[at.unwrap_or(ABORT_CAUSES.len() - 1)]
            }
            TxnEvent::Waited => &self.waits,
            TxnEvent::Recovered => &self.recoveries,
        };
        counter.add(1);
    }
}

fn values(labels: &[&'static str], counters: &[Counter]) -> Vec<(&'static str, u64)> {
    let counts = counters.iter().map(Counter::value);
    labels.iter().copied().zip(counts).collect()
}

impl Scrape {
    pub(super) fn transactions(&self, out: &mut Out<'_>) -> fmt::Result {
        let counts = &self.metrics.transactions;
        out.labelled(
            "torc_transactions",
            "Transactions that this node coordinated and did not abort; a snapshot has no writes",
            "result",
            &values(&RESULTS, &counts.results),
        )?;
        out.labelled(
            "torc_transaction_aborts",
            "Attempts of transactions that ended without a commit; the node retries after a conflict",
            "cause",
            &values(&ABORT_CAUSES, &counts.aborts),
        )?;
        out.counter(
            "torc_transaction_waits",
            "Times that a request waited for a key that a transaction had locked",
            &counts.waits,
        )?;
        out.counter(
            "torc_transaction_recoveries",
            "Attempts that a shard of this node began to settle because their coordinator had not",
            &counts.recoveries,
        )?;
        out.gauge(
            "torc_transaction_keys_unsettled",
            "Keys on this node that may hold an intent or a commit record",
            self.intents.unsettled as f64,
        )?;
        out.gauge(
            "torc_transaction_keys_stuck",
            "Keys with an intent or a commit record that this node has failed to settle for 5 s",
            self.intents.stuck as f64,
        )
    }
}

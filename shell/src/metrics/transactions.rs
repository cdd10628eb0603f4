//! Metrics of transactions.

use std::fmt;

use torc_protocol::transaction::TxnEvent;

use super::Metrics;
use super::scrape::{Out, Scrape};

impl Metrics {
    pub(super) fn on_transaction(&self, event: TxnEvent) {
        let [committed, snapshot, snapshot_locked, replayed, unknown] = &self.transactions.series;
        let [.., other_cause] = &self.transaction_aborts.series;
        let counter = match event {
            TxnEvent::Committed => committed,
            TxnEvent::Snapshot { locked: false } => snapshot,
            TxnEvent::Snapshot { locked: true } => snapshot_locked,
            TxnEvent::Replayed => replayed,
            TxnEvent::Unknown => unknown,
            TxnEvent::Aborted { cause } => {
                self.transaction_aborts.get(cause).unwrap_or(other_cause)
            }
            TxnEvent::Waited => &self.transaction_waits,
            TxnEvent::Recovered => &self.transaction_recoveries,
        };
        counter.add(1);
    }
}

impl Scrape {
    pub(super) fn transactions(&self, out: &mut Out<'_>) -> fmt::Result {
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

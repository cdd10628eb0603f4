//! Deliberate bugs of the replica.

use std::collections::BTreeMap;

use super::{Commit, accept, purpose_name};
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::types::record::Record;
use crate::types::siblings::{Causal, Dot, Siblings};
use crate::wire::message::{RecordKey, ReplyKind};

/// Records that are served before their commit ends. Empty unless that mutant is active.
#[derive(Debug, Default)]
pub(super) struct Uncommitted(BTreeMap<RecordKey, Record>);

impl Uncommitted {
    pub(super) fn before_commit(&mut self, cx: &mut LocalCx<'_>, commit: &Commit, record: &Record) {
        if cx.topo.has(Mutant::ServesUncommitted) {
            self.0.insert(commit.key.clone(), record.clone());
        }
        if cx.topo.has(Mutant::AckBeforeCommit) {
            let kind = ReplyKind::Written {
                stored: commit.stored,
            };
            accept(cx, &commit.from, purpose_name(commit.purpose), kind);
        }
    }

    pub(super) fn after_commit(&mut self, key: &RecordKey) {
        self.0.remove(key);
    }

    pub(super) fn read(&self, key: &RecordKey, digest_only: bool) -> Option<ReplyKind> {
        let record = self.0.get(key)?;
        Some(if digest_only {
            let digest = Some(record.digest());
            ReplyKind::Digest { digest }
        } else {
            let record = Some(record.clone());
            ReplyKind::Full { record }
        })
    }
}

pub(super) fn before_sibling_write(
    cx: &LocalCx<'_>,
    set: &Siblings,
    seen: &mut Causal,
    dot: &mut Dot,
) {
    if cx.topo.has(Mutant::BlindWriteReplaces) && seen.is_empty() {
        seen.extend(set.context());
    }
    if cx.topo.has(Mutant::EpochSurvivesRestart) {
        dot.epoch = cx.topo.ring_version().0;
    }
    if cx.topo.has(Mutant::DotCounterRestarts) {
        let is_of_earlier_run =
            |old: &Dot| old.node == dot.node && old.hlc < cx.topo.settings.durable_bound;
        *dot = set.context().dots().find(is_of_earlier_run).unwrap_or(*dot);
    }
}

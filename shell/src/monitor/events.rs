//! The latest events that a node has observed, and the merging of several nodes' lists.
//!
//! Invariant: no event names a key or a token, so the `metrics` role may read all of them.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};
use torc_client::api::{ClusterEvent, Finding};
use torc_ring::{Bucket, ChangeEnd, Config, Member, NodeId};

use crate::status::{self, State};

/// Maximum events that a node keeps, and that `GET /events` returns.
pub const EVENTS_MAX: usize = 256;
/// Equal observations without an id are one event if different nodes make them within this time.
const MERGE_MS: u64 = 30_000;

/// An event as one node saw it. It is sent to peers, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Observation {
    time_ms: u64,
    kind: String,
    message: String,
    /// Tells apart the config changes of one kind, which a node that was away observes much later than the others.
    id: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct EventLog {
    /// Oldest first.
    events: VecDeque<Observation>,
    /// The dead members and this node's findings, as last observed.
    dead: Vec<NodeId>,
    findings: Vec<Finding>,
}

impl EventLog {
    fn push(&mut self, time_ms: u64, kind: &str, id: Option<u64>, message: String) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(Observation {
            time_ms,
            kind: kind.to_owned(),
            message,
            id,
        });
    }

    /// Returns the last `limit` events, oldest first.
    pub(crate) fn latest(&self, limit: usize) -> Vec<Observation> {
        let first = self.events.len().saturating_sub(limit);
        self.events.range(first..).cloned().collect()
    }

    pub(crate) fn on_start(&mut self, now_ms: u64, node: &str, binary: &str) {
        let message = format!("{node} started, version {binary}.");
        self.push(now_ms, "node-started", None, message);
    }

    /// Records the differences between two applied configs.
    pub(crate) fn on_config(&mut self, now_ms: u64, old: &Config, new: &Config) {
        let mut push = |kind, id, message| self.push(now_ms, kind, Some(id), message);
        let ended = new.last_change.filter(|it| Some(*it) != old.last_change);
        if let Some(last) = ended {
            let outcome = match last.end {
                ChangeEnd::Switched => "completed",
                ChangeEnd::Aborted => "was aborted",
                ChangeEnd::NoTargetQuorum => "failed: the new ring had no quorum",
            };
            let message = format!("The ring change {outcome}.");
            push("ring-change-ended", last.ring.0, message);
        }
        for Member { id, name, .. } in new.current.iter().filter(|it| !old.is_current(it.id)) {
            push("member-joined", id.0, format!("{name} joined the ring."));
        }
        for Member { id, name, .. } in old.current.iter().filter(|it| !new.is_current(it.id)) {
            push("member-left", id.0, format!("{name} left the ring."));
        }
        if new.target.is_some() && (old.target.is_none() || ended.is_some()) {
            // The ring version can rise during a change, so the previous change identifies this one.
            let id = new.last_change.map_or(0, |last| last.ring.0);
            push("ring-change-began", id, "A ring change began.".to_owned());
        }
        for (kind, verb, from, other) in [
            ("bucket-deleted", "deleted", old, new),
            ("bucket-created", "created", new, old),
        ] {
            for Bucket { id, name, .. } in &from.buckets {
                if other.bucket(name).is_none_or(|it| it.id != *id) {
                    push(kind, id.0.into(), format!("Bucket {name} was {verb}."));
                }
            }
        }
        if new.cluster_version > old.cluster_version {
            let version = new.cluster_version;
            let message = format!("The upgrade to cluster version {version} was finalized.");
            push("upgrade-finalized", version.0.into(), message);
        }
    }

    /// Records the changes of liveness, and of this node's findings, since the last call.
    pub(crate) fn on_state(&mut self, now_ms: u64, config: &Config, state: &State) {
        let was_dead = std::mem::replace(&mut self.dead, state.dead.clone());
        for Member { id, name, .. } in config.all_members() {
            match (was_dead.contains(id), state.dead.contains(id)) {
                (false, true) => self.push(now_ms, "member-down", None, format!("{name} is down.")),
                (true, false) => self.push(now_ms, "member-up", None, format!("{name} is up.")),
                _ => {}
            }
        }

        let mut findings = state.findings.clone();
        // Every node is briefly not ready when it starts or stops.
        findings.retain(|it| it.unhealthy || it.kind != Finding::NOT_READY);
        status::hide_keys(&mut findings);
        let before = std::mem::take(&mut self.findings);
        for (kind, from, other) in [
            ("finding-cleared", &before, &findings),
            ("finding-raised", &findings, &before),
        ] {
            for finding in from.iter().filter(|it| !other.contains(it)) {
                // A message that only changes its figures would soon displace all other events.
                let count =
                    |all: &[Finding]| all.iter().filter(|it| it.kind == finding.kind).count();
                if count(from) > count(other) {
                    self.push(now_ms, kind, None, finding.message.clone());
                }
            }
        }
        self.findings = findings;
    }
}

/// Merges the observations of named nodes into at most `limit` events, newest first. An event has its earliest time.
pub(crate) fn merge(mut seen: Vec<(String, Observation)>, limit: usize) -> Vec<ClusterEvent> {
    seen.sort_by_key(|(_, it)| it.time_ms);
    let mut events: Vec<ClusterEvent> = Vec::new();
    let mut positions = HashMap::<_, usize>::new();
    for (node, it) in &seen {
        let key = (&it.kind, &it.message, it.id);
        let same = positions.get(&key).copied().filter(|&at| {
            let event = &events[at];
            let is_close = it.id.is_some() || it.time_ms - event.time_ms <= MERGE_MS;
            is_close && !event.seen_by.contains(node)
        });
        let at = same.unwrap_or_else(|| {
            let mut event = ClusterEvent::default();
            (event.time_ms, event.kind) = (it.time_ms, it.kind.clone());
            event.message.clone_from(&it.message);
            events.push(event);
            events.len() - 1
        });
        positions.insert(key, at);
        events[at].seen_by.push(node.clone());
    }
    events.reverse();
    events.truncate(limit);
    for event in &mut events {
        event.seen_by.sort();
    }
    events
}

#[cfg(test)]
mod tests {
    use torc_ring::BucketId;

    use super::*;
    use crate::service::fake::config;

    fn messages(log: &EventLog) -> Vec<String> {
        let events = log.latest(EVENTS_MAX).into_iter();
        events.map(|it| it.message).collect()
    }

    #[test]
    fn config_changes_become_events() {
        let (mut log, mut joint) = (EventLog::default(), config(1));
        joint.target = Some(config(2).current);
        log.on_config(1, &config(1), &joint);
        log.on_config(2, &joint, &joint);
        let switched = joint.switched().expect("a running change");
        log.on_config(3, &joint, &switched);
        let mut recreated = switched.clone();
        recreated.buckets[0].id = BucketId(77);
        log.on_config(4, &switched, &recreated);
        let expected = [
            "A ring change began.",
            "The ring change completed.",
            "n1 joined the ring.",
            "Bucket default was deleted.",
            "Bucket default was created.",
        ];
        assert_eq!(messages(&log), expected);
    }

    #[test]
    fn findings_are_recorded_once_and_without_keys() {
        let (mut log, config) = (EventLog::default(), config(1));
        for stuck in [Some(1), Some(1), Some(2), None] {
            let finding = |count| Finding {
                kind: status::INTENTS_STUCK.to_owned(),
                node: "n0".to_owned(),
                message: format!("{count} stuck.{}`secret`.", status::KEYS_HEADING),
                unhealthy: true,
            };
            let state = State {
                findings: stuck.map(finding).into_iter().collect(),
                ..State::default()
            };
            log.on_state(1, &config, &state);
        }
        assert_eq!(messages(&log), ["1 stuck.", "2 stuck."]);
        let kinds = log.latest(9).into_iter().map(|it| it.kind);
        assert!(kinds.eq(["finding-raised", "finding-cleared"]));
    }

    #[test]
    fn log_keeps_the_newest_events() {
        let mut log = EventLog::default();
        (0..1_000).for_each(|time| log.on_start(time, "n0", "1"));
        let times = log.latest(usize::MAX).into_iter().map(|it| it.time_ms);
        assert!(times.eq(1_000 - EVENTS_MAX as u64..1_000));
    }

    #[test]
    fn merge_joins_observers_but_not_repetitions() {
        let seen = [
            ("b", 2, "down", None),
            ("a", 1, "down", None),
            ("a", 3, "down", None),
            ("b", 99, "down", None),
            ("a", 4, "created", Some(1)),
            ("b", 500, "created", Some(1)),
            ("c", 5, "created", Some(2)),
        ];
        let seen = seen.map(|(node, seconds, kind, id): (&str, u64, &str, _)| {
            let observation = Observation {
                time_ms: seconds * 1_000,
                kind: kind.to_owned(),
                message: String::new(),
                id,
            };
            (node.to_owned(), observation)
        });
        let row = |it: ClusterEvent| format!("{} {}", it.time_ms / 1_000, it.seen_by.concat());
        let rows: Vec<_> = merge(seen.into(), 9).into_iter().map(row).collect();
        assert_eq!(rows, ["99 b", "5 c", "4 ab", "3 a", "1 ab"]);
    }
}

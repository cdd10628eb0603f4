//! Combines the shards' lag reports as a status request does, and compares them with the disks.

use std::collections::BTreeMap;

use torc_protocol::client::ClientReply;
use torc_protocol::hlc::Hlc;
use torc_protocol::io::lag::LagReport;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::register::Outcome;
use torc_protocol::time::{MS, Mono, SECOND};
use torc_protocol::version::Version;
use torc_ring::{Config, Feature, NodeId};

use super::{Place, World};
use crate::check::{Invariant, Violation};

/// The minimum time between checks, in microseconds.
const CHECK_EVERY: u64 = 100 * MS;
/// The virtual time within which a healed cluster must report that it has all earlier writes, in microseconds.
const SYNC_MAX: u64 = 120 * SECOND;

/// The acknowledged writes.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// By key, the acknowledgements that raised its highest version.
    writes: BTreeMap<u64, Vec<Ack>>,
    checked_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ack {
    time: u64,
    version: Version,
    /// The lowest floor that can collect it. A register is collected by its ballot, which may be below its revision.
    collected_from: Hlc,
}

impl World {
    /// Records a write's response, if it is an acknowledgement.
    pub(crate) fn note_acknowledged(&mut self, key: u64, reply: &ClientReply) {
        let (ClientReply::Stored { digest, .. }
        | ClientReply::Updated(Outcome::Counted(digest, _))) = reply
        else {
            return;
        };
        let (version, record_key) = (digest.version, self.record_key(key));
        let stored = self
            .nodes
            .iter()
            .filter_map(|it| it.disk.visible.records.get(&record_key));
        let stored = stored.filter(|record| self.written(record) >= Some(version));
        let lowest = stored.map(|record| record.version().hlc).min();
        let writes = self.acknowledged.writes.entry(key).or_default();
        if writes.last().is_none_or(|last| last.version < version) {
            writes.push(Ack {
                time: self.now,
                version,
                collected_from: lowest.unwrap_or(Hlc(0)).min(version.hlc),
            });
        }
    }

    pub(super) fn on_lag(&mut self, at: Place, time: Mono, report: &LagReport) {
        let Some(slot) = self.slot(at) else { return };
        slot.lag = Some((time, report.clone()));
        if self.now >= self.acknowledged.checked_at + CHECK_EVERY {
            self.acknowledged.checked_at = self.now;
            let result = self.check_lag(at);
            self.check(result);
        }
    }

    /// Returns the lag that a node with this config would report now.
    fn cluster_lag(&self, config: &Config) -> LagReport {
        let of_member = |id: NodeId| {
            let slots = &self.nodes[self.index_of(id)?].slots;
            let shards = slots.iter().map(|slot| {
                let (time, report) = slot.lag.clone()?;
                Some(report.aged(Mono(self.now).since(time)))
            });
            (!slots.is_empty()).then(|| LagReport::combine(config, shards))
        };
        LagReport::combine(config, config.all_members().map(|it| of_member(it.id)))
    }

    /// Checks that every replica has the writes that are older than its reported lag.
    fn check_lag(&mut self, at: Place) -> Result<(), Violation> {
        let Some(placed) = self.placed_at(at) else {
            return Ok(());
        };
        let view = &placed.view;
        let report = self.cluster_lag(&view.config);
        if !report.all.known {
            return Ok(());
        }
        self.count("rare: lag checked");
        for (&number, writes) in &self.acknowledged.writes {
            let key = self.record_key(number);
            let Some(bucket) = view.bucket(key.bucket) else {
                continue;
            };
            let partition = key.token.partition(self.plan.bits);
            let replicas = view.ring.owners_of(bucket, partition).current;
            for &replica in replicas {
                let lag = report.of([replica]);
                let older = writes.partition_point(|ack| ack.time + lag.age_us < self.now);
                let Some(ack @ &Ack { time, version, .. }) =
                    writes[..older].last().filter(|_| lag.known)
                else {
                    continue;
                };
                let lacks = self.index_of(replica).is_some_and(|node| {
                    !self.has_write(node, &key, ack)
                        && !self.may_have_dropped(node, &key, view.config.version)
                });
                if lacks && self.survives(&view.config, replicas, &key, version) {
                    let what = format!(
                        "{replica} is reported {} us behind, but lacks {version} of key {number}, acknowledged {} us ago",
                        lag.age_us,
                        self.now - time
                    );
                    return Err(Violation::new(Invariant::Lag, what));
                }
            }
        }
        Ok(())
    }

    /// Returns whether a node has this write or a later one, or has collected it.
    fn has_write(&self, node: usize, key: &RecordKey, ack: &Ack) -> bool {
        let partition = key.token.partition(self.plan.bits);
        let floor = |node: usize| self.nodes[node].disk.visible.floor(key.bucket, partition);
        let record = self.nodes[node].disk.visible.records.get(key);
        // A proposer continues from an empty register once one acceptor has collected the deletion.
        let follows_collection = |record: &Record| {
            let collecting = ack.collected_from..record.version().hlc;
            (0..self.nodes.len()).any(|other| collecting.contains(&floor(other)))
        };
        match record.and_then(|it| self.written(it)) {
            Some(version) if version >= ack.version => true,
            None if self.has_registers() => {
                ack.collected_from <= floor(node) || record.is_some_and(follows_collection)
            }
            // A rebuild drops what another replica has collected, and takes that replica's floor only at its end.
            None if record.is_none() => {
                (0..self.nodes.len()).any(|other| self.is_collected(other, key, ack.version))
            }
            _ => self.is_collected(node, key, ack.version),
        }
    }

    /// Returns the version that the record's last write was acknowledged with.
    fn written(&self, record: &Record) -> Option<Version> {
        if self.has_registers() {
            record.client_digest().map(|it| it.version)
        } else {
            Some(record.version())
        }
    }

    /// Returns whether a replica or a member's hint still has the write. A lost write is not lag.
    fn survives(
        &self,
        config: &Config,
        replicas: &[NodeId],
        key: &RecordKey,
        version: Version,
    ) -> bool {
        config.all_members().any(|member| {
            self.index_of(member.id).is_some_and(|node| {
                let store = &self.nodes[node].disk.visible;
                let stored = store
                    .records
                    .get(key)
                    .filter(|_| replicas.contains(&member.id));
                let hints = store.hints.values().filter(|hint| hint.key == *key);
                let mut copies = hints.map(|hint| &hint.record).chain(stored);
                copies.any(|record| self.written(record) == Some(version))
            })
        })
    }

    /// Checks that `torc status --until synced` returns in a healed cluster.
    pub(crate) fn wait_until_synced(&mut self) {
        let began = self.now;
        while self.should_continue()
            && self.plan.antientropy
            && self.lost_members() == 0
            && let Some(config) = self
                .agreed
                .latest()
                .filter(|it| it.supports(Feature::CatchUp))
        {
            let report = self.cluster_lag(config);
            let lag = report.of(config.all_members().map(|it| it.id));
            if lag.known && lag.age_us < self.now - began {
                return self.count("rare: synced");
            }
            if self.now > began + SYNC_MAX {
                let what = format!("the lag is {report:?} long after faults have ended");
                return self.fail(Violation::new(Invariant::Progress, what));
            }
            self.pass(250 * MS);
        }
    }
}

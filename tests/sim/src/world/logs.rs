//! Checks the change logs on the nodes' disks.

use std::collections::BTreeMap;

use torc_protocol::hlc::Hlc;
use torc_protocol::io::change_log::{MemoryLog, entry_weight};
use torc_protocol::register::is_internal_name;
use torc_protocol::store::Write;
use torc_protocol::time::SECOND;
use torc_protocol::wire::change_log::LogPage;
use torc_ring::{BucketId, Config, ConfigVersion, NodeId, PartitionId};

use super::{BUCKET, Place, World};
use crate::check::{Invariant, Violation};

/// The virtual time within which logs must match the config, in microseconds.
const FIT_MAX: u64 = 30 * SECOND;

/// The state of the change log checks.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// The highest floor that any node has stored.
    floors: BTreeMap<(BucketId, PartitionId), Hlc>,
    /// For each joint config: the floor of each partition that all of its replicas had when it was decided.
    settled: BTreeMap<ConfigVersion, Vec<Hlc>>,
    /// The highest position that each node has served.
    served: BTreeMap<NodeId, u64>,
    /// The highest position that each node has trimmed.
    trimmed: BTreeMap<NodeId, u64>,
    /// The largest size that any config has allowed.
    bytes_max: u64,
}

impl Logs {
    pub(crate) fn trimmed(&self, node: NodeId) -> u64 {
        self.trimmed.get(&node).copied().unwrap_or(0)
    }
}

fn weight(log: &MemoryLog) -> u64 {
    log.entries.iter().map(|it| entry_weight(&it.key.0)).sum()
}

impl World {
    fn fail_log(&mut self, what: String) {
        self.fail(Violation::new(Invariant::Logged, what));
    }

    /// Returns the highest floor that a partition has had on any disk.
    pub(crate) fn highest_floor(&mut self, bucket: BucketId, partition: PartitionId) -> Hlc {
        let floors = self
            .nodes
            .iter()
            .map(|node| node.disk.visible.floor(bucket, partition));
        let highest = self.logs.floors.entry((bucket, partition)).or_default();
        *highest = floors.fold(*highest, Hlc::max);
        *highest
    }

    pub(super) fn note_log_config(&mut self, config: &Config) {
        self.logs.bytes_max = self.logs.bytes_max.max(config.change_log_bytes(BUCKET));
        if config.target.is_none() || config.change_log(BUCKET).is_none() {
            return;
        }
        let view = self.placed(config).view.clone();
        let bucket = view.bucket(BUCKET).expect("the bucket stays");
        let floors = (0..view.ring.partitions()).map(|index| {
            let partition = PartitionId(index as u16);
            let floor_of = |id: &NodeId| {
                let disk = self.index_of(*id).map(|at| self.nodes[at].disk.durable());
                disk.map_or(Hlc(0), |disk| disk.floor(BUCKET, partition))
            };
            let replicas = view.ring.owners_of(bucket, partition).current;
            replicas.iter().map(floor_of).min().unwrap_or_default()
        });
        let floors = floors.collect();
        self.logs.settled.insert(config.version, floors);
    }

    /// Checks that a batch has an entry for every record above the floor, none for a bucket without a log, and none for
    /// an old record that a ring change transfers.
    pub(super) fn check_log_entries(&mut self, at: Place, writes: &[Write]) {
        let Some(placed) = self.placed_at(at) else {
            return;
        };
        let (view, node) = (&placed.view, self.nodes[at.node].member.id);
        let entries = writes.iter().filter_map(|write| match write {
            Write::LogAppend(entry) => Some(entry),
            _ => None,
        });
        let mut entries = entries.peekable();
        let keeps_value = self.rewrites_registers(at.node, writes);
        for write in writes {
            let Write::Merge { key, record, .. } = write else {
                continue;
            };
            let Some(log) = view.config.change_log(key.bucket) else {
                continue;
            };
            if view.is_internal(key) {
                continue;
            }
            let (hlc, partition) = (record.version().hlc, view.ring.partition(key.token));
            let entry = entries.next_if(|entry| {
                (entry.bucket, &entry.key, entry.bytes_max) == (key.bucket, &key.key, log.bytes_max)
                    && entry.version_micros == hlc.micros()
            });
            if entry.is_none() {
                if !keeps_value && hlc > self.highest_floor(key.bucket, partition) {
                    return self.fail_log(format!("n{} stores {key:?} without an entry", at.node));
                }
                self.count("rare: stored without an entry");
                continue;
            }
            let bucket = view.bucket(key.bucket).expect("a log has its bucket");
            let is_gained = !view
                .ring
                .owners_of(bucket, partition)
                .current
                .contains(&node);
            let settled = self.logs.settled.get(&view.config.version);
            if key.bucket == BUCKET
                && is_gained
                && !self.plan.forgets()
                && settled.is_some_and(|floors| hlc <= floors[usize::from(partition.0)])
            {
                return self.fail_log(format!("n{} replays {key:?} from below the floor", at.node));
            }
        }
        if let Some(entry) = entries.next() {
            self.fail_log(format!("n{} writes the superfluous {entry:?}", at.node));
        }
    }

    /// Returns whether a batch stores only registers whose values the node already holds.
    fn rewrites_registers(&self, node: usize, writes: &[Write]) -> bool {
        self.has_registers()
            && writes.iter().all(|write| match write {
                Write::Merge { key, record, .. } if !is_internal_name(&key.key) => {
                    let digest = record.client_digest();
                    digest.is_none() || self.clients.has_stored(node, digest)
                }
                _ => true,
            })
    }

    pub(super) fn note_log_page(&mut self, node: usize, page: &LogPage) {
        let served = self.logs.served.entry(self.nodes[node].member.id);
        let served = served.or_default();
        *served = page.next.max(*served);
    }

    /// Returns the end of a node's log for the permanent bucket.
    pub(crate) fn log_end(&self, node: usize) -> u64 {
        let log = self.nodes[node].disk.visible.logs.get(&BUCKET);
        log.map_or(0, |log| log.head.end())
    }

    /// Checks, after a group commit, that a log that ended at `end` stays within its size and reuses no position that
    /// it has served.
    pub(super) fn check_appended(&mut self, node: usize, end: u64) {
        let this = &self.nodes[node];
        let log = this.disk.visible.logs.get(&BUCKET);
        if let Some(log) = log {
            let trimmed = self.logs.trimmed.entry(this.member.id).or_default();
            *trimmed = log.head.trimmed().max(*trimmed);
        }
        let Some(log) = log.filter(|log| log.head.end() > end) else {
            return;
        };
        let served = self.logs.served.get(&this.member.id).copied().unwrap_or(0);
        let mut new = log.entries.iter().rev().take_while(|it| it.position > end);
        if new.any(|entry| entry.position <= served) && !self.plan.forgets() {
            self.fail_log(format!("n{node} reuses a position up to {served}"));
        } else if weight(log) > self.logs.bytes_max {
            self.fail_log(format!("the log of n{node} exceeds its size"));
        }
    }

    /// Checks that logs shrink with their setting, and are removed with the setting, their bucket or their region.
    pub(crate) fn check_logs_fit(&mut self) {
        let end = self.now + FIT_MAX;
        while self.should_continue()
            && let Some(what) = self.oversized_log()
        {
            if self.now > end {
                return self.fail_log(what);
            }
            self.pass(SECOND);
        }
    }

    fn oversized_log(&self) -> Option<String> {
        let config = self.agreed.latest()?;
        let nodes = self.nodes.iter().enumerate();
        let mut members =
            nodes.filter(|(_, it)| it.serving && config.member(it.member.id).is_some());
        members.find_map(|(at, node)| {
            let (bucket, _) = node.disk.visible.logs.iter().find(|(bucket, log)| {
                let stored = config.bucket_by_id(**bucket);
                let is_here = stored.is_some_and(|it| config.is_stored_in(it, &node.member.region));
                let setting = config.change_log(**bucket).filter(|_| is_here);
                setting.is_none_or(|it| weight(log) > it.bytes_max)
            })?;
            Some(format!(
                "n{at} keeps a log of {bucket:?} beyond its setting"
            ))
        })
    }
}

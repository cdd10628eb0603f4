//! Consumers of the change stream. Each takes a cursor, scans the bucket, and follows the cursor through random nodes.
//! They pause, and lose the cursor of their last page as a killed process would.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId, ScanItem, ScanOp};
use torc_protocol::io::stream::{ChangeCursor, ChangeItem, ChangePage, ChangesOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{Config, ConfigVersion, NodeId, PartitionId, Quorum, RingVersion};

use super::{Op, OpKind};
use crate::check::gaps::{Cause, History};
use crate::check::stream::{Mirror, Values, unexpired, values_of};
use crate::check::{Invariant, Violation};
use crate::plan::{REGIONS, Region};
use crate::world::{BUCKET, Ev, Place, World, number_of_bytes};

const CONSUMERS: usize = 3;
/// Virtual time until a consumer must have caught up, in microseconds.
const CATCH_UP_MAX: u64 = 240 * SECOND;

#[derive(Debug)]
pub(super) struct Consumer {
    /// The cursor, stored as text as a real consumer would.
    cursor: Option<String>,
    /// The rest of the first scan.
    scan: Option<KeyRange>,
    mirror: Mirror,
    /// The config under which the cursor was created, and the members that it has had no position for.
    since: ConfigVersion,
    unreached: BTreeSet<NodeId>,
    /// The ring version under which its cursor was issued.
    polled: RingVersion,
    /// The region whose nodes it uses: items keep their order only within one.
    region: Region,
    values: bool,
    /// The longest pause between requests, in microseconds.
    pause_max: u64,
    request: Option<RequestId>,
}

/// A consumer's request.
#[derive(Clone, Debug)]
pub(super) struct ConsumerRequest {
    pub(super) consumer: usize,
    limit: usize,
    bytes: usize,
    /// Its start time on the clock of the register histories.
    tick: u64,
}

impl Consumer {
    fn cursor(&self) -> Option<ChangeCursor> {
        let text = self.cursor.as_ref()?;
        Some(ChangeCursor::decode(text).expect("a cursor decodes"))
    }

    fn restart(&mut self) {
        (self.cursor, self.scan, self.mirror) = (None, None, Mirror::default());
    }
}

impl World {
    pub(crate) fn start_consumers(&mut self) {
        for consumer in 0..CONSUMERS * usize::from(self.plan.follows_changes()) {
            let is_lww = !self.has_registers() && !self.has_siblings();
            let new = Consumer {
                cursor: None,
                scan: None,
                mirror: Mirror::default(),
                since: ConfigVersion(0),
                unreached: BTreeSet::new(),
                polled: RingVersion(0),
                region: consumer % REGIONS.len(),
                values: !is_lww || self.rng.chance(700),
                pause_max: self.rng.pick(&[MS, 100 * MS, 2 * SECOND, 20 * SECOND]),
                request: None,
            };
            self.clients.consumers.push(new);
            let after = self.rng.tailed(100 * MS);
            self.schedule(after, Ev::Consumer { consumer });
        }
    }

    /// Sends a consumer's next request, as long as clients are running.
    pub(crate) fn consumer_turn(&mut self, consumer: usize) {
        if self.clients.issued >= self.plan.ops {
            return;
        }
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        if self.nodes[node].is_open() {
            let wait_us = self.rng.pick(&[0, 300 * MS, 3 * SECOND]);
            let limit = self.rng.pick(&[1, 5, 100, 100]);
            self.consume(consumer, node, limit, wait_us);
        } else {
            self.schedule(10 * MS, Ev::Consumer { consumer });
        }
    }

    /// Returns a node of the consumer's region. If there is none, the consumer restarts in the region of `node`.
    fn node_for(&mut self, consumer: usize, node: usize) -> usize {
        let region = self.clients.consumers[consumer].region;
        if self.plan.regions.is_none() || self.plan.region_of(node) == region {
            return node;
        }
        let mut nodes = self.nodes_of(region);
        nodes.retain(|&at| self.nodes[at].serving && self.nodes[at].is_open());
        self.some_of(&nodes, 1).pop().unwrap_or_else(|| {
            let this = &mut self.clients.consumers[consumer];
            this.restart();
            this.region = self.plan.region_of(node);
            node
        })
    }

    /// Returns the quorum with which the stream reads its items.
    fn stream_quorum(&self) -> Quorum {
        if self.plan.r == Quorum::LOCAL {
            Quorum::LOCAL
        } else {
            Quorum::Quorum
        }
    }

    fn consume(&mut self, consumer: usize, node: usize, limit: usize, wait_us: u64) {
        let node = self.node_for(consumer, node);
        let bytes = self.rng.pick(&[150, 1 << 20, 1 << 20]);
        let this = &self.clients.consumers[consumer];
        let op = match this.scan.clone() {
            Some(range) => ClientOp::Scan(Box::new(ScanOp {
                range,
                limit: 100,
                bytes: None,
                values: this.values,
                r: Some(self.stream_quorum()),
            })),
            None => ClientOp::Changes(Box::new(ChangesOp {
                cursor: this.cursor(),
                prefix: Bytes::new(),
                limit,
                bytes,
                values: this.values,
                wait_us,
            })),
        };
        let what = OpKind::Consume(ConsumerRequest {
            consumer,
            limit,
            bytes,
            tick: self.next_tick(),
        });
        let deadline = self.now + wait_us + 2 * SECOND + self.plan.wan_allowance();
        self.clients.consumers[consumer].request =
            Some(self.submit(None, node, op, what, deadline));
    }

    pub(super) fn on_consumed(
        &mut self,
        at: Place,
        op: &Op,
        asked: &ConsumerRequest,
        reply: &ClientReply,
    ) {
        let consumer = asked.consumer;
        let mut pause = self.rng.below(self.clients.consumers[consumer].pause_max);
        match reply {
            ClientReply::Changes(page) => self.on_page(at, op, asked, page),
            ClientReply::Scanned { items, next } => {
                for item in items {
                    if let ScanItem::Key(key, summary, record) = item.clone() {
                        let live = Some(summary);
                        self.mirror(consumer, &ChangeItem { key, live, record });
                    }
                }
                let scan = &mut self.clients.consumers[consumer].scan;
                match (scan.as_mut(), next) {
                    (Some(range), Some(next)) => range.advance(next),
                    _ => *scan = None,
                }
                pause = pause.min(MS);
            }
            ClientReply::Failed(ClientError::CursorGap) => {
                self.check_gap(consumer);
                self.clients.consumers[consumer].restart();
            }
            ClientReply::Failed(ClientError::ForeignCursor) => {
                self.fail(Violation::new(
                    Invariant::Streamed,
                    "a cursor is refused as foreign",
                ));
            }
            _ => pause = pause.clamp(20 * MS, SECOND),
        }
        self.schedule(pause, Ev::Consumer { consumer });
    }

    fn on_page(&mut self, at: Place, op: &Op, asked: &ConsumerRequest, page: &ChangePage) {
        let but_last = page.items.iter().rev().skip(1);
        if page.items.len() > asked.limit
            || but_last.map(ChangeItem::weight).sum::<usize>() >= asked.bytes
        {
            self.fail(Violation::new(
                Invariant::Bounded,
                format!("{page:?} exceeds {asked:?}"),
            ));
        }
        let placed = self.placed_at(at).expect("it has responded");
        let config = &placed.view.config;
        let this = &mut self.clients.consumers[asked.consumer];
        if this.cursor.is_none() {
            this.unreached.clear();
            (this.since, this.scan) = (config.version, Some(KeyRange::prefixed(Bytes::new())));
        }
        let members = config.all_members().map(|it| it.id);
        this.unreached
            .extend(members.filter(|&id| page.cursor.position(id).is_none()));
        if this.cursor.is_none() || !self.rng.chance(50) {
            this.cursor = Some(page.cursor.encode());
            this.polled = config.ring_version;
        }
        let values = this.values;
        if !page.items.is_empty() {
            self.check_expiry_time(at.node, page.now_micros);
            self.count(if config.target.is_some() {
                "rare: changes delivered while the ring changes"
            } else {
                "rare: changes delivered"
            });
        }
        for item in &page.items {
            // An item is a majority read like any other.
            let (key, record) = (number_of_bytes(&item.key), item.record.as_ref());
            if self.has_registers() {
                self.record_read(key, asked.tick, item.record.clone());
            } else if self.has_siblings() {
                self.on_siblings_found(at, op, key, Some(self.stream_quorum()), record);
            } else if values {
                self.on_found(at, op, key, Some(self.stream_quorum()), record);
            }
            self.mirror(asked.consumer, item);
        }
    }

    fn mirror(&mut self, consumer: usize, item: &ChangeItem) {
        let key = number_of_bytes(&item.key);
        let floor = self.highest_floor(BUCKET, PartitionId(self.partition_of(key)));
        let mirror = &mut self.clients.consumers[consumer].mirror;
        let applied = mirror.apply(key, item.live, item.record.as_ref(), floor);
        if !self.plan.forgets() {
            self.check(applied);
        }
    }

    /// Checks that a gap has a cause among the replicas that the consumer has read.
    fn check_gap(&mut self, consumer: usize) {
        let this = &self.clients.consumers[consumer];
        let cursor = this.cursor().expect("only a cursor has a gap");
        let configs: Vec<_> = (this.since.0..)
            .map_while(|it| self.agreed.at(it))
            .collect();
        let is_trimmed = |node| cursor.position(node).unwrap_or(0) < self.logs.trimmed(node);
        let history = History {
            configs: configs.iter().map(|it| -> &Config { it }).collect(),
            bucket: BUCKET,
            region: REGIONS[this.region],
            unreached: &this.unreached,
            is_trimmed: &is_trimmed,
        };
        match history.cause() {
            Some(Cause::Trimmed) => self.count("rare: gap after trimming"),
            Some(Cause::Lost) => self.count("rare: gap after lost logs"),
            None if self.plan.forgets() => {}
            None => {
                let what = format!("{cursor:?} has a gap, although the logs hold every change");
                self.fail(Violation::new(Invariant::Streamed, what));
            }
        }
    }

    /// Checks that every consumer catches up once the replicas agree, and that its mirror then equals the bucket.
    pub(crate) fn check_mirrors(&mut self) {
        let has_log = self
            .agreed
            .latest()
            .is_some_and(|it| it.change_log(BUCKET).is_some());
        for consumer in 0..self.clients.consumers.len() * usize::from(has_log) {
            let end = self.now + CATCH_UP_MAX;
            while self.should_continue() {
                let time = self.expiry_time_max();
                if !self.has_caught_up(consumer) {
                    let node = self.any_serving();
                    self.consume(consumer, node, 100, 0);
                    let request = self.clients.consumers[consumer].request;
                    while self.should_continue()
                        && request.is_some_and(|id| self.clients.is_waiting(id))
                    {
                        self.step();
                    }
                    self.pass(20 * MS);
                } else if let Some(bucket) = self.agreed_values(time) {
                    let mirror = &self.clients.consumers[consumer].mirror;
                    let equal = (0..)
                        .zip(&bucket)
                        .try_for_each(|(key, values)| mirror.compare(key, values, time));
                    if !self.plan.forgets() {
                        self.count("rare: mirror compared");
                        self.check(equal);
                    }
                    break;
                } else {
                    self.pass(SECOND);
                }
                if self.now > end {
                    let what = "a consumer does not catch up with equal replicas long after faults have ended";
                    self.fail(Violation::new(Invariant::Progress, what));
                }
            }
        }
    }

    /// Returns whether the consumer's last response left it at the end of every log.
    fn has_caught_up(&self, consumer: usize) -> bool {
        let this = &self.clients.consumers[consumer];
        let (Some(cursor), None, Some(config)) = (this.cursor(), &this.scan, self.agreed.latest())
        else {
            return false;
        };
        this.polled == config.ring_version
            && config.all_members().all(|member| {
                let end = self.index_of(member.id).map(|node| self.log_end(node));
                cursor.position(member.id) >= end
            })
    }

    /// Returns the values of each key, if its replicas agree on those that outlive `time`.
    fn agreed_values(&mut self, time: u64) -> Option<Vec<Values>> {
        (0..self.plan.keys)
            .map(|key| {
                let states = self.owned(key).into_iter();
                let mut states =
                    states.map(|(_, it)| it.as_ref().map(values_of).unwrap_or_default());
                let first = states.next()?;
                let agree = states.all(|other| unexpired(&other, time) == unexpired(&first, time));
                agree.then_some(first)
            })
            .collect()
    }
}

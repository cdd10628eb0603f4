//! Renders one scrape: the counters, and a snapshot of the node's state.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeMetric as _, MetricEncoder, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use torc_protocol::floor::FloorStatus;
use torc_protocol::io::change_log::LogSize;
use torc_protocol::shard_io::View;
use torc_protocol::transaction::IntentStatus;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{NodeId, PartitionId};
use torc_storage::Properties;

use super::series::{ByReason, Counter, Histogram};
use super::{MODES, Metrics, SideGauges, TIMED};
use crate::status::{Agreement, State};

/// Microseconds in a second.
const MICROS: f64 = 1e6;

/// The inputs of one scrape.
#[derive(Debug)]
pub struct Scrape {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) side: SideGauges,
    pub(crate) view: Option<Arc<View>>,
    pub(crate) state: State,
    pub(crate) agreement: Agreement,
    pub(crate) region_lag: BTreeMap<String, Duration>,
    pub(crate) floors: FloorStatus,
    pub(crate) intents: IntentStatus,
    pub(crate) backups: BTreeMap<u32, u64>,
    pub(crate) change_logs: Vec<LogSize>,
    pub(crate) ready: bool,
    pub(crate) node: NodeId,
    /// Measured round trip of each peer that is connected.
    pub(crate) rtt: Vec<(NodeId, Duration)>,
    /// Bytes sent to and received from each other region.
    pub(crate) wan: BTreeMap<String, [u64; 2]>,
    pub(crate) store: Option<Properties>,
    /// Age of the oldest unfinished disk write.
    pub(crate) pending_write: Option<Duration>,
    pub(crate) certificate_end: Option<SystemTime>,
}

impl Scrape {
    /// Encodes the scrape as OpenMetrics 1.0 text.
    ///
    /// # Errors
    /// None in practice: text is written to memory.
    pub fn encode(self) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::with_capacity(16 << 10);
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }

    /// A peer's name where the config knows it, else its id.
    fn name(&self, id: NodeId) -> String {
        let member = self.view.as_ref().and_then(|view| view.config.member(id));
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    fn counted(&self, out: &mut Out<'_>) -> fmt::Result {
        let m = &self.metrics;
        let mut http = out.family(
            "torc_http_requests",
            "HTTP requests served on the data and admin listeners",
            MetricType::Counter,
        )?;
        for (method, route, status, count) in m.http.snapshot() {
            let labels = [
                ("method", method),
                ("route", route),
                ("status", status.as_str()),
            ];
            counter(&mut http.encode_family(&labels)?, count)?;
        }
        let help = "Time from request headers to response headers, excluding watches";
        let seconds = m.http_seconds.plus(&m.other_seconds);
        out.histogram("torc_http_request_seconds", help, &seconds, MICROS)?;
        let mut open = out.family(
            "torc_http_connections",
            "Open HTTP connections",
            MetricType::Gauge,
        )?;
        for (listener, count) in ["data", "admin"].iter().zip(&m.connections) {
            count.encode(open.encode_family(&[("listener", *listener)])?)?;
        }
        out.reasons(
            "torc_shed",
            "Requests and connections refused immediately because this node reached a limit",
            &m.shed,
        )?;
        self.resp(out)?;
        self.coordinated(out)?;
        let mut replica = out.family(
            "torc_replica_ops",
            "Replica reads and writes requested of this node by coordinators, including itself",
            MetricType::Counter,
        )?;
        for (op, _, outcome, count) in m.replica.snapshot() {
            counter(
                &mut replica.encode_family(&[("op", op), ("outcome", outcome)])?,
                count,
            )?;
        }
        let help = "Duration of one group commit, including fsync";
        out.histogram(
            "torc_replica_commit_seconds",
            help,
            &m.commit_seconds,
            MICROS,
        )?;
        let help = "Write batches per group commit";
        out.histogram("torc_commit_batch_size", help, &m.commit_batch, 1.0)
    }

    fn resp(&self, out: &mut Out<'_>) -> fmt::Result {
        let help = "Redis protocol commands; those on keys also count in torc_http_requests, under the route resp";
        let mut commands = out.family("torc_resp_commands", help, MetricType::Counter)?;
        for (command, _, outcome, count) in self.metrics.resp_commands.snapshot() {
            let labels = [("command", command), ("outcome", outcome)];
            counter(&mut commands.encode_family(&labels)?, count)?;
        }
        let open = self.metrics.resp_connections() as f64;
        out.gauge(
            "torc_resp_connections",
            "Open Redis protocol connections",
            open,
        )
    }

    fn coordinated(&self, out: &mut Out<'_>) -> fmt::Result {
        let m = &self.metrics;
        let mut ops = out.family(
            "torc_coordinator_ops",
            "Client operations coordinated by this node; consistency is the number of replicas awaited",
            MetricType::Counter,
        )?;
        for (op, required, outcome, count) in m.coordinated.snapshot() {
            let required = required.to_string();
            let labels = [
                ("op", op),
                ("consistency", required.as_str()),
                ("outcome", outcome),
            ];
            counter(&mut ops.encode_family(&labels)?, count)?;
        }
        let help = "Duration of client operations coordinated by this node, including waiting for replicas";
        let mut seconds = out.family("torc_coordinator_seconds", help, MetricType::Histogram)?;
        for (op, times) in TIMED.iter().zip(&m.coordinator_seconds) {
            histogram(&mut seconds.encode_family(&[("op", *op)])?, times, MICROS)?;
        }
        let steps = super::CONSENSUS_STEPS.into_iter().zip(&m.consensus);
        let steps: Vec<_> = steps.map(|(step, count)| (step, count.value())).collect();
        out.labelled(
            "torc_consensus_steps",
            "Reads, Paxos rounds and conflicts in linearizable buckets",
            "step",
            &steps,
        )?;
        out.histogram(
            "torc_siblings",
            "Concurrent values of a key after a write to a siblings bucket",
            &m.siblings,
            1.0,
        )?;
        out.counter(
            "torc_hedged_reads",
            "Reads sent to an additional replica because another was slow",
            &m.hedged,
        )?;
        let mut repairs = out.family(
            "torc_read_repairs",
            "Reads that found differing replicas, by read repair mode",
            MetricType::Counter,
        )?;
        for (mode, count) in MODES.iter().zip(&m.read_repairs) {
            counter(
                &mut repairs.encode_family(&[("mode", *mode)])?,
                count.value(),
            )?;
        }
        let help = "Different values found with the same version; anything but 0 is a bug";
        out.counter("torc_version_collisions", help, &m.collisions)
    }

    fn peers(&self, out: &mut Out<'_>) -> fmt::Result {
        let m = &self.metrics;
        let help = "Smoothed network round-trip time to the peer";
        let mut rtt = out.family("torc_peer_rtt_seconds", help, MetricType::Gauge)?;
        for &(peer, time) in &self.rtt {
            rtt.encode_family(&[("peer", self.name(peer))])?
                .encode_gauge(&time.as_secs_f64())?;
        }
        let help = "Time from a request to the peer until its response, including its disk time";
        let mut replies = out.family("torc_peer_reply_seconds", help, MetricType::Histogram)?;
        for (peer, times) in m.peer_reply.snapshot() {
            histogram(
                &mut replies.encode_family(&[("peer", self.name(peer))])?,
                &times,
                MICROS,
            )?;
        }
        let mut bytes = out.family(
            "torc_peer_bytes",
            "Bytes exchanged with the peer, before encryption",
            MetricType::Counter,
        )?;
        let mut both = |peer: &str, counts: &[Counter; 2]| -> fmt::Result {
            for (direction, count) in ["out", "in"].into_iter().zip(counts) {
                let labels = [("direction", direction), ("peer", peer)];
                counter(&mut bytes.encode_family(&labels)?, count.value())?;
            }
            Ok(())
        };
        for (peer, counts) in m.peer_bytes.snapshot() {
            both(&self.name(peer), &counts)?;
        }
        both("guests", &m.guest_bytes)?;
        let help = "UDP payload exchanged with another region, including retransmissions";
        let mut wan = out.family("torc_wan_bytes", help, MetricType::Counter)?;
        for (region, counts) in &self.wan {
            for (direction, count) in ["out", "in"].into_iter().zip(counts) {
                let labels = [("direction", direction), ("region", region.as_str())];
                counter(&mut wan.encode_family(&labels)?, *count)?;
            }
        }
        let help = "Peer connections and messages refused";
        out.reasons("torc_peer_refused", help, &m.peer_refused)?;
        let mut drift = out.family(
            "torc_clock_drift_seconds",
            "How far the peer's clock is ahead of this node's",
            MetricType::Gauge,
        )?;
        for &(peer, micros) in &self.state.drift {
            drift
                .encode_family(&[("peer", self.name(peer))])?
                .encode_gauge(&(micros as f64 / MICROS))?;
        }
        Ok(())
    }

    fn hints(&self, out: &mut Out<'_>) -> fmt::Result {
        let m = &self.metrics;
        let mut waiting = out.family(
            "torc_hints_waiting",
            "Hints pending for the peer: writes that it missed, stored here until it is back",
            MetricType::Gauge,
        )?;
        for &(target, count, _) in &self.state.hints {
            waiting
                .encode_family(&[("target", self.name(target))])?
                .encode_gauge(&(count as f64))?;
        }
        let mut bytes = out.family(
            "torc_hint_bytes",
            "Bytes of hints pending for the peer",
            MetricType::Gauge,
        )?;
        for &(target, _, size) in &self.state.hints {
            bytes
                .encode_family(&[("target", self.name(target))])?
                .encode_gauge(&(size as f64))?;
        }
        out.counter(
            "torc_hints_stored",
            "Hints stored for nodes that missed a write",
            &m.hints_stored,
        )?;
        out.counter(
            "torc_hints_delivered",
            "Hints delivered to their target node",
            &m.hints_delivered,
        )?;
        out.reasons(
            "torc_hints_dropped",
            "Hints dropped; anti-entropy repairs the missed writes",
            &m.hints_dropped,
        )
    }

    fn membership(&self, out: &mut Out<'_>) -> fmt::Result {
        out.gauge(
            "torc_ready",
            "1 if this node is ready, as reported by /health/ready",
            f64::from(u8::from(self.ready)),
        )?;
        out.gauge(
            "torc_disk_full",
            "1 if the disk is full and writes are refused",
            f64::from(u8::from(self.state.disk_full)),
        )?;
        out.gauge(
            "torc_clock_trusted",
            "1 if this node's clock is within the allowed drift",
            f64::from(u8::from(self.state.clock_trusted)),
        )?;
        let help = "1 while this node reports a finding of this kind; GET /health has the remedy";
        let mut findings = out.family("torc_finding", help, MetricType::Gauge)?;
        for &kind in crate::status::FINDING_KINDS {
            let present = self
                .state
                .findings
                .iter()
                .any(|finding| finding.kind == kind);
            findings
                .encode_family(&[("kind", kind)])?
                .encode_gauge(&f64::from(u8::from(present)))?;
        }
        if let Some(end) = self.certificate_end {
            let left = end.duration_since(SystemTime::now()).unwrap_or_default();
            out.gauge(
                "torc_certificate_seconds_left",
                "Time until this node's certificate expires, after which peers refuse it",
                left.as_secs_f64(),
            )?;
        }
        if let Some(https) = &self.state.https_certificate {
            let left = https.expires.duration_since(SystemTime::now());
            out.gauge(
                "torc_https_certificate_seconds_left",
                "Time until the certificate of the HTTP listeners expires, after which clients refuse it",
                left.unwrap_or_default().as_secs_f64(),
            )?;
        }
        let Some(view) = &self.view else {
            return Ok(());
        };
        let (config, ring) = (&view.config, &view.ring);
        out.gauge(
            "torc_config_version",
            "Cluster config version applied by this node; should be equal on all nodes",
            config.version.0 as f64,
        )?;
        out.gauge(
            "torc_nodes",
            "Members of the ring",
            config.current.len() as f64,
        )?;
        out.gauge(
            "torc_nodes_live",
            "Members that this node considers alive, including itself",
            self.state.alive(&config.current) as f64,
        )?;
        out.gauge(
            "torc_ring_changing",
            "1 while a ring change is running, whichever buckets it moves",
            f64::from(u8::from(config.target.is_some())),
        )?;
        let Some(bucket) = config.bucket(DEFAULT_BUCKET) else {
            return Ok(());
        };
        let help = "This node's share of all replicas of the bucket default, 0 to 1";
        out.gauge("torc_ring_share", help, ring.share_of(bucket, self.node))?;
        let mut partitions = out.family(
            "torc_partitions",
            "Partitions of the bucket default, by this node's role for them",
            MetricType::Gauge,
        )?;
        // Owned in both rings, only in the target ring, only in the current ring, in neither.
        let mut counts = [
            ("owned", 0_u32),
            ("gaining", 0),
            ("losing", 0),
            ("foreign", 0),
        ];
        for index in 0..ring.partitions() {
            let owners = ring.owners_of(bucket, PartitionId(index as u16));
            let now = owners.current.contains(&self.node);
            let later = owners
                .target
                .map_or(now, |target| target.contains(&self.node));
            let state = match (now, later) {
                (true, true) => 0,
                (false, true) => 1,
                (true, false) => 2,
                (false, false) => 3,
            };
            counts[state].1 += 1;
        }
        for (state, count) in counts {
            partitions
                .encode_family(&[("state", state)])?
                .encode_gauge(&f64::from(count))?;
        }
        Ok(())
    }

    fn floors(&self, out: &mut Out<'_>) -> fmt::Result {
        let floors = &self.floors;
        let help = "Counted tombstones and expiring values in this node's partitions: too `young` \
            to collect, `due` for collection, or below their floor but still on disk \
            (`collecting`)";
        let mut tombstones = out.family("torc_tombstones", help, MetricType::Gauge)?;
        for (state, count) in [
            ("young", floors.young),
            ("due", floors.due),
            ("collecting", floors.collecting),
        ] {
            tombstones
                .encode_family(&[("state", state)])?
                .encode_gauge(&(count as f64))?;
        }
        out.gauge(
            "torc_floor_age_seconds",
            "How long the oldest tombstone or expired value on this node has been due for collection",
            floors.lag_us as f64 / MICROS,
        )?;
        out.gauge(
            "torc_floor_partitions_uncounted",
            "Bucket partitions whose tombstones have not been counted since startup",
            floors.uncounted as f64,
        )?;
        let help =
            "Bucket partitions whose floor this node cannot raise, by blocking node and reason";
        let mut held = out.family("torc_floor_held", help, MetricType::Gauge)?;
        let mut causes: BTreeMap<(&str, NodeId), u64> = BTreeMap::new();
        for cause in &floors.held {
            *causes.entry((cause.reason, cause.node)).or_default() += cause.partitions;
        }
        for ((reason, node), partitions) in causes {
            held.encode_family(&[("reason", reason), ("node", &self.name(node))])?
                .encode_gauge(&(partitions as f64))?;
        }
        let m = &self.metrics;
        let help = "Tombstones and expired values dropped from this node's disk";
        out.counter("torc_tombstones_collected", help, &m.collected)?;
        let help = "Times that this node raised a partition's floor, the timestamp below which tombstones are collected";
        out.counter("torc_floor_raises", help, &m.raises)?;
        out.reasons(
            "torc_floor_raises_failed",
            "Attempts to raise a floor that were aborted and will be retried",
            &m.raises_failed,
        )
    }

    fn store(&self, out: &mut Out<'_>) -> fmt::Result {
        let Some(p) = &self.store else { return Ok(()) };
        let counters = [
            (
                "torc_rocksdb_block_cache_hits",
                "RocksDB block cache hits",
                p.block_cache_hits,
            ),
            (
                "torc_rocksdb_block_cache_misses",
                "RocksDB block cache misses, read from disk",
                p.block_cache_misses,
            ),
            (
                "torc_record_cache_hits",
                "Record cache hits, served without RocksDB",
                p.record_cache_hits,
            ),
            (
                "torc_record_cache_misses",
                "Record cache misses, read from RocksDB",
                p.record_cache_misses,
            ),
        ];
        for (name, help, count) in counters {
            counter(&mut out.family(name, help, MetricType::Counter)?, count)?;
        }
        let help = "Time that writes were stalled by flushes and compactions";
        let stalled = p.stall_us as f64 / MICROS;
        out.family("torc_rocksdb_stall_seconds", help, MetricType::Counter)?
            .encode_counter::<NoLabelSet, f64, f64>(&stalled, None)?;
        let gauges = [
            (
                "torc_rocksdb_memtable_bytes",
                "Bytes in memtables",
                p.memtable_bytes,
            ),
            (
                "torc_rocksdb_compaction_debt_bytes",
                "Estimated bytes pending compaction",
                p.compaction_debt_bytes,
            ),
            (
                "torc_rocksdb_stalled",
                "1 while RocksDB throttles or stops writes",
                u64::from(p.stalled),
            ),
            (
                "torc_rocksdb_block_cache_bytes",
                "Bytes in RocksDB's block cache",
                p.block_cache_bytes,
            ),
            (
                "torc_record_cache_bytes",
                "Bytes in the record cache",
                p.record_cache_bytes,
            ),
            (
                "torc_rocksdb_disk_bytes",
                "Bytes of SST files on disk, excluding the WAL",
                p.disk_bytes,
            ),
            (
                "torc_rocksdb_records",
                "Estimated keys on this node, including tombstones",
                p.records,
            ),
            (
                "torc_rocksdb_corrupt",
                "1 if RocksDB refuses writes because it found corrupt data",
                u64::from(p.corrupt),
            ),
            (
                "torc_disk_free_bytes",
                "Free bytes on the data directory's file system",
                p.free_bytes,
            ),
        ];
        for (name, help, value) in gauges {
            out.gauge(name, help, value as f64)?;
        }
        Ok(())
    }

    fn agreement(&self, out: &mut Out<'_>) -> fmt::Result {
        let m = &self.metrics;
        out.gauge(
            "torc_antientropy_age_seconds",
            "Time since anti-entropy last verified all replicas on this node",
            self.agreement.age.as_secs_f64(),
        )?;
        out.gauge(
            "torc_antientropy_pairs",
            "Replica pairs to compare: one for each bucket partition on this node and each of its \
             other replicas",
            self.agreement.pairs as f64,
        )?;
        out.gauge(
            "torc_antientropy_doubts",
            "Replica pairs that may differ and are compared first",
            self.agreement.doubts as f64,
        )?;
        out.counter(
            "torc_antientropy_keys_repaired",
            "Missing keys that anti-entropy fetched from other replicas, excluding ring changes",
            &m.keys_repaired,
        )?;
        out.reasons(
            "torc_antientropy_sessions_failed",
            "Anti-entropy exchanges that were aborted and will be retried",
            &m.sessions_failed,
        )?;
        out.counter(
            "torc_transfer_bytes",
            "Bytes of keys and values received in ring changes",
            &m.transfer_bytes,
        )
    }

    fn stalls(&self, out: &mut Out<'_>) -> fmt::Result {
        if let Some(age) = self.pending_write {
            let help =
                "Age of the oldest unfinished disk write or fsync; from 5 s the node is not ready";
            out.gauge("torc_disk_pending_write_seconds", help, age.as_secs_f64())?;
        }
        let log = crate::logs::stats();
        out.labelled(
            "torc_log_lines_dropped",
            "Log lines lost because standard error stalled or failed",
            "log",
            &[("general", log.dropped), ("audit", log.audit_dropped)],
        )
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Out(encoder);
        self.counted(&mut out)?;
        self.transactions(&mut out)?;
        self.peers(&mut out)?;
        self.hints(&mut out)?;
        self.agreement(&mut out)?;
        self.floors(&mut out)?;
        self.backups(&mut out)?;
        self.change_logs(&mut out)?;
        self.membership(&mut out)?;
        self.regions(&mut out)?;
        self.store(&mut out)?;
        self.stalls(&mut out)?;
        self.side(&mut out)?;
        super::process::encode(&mut out)
    }
}

/// The encoder, with helpers for each metric type. Counters are named without `_total`, which the encoder adds.
pub(super) struct Out<'a>(DescriptorEncoder<'a>);

impl Out<'_> {
    pub(super) fn family<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        self.0.encode_descriptor(name, help, None, kind)
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, count: &Counter) -> fmt::Result {
        counter(
            &mut self.family(name, help, MetricType::Counter)?,
            count.value(),
        )
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        self.family(name, help, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    fn reasons(&mut self, name: &str, help: &str, counts: &ByReason) -> fmt::Result {
        counts
            .0
            .encode(self.family(name, help, MetricType::Counter)?)
    }

    pub(super) fn labelled(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        counts: &[(&'static str, u64)],
    ) -> fmt::Result {
        let mut family = self.family(name, help, MetricType::Counter)?;
        for (value, count) in counts {
            counter(&mut family.encode_family(&[(label, *value)])?, *count)?;
        }
        Ok(())
    }

    fn histogram(&mut self, name: &str, help: &str, values: &Histogram, unit: f64) -> fmt::Result {
        histogram(
            &mut self.family(name, help, MetricType::Histogram)?,
            values,
            unit,
        )
    }
}

pub(super) fn counter(encoder: &mut MetricEncoder<'_>, count: u64) -> fmt::Result {
    encoder.encode_counter::<NoLabelSet, u64, f64>(&count, None)
}

fn histogram(encoder: &mut MetricEncoder<'_>, values: &Histogram, unit: f64) -> fmt::Result {
    let (sum, count, buckets) = values.snapshot(unit);
    encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

//! Renders one scrape: the counters, and a snapshot of the node's state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use torc_protocol::floor::FloorStatus;
use torc_protocol::io::change_log::LogSize;
use torc_protocol::shard_io::View;
use torc_protocol::transaction::IntentStatus;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{NodeId, PartitionId};
use torc_storage::Properties;

use super::export::Export;
use super::series::MICROS;
use super::{Metrics, SideGauges};
use crate::status::{Agreement, Estimates, State};

/// The inputs of one scrape.
#[derive(Debug)]
pub struct Scrape {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) side: SideGauges,
    pub(crate) view: Option<Arc<View>>,
    pub(crate) state: State,
    pub(crate) agreement: Agreement,
    /// The time since the oldest audit, and the size of the journals.
    pub(crate) upkeep: (Duration, u64),
    pub(crate) estimates: Estimates,
    pub(crate) region_lag: BTreeMap<String, Duration>,
    pub(crate) lag: Option<torc_protocol::io::lag::LagReport>,
    pub(crate) floors: FloorStatus,
    pub(crate) intents: IntentStatus,
    pub(crate) backups: BTreeMap<u32, u64>,
    /// The newest snapshot that was backed up, by bucket id.
    pub(crate) points: BTreeMap<u32, super::Point>,
    pub(crate) change_logs: Vec<LogSize>,
    pub(crate) bucket_sizes: BTreeMap<torc_ring::BucketId, u64>,
    pub(crate) buckets: Arc<super::BucketMetrics>,
    /// As `torc --version` prints it: `RELEASE (COMMIT) KIND`.
    pub(crate) binary: String,
    pub(crate) ready: bool,
    pub(crate) node: NodeId,
    /// The peers that get series of their own; `None` for all.
    pub(crate) named_peers: Option<BTreeSet<NodeId>>,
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
    pub(super) fn name(&self, id: NodeId) -> String {
        let member = self.view.as_ref().and_then(|view| view.config.member(id));
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    fn versions(&self, out: &mut Out<'_>) -> fmt::Result {
        let mut words = self.binary.split(' ').map(|it| it.trim_matches(['(', ')']));
        let labels = ["version", "commit"].map(|label| (label, words.next().unwrap_or_default()));
        let help = "Always 1; the labels identify this node's binary";
        out.family("torc_build_info", help, MetricType::Gauge)?
            .encode_family(&labels)?
            .encode_gauge(&1.0)?;
        let Some(view) = &self.view else {
            return Ok(());
        };
        let help = "The cluster version, which `torc upgrade finalize` raises";
        out.gauge(
            "torc_cluster_version",
            help,
            view.config.cluster_version.0.into(),
        )
    }

    fn peers(&self, out: &mut Out<'_>) -> fmt::Result {
        let help = "Smoothed network round-trip time to the peer";
        let mut rtt = out.family("torc_peer_rtt_seconds", help, MetricType::Gauge)?;
        for (peer, seconds) in self.by_peer(self.rtt.iter().map(|it| (it.0, it.1.as_secs_f64()))) {
            rtt.encode_family(&[("peer", peer)])?
                .encode_gauge(&seconds)?;
        }
        let help = "UDP payload exchanged with another region, including retransmissions";
        let mut wan = out.family("torc_wan_bytes", help, MetricType::Counter)?;
        for (region, counts) in &self.wan {
            for (direction, count) in ["out", "in"].into_iter().zip(counts) {
                let labels = [("direction", direction), ("region", region.as_str())];
                counter(&mut wan.encode_family(&labels)?, *count)?;
            }
        }
        let mut drift = out.family(
            "torc_clock_drift_seconds",
            "How far the peer's clock is ahead of this node's",
            MetricType::Gauge,
        )?;
        let offsets = self.state.drift.iter();
        for (peer, seconds) in self.by_peer(offsets.map(|it| (it.0, it.1 as f64 / MICROS))) {
            drift
                .encode_family(&[("peer", peer)])?
                .encode_gauge(&seconds)?;
        }
        Ok(())
    }

    fn hints(&self, out: &mut Out<'_>) -> fmt::Result {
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
        Ok(())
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
            "torc_quorum_lost",
            "1 if this node sees too few live replicas for the default quorums of some keys",
            f64::from(u8::from(self.state.quorum_lost)),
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
            "Bucket partitions whose tombstones have not been counted yet",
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
        Ok(())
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
                "torc_rocksdb_compaction_read_bytes",
                "Bytes that compactions have read from files",
                p.compaction_read_bytes,
            ),
            (
                "torc_rocksdb_keys_written",
                "Keys written to or deleted from RocksDB, including index entries and node state",
                p.keys_written,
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
                "Bytes of SST and blob files on disk, excluding the WAL",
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
        out.gauge(
            "torc_antientropy_age_seconds",
            "Time since anti-entropy last verified all replicas on this node",
            self.agreement.age.as_secs_f64(),
        )?;
        out.gauge(
            "torc_audit_age_seconds",
            "Time since the audit last read all records on this node; 0 if it is off",
            self.upkeep.0.as_secs_f64(),
        )?;
        out.gauge(
            "torc_journal_bytes",
            "Approximate size of the journals from which other replicas catch up with this node",
            self.upkeep.1 as f64,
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
        )
    }

    fn stalls(&self, out: &mut Out<'_>) -> fmt::Result {
        if let Some(age) = self.pending_write {
            let help =
                "Age of the oldest unfinished disk write or fsync; from 5 s the node is not ready";
            out.gauge("torc_disk_pending_write_seconds", help, age.as_secs_f64())?;
        }
        let log = crate::logs::stats();
        let help = "Log lines lost because standard error stalled or failed";
        let mut dropped = out.family("torc_log_lines_dropped", help, MetricType::Counter)?;
        for (log, count) in [("general", log.dropped), ("audit", log.audit_dropped)] {
            counter(&mut dropped.encode_family(&[("log", log)])?, count)?;
        }
        Ok(())
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Out(encoder);
        self.metrics.encode(&mut out, self)?;
        self.transactions(&mut out)?;
        self.peers(&mut out)?;
        self.hints(&mut out)?;
        self.agreement(&mut out)?;
        self.background(&mut out)?;
        self.floors(&mut out)?;
        self.backups(&mut out)?;
        self.points(&mut out)?;
        self.change_logs(&mut out)?;
        self.buckets(&mut out)?;
        self.versions(&mut out)?;
        self.quotas(&mut out)?;
        self.membership(&mut out)?;
        self.regions(&mut out)?;
        self.store(&mut out)?;
        self.stalls(&mut out)?;
        self.side(&mut out)?;
        super::process::encode(&mut out)
    }
}

/// The encoder of one scrape.
pub(super) struct Out<'a>(DescriptorEncoder<'a>);

impl Out<'_> {
    /// Starts a metric family. A counter is named without `_total`, which the encoder adds.
    pub(super) fn family<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        self.0.encode_descriptor(name, help, None, kind)
    }

    /// Encodes a field of [`Metrics`]. `name` is that of its samples, so a counter's ends with `_total`.
    pub(super) fn export<T: Export>(
        &mut self,
        name: &str,
        help: &str,
        metric: &T,
        scrape: &Scrape,
    ) -> fmt::Result {
        let name = name.strip_suffix("_total").unwrap_or(name);
        metric.export(self.family(name, help, T::TYPE)?, scrape)
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        self.family(name, help, MetricType::Gauge)?
            .encode_gauge(&value)
    }
}

pub(super) fn counter(encoder: &mut MetricEncoder<'_>, count: u64) -> fmt::Result {
    encoder.encode_counter::<NoLabelSet, u64, f64>(&count, None)
}

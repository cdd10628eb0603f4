//! The task that samples this node's metrics and state, ages its activity, and responds to queries about them.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use torc_client::api;
use torc_protocol::shard_io::View;
use torc_ring::{BucketId, NodeId};

use super::MonitorQuery;
use super::sync::MemberReport;
use crate::metrics::process_usage;
use crate::monitor::history::{History, STEP_MS, Sample};
use crate::monitor::slow_log::SlowOperation;
use crate::monitor::{Activity, ROWS_MAX, hot_keys};
use crate::runtime::RuntimeHandle;
use crate::service::views::text;
use crate::transport::{Build, Query};

/// A timer that fires up to this much before a step, by the wall clock, still belongs to that step.
const EARLY_MS: u64 = 100;
/// How often liveness and findings are checked for events.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until it is aborted.
pub(crate) async fn record(handle: RuntimeHandle, mut queries: mpsc::Receiver<Query>) {
    let now_ms = || handle.now().wall.0 / 1_000;
    let step_ms = || (now_ms() + EARLY_MS) / STEP_MS * STEP_MS;
    let next_step = || {
        let wait = (step_ms() + STEP_MS).saturating_sub(now_ms());
        tokio::time::sleep(Duration::from_millis(wait.min(STEP_MS + EARLY_MS)))
    };
    let mut history = History::new(Instant::now(), handle.metrics().totals());
    let mut step = std::pin::pin!(next_step());
    let mut slices = tokio::time::interval(hot_keys::SLICE);
    slices.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut observations = tokio::time::interval(OBSERVE_INTERVAL);
    observations.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut usage = (Instant::now(), process_usage());
    let (name, binary) = (&handle.settings().name, Build::own().binary);
    handle.events().on_start(now_ms(), name, &binary);
    loop {
        tokio::select! {
            biased;
            () = &mut step => {
                let mut sample = gauges(&handle, step_ms());
                add_usage(&mut sample, &mut usage);
                history.record(sample, Instant::now(), handle.metrics().totals());
                if let Some(activity) = handle.activity() {
                    activity.slow_log.rotate();
                }
                step.set(next_step());
            }
            _ = slices.tick() => {
                if let Some(activity) = handle.activity() {
                    activity.hot_keys.rotate(Instant::now());
                }
            }
            _ = observations.tick() => {
                if let Some(view) = handle.view() {
                    let state = handle.state();
                    handle.events().on_state(now_ms(), &view.config, &state);
                }
            }
            Some((request, reply)) = queries.recv() => {
                // The sender may have timed out.
                let _ = reply.send(respond(&handle, &history, &request));
            }
        }
    }
}

/// Sets the sample's memory, and its CPU use since the reading in `last`, which it replaces.
fn add_usage(sample: &mut Sample, last: &mut (Instant, Option<(f64, u64)>)) {
    let (then, before) = std::mem::replace(last, (Instant::now(), process_usage()));
    if let (Some((before, _)), Some((cpu, memory))) = (before, last.1) {
        // CPU time advances in ticks, which would inflate the rate of a short first interval.
        let seconds = then.elapsed().as_secs_f64().max(1.0);
        sample.cpu = Some(((cpu - before) / seconds * 1_000.0).round() / 1_000.0);
        sample.memory = Some(memory);
    }
}

fn gauges(handle: &RuntimeHandle, time_ms: u64) -> Sample {
    let store = handle.parts().map(|parts| parts.store.properties());
    let (disk, free) = store.map_or((0, 0), |it| {
        (it.disk_bytes + it.memtable_bytes, it.free_bytes)
    });
    let view = handle.view().filter(|view| view.ring.has_regions());
    let wan_lag = view.map(|view| {
        let silence = super::sync::longest_dead(&view.config, &handle.state());
        let lags = handle.region_lag().into_values();
        lags.fold(Duration::from_micros(silence), Duration::max)
    });
    Sample {
        time_ms,
        disk,
        free,
        hints: handle.state().hints.iter().map(|hints| hints.1).sum(),
        agreement_age: handle.agreement().age.as_secs(),
        wan_lag: wan_lag.map(|lag| lag.as_secs_f64()),
        ..Sample::default()
    }
}

fn respond(handle: &RuntimeHandle, history: &History, request: &[u8]) -> Bytes {
    let response = serde_json::from_slice(request).and_then(|request| match request {
        MonitorQuery::History { since_ms } => serde_json::to_vec(&history.since(since_ms)),
        MonitorQuery::Sync => serde_json::to_vec(&MemberReport::of(handle)),
        MonitorQuery::Events { limit } => serde_json::to_vec(&handle.events().latest(limit)),
        MonitorQuery::Top { limit } => {
            let top = handle.activity().map(|activity| match handle.view() {
                Some(view) => own_top(activity, &view, &handle.settings().name, limit),
                None => api::Top::default(),
            });
            serde_json::to_vec(&top)
        }
    });
    response.unwrap_or_default().into()
}

/// Omits deleted buckets. `limit` applies only to slow operations: a key that is minor here may lead in the sum.
fn own_top(activity: &Activity, view: &View, node: &str, limit: usize) -> api::Top {
    let busiest = activity.hot_keys.busiest(Instant::now());
    let rate = |count: u64| (count as f64 / busiest.seconds * 100.0).round() / 100.0;
    let keys = busiest.keys.iter().filter_map(|(bucket, key, counts)| {
        let mut row = api::HotKey::default();
        row.bucket = bucket_name(view, *bucket)?;
        (row.key, row.encoding) = text(key);
        row.partition = view.ring.partition(view.ring.token(*bucket, key)).0.into();
        (row.reads_per_second, row.writes_per_second) = (rate(counts.reads), rate(counts.writes));
        Some(row)
    });
    let partitions = busiest.partitions.iter();
    let partitions = partitions.filter_map(|&(bucket, partition, counts)| {
        let mut row = api::HotPartition::default();
        row.bucket = bucket_name(view, bucket)?;
        row.partition = partition.0.into();
        let owners = view.ring.owners_of(view.bucket(bucket)?, partition);
        row.replicas = names(view, owners.current);
        (row.reads_per_second, row.writes_per_second) = (rate(counts.reads), rate(counts.writes));
        Some(row)
    });
    let slow = activity.slow_log.slowest(limit.min(ROWS_MAX));
    let slow = slow.into_iter().filter_map(|it| slow_row(view, node, it));
    let mut top = api::Top::default();
    top.operations_per_second = rate(busiest.operations);
    (top.keys, top.partitions, top.slow) = (keys.collect(), partitions.collect(), slow.collect());
    top
}

fn slow_row(view: &View, node: &str, slow: SlowOperation) -> Option<api::SlowOperation> {
    let mut row = api::SlowOperation::default();
    (row.time_ms, row.seconds) = (slow.ended_ms, slow.micros as f64 / 1e6);
    (row.node, row.bucket) = (node.to_owned(), bucket_name(view, slow.bucket)?);
    (row.operation, row.outcome) = (slow.operation.to_owned(), slow.outcome.to_owned());
    if let Some((key, encoding)) = slow.key.as_deref().map(text) {
        (row.key, row.encoding) = (Some(key), encoding);
    }
    row.request_id = Some(slow.request_id).filter(|id| !id.is_empty());
    row.waited_for = names(view, &slow.waited_for);
    Some(row)
}

fn bucket_name(view: &View, bucket: BucketId) -> Option<String> {
    Some(view.bucket(bucket)?.name.clone())
}

/// Returns the nodes' names, or the id of one that has left.
fn names(view: &View, nodes: &[NodeId]) -> Vec<String> {
    let name = |&id: &NodeId| {
        let member = view.config.member(id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    };
    nodes.iter().map(name).collect()
}

//! Gathers the members' recent metrics, events and activity.
//!
//! Invariant: nothing is cached, so a member contributes either its present response or the reason that it has none.

mod recorder;
mod sync;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use torc_client::api;
use torc_ring::Member;
use torc_ring::auth::Role;

pub(crate) use self::recorder::record;
pub use self::sync::{add_sync, rates};
pub(crate) use self::sync::{ignored_select, reported_lag};
use super::Handle;
use super::auth::Caller;
use crate::monitor::events::{self, Observation};
use crate::monitor::history::{SPAN_MS, STEP_MS, Sample};
use crate::transport::QueryError;

/// A point is withheld for this long, so that it does not lack the members whose clocks are slightly behind.
const SETTLE_MS: u64 = 1_000;

/// A query to a member, as JSON. Variants and fields may only be added.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum MonitorQuery {
    /// The response is a list of [`Sample`].
    History { since_ms: u64 },
    /// The response is the member's own [`api::Top`], or null if it records none.
    Top { limit: usize },
    /// The response is a [`sync::MemberReport`], or null if the member has no config.
    Sync,
    /// The response is a list of [`Observation`].
    Events { limit: usize },
}

/// Asks the members at once, and passes each response, or the member's state, to `take` as it arrives.
async fn gather<T: DeserializeOwned>(
    handle: &Handle,
    members: &[&Member],
    request: MonitorQuery,
    mut take: impl FnMut(&Member, Result<T, &'static str>),
) {
    let request = Bytes::from(serde_json::json!(request).to_string());
    let dead = handle.state().dead;
    let mut pending = FuturesUnordered::new();
    for &member in members {
        match handle.parts() {
            _ if dead.contains(&member.id) => take(member, Err("dead")),
            None => take(member, Err("unreachable")),
            Some(parts) => {
                let response = parts.transport.query(member.id, request.clone());
                pending.push(async move { (member, response.await) });
            }
        }
    }
    while let Some((member, response)) = pending.next().await {
        let decode = |it: Bytes| serde_json::from_slice(&it).map_err(|_| QueryError::Unsupported);
        let response = response.and_then(decode).map_err(|error| match error {
            QueryError::Unreachable => "unreachable",
            QueryError::Timeout => "timeout",
            QueryError::Unsupported => "unsupported",
        });
        take(member, response);
    }
}

fn state_of<T>(response: &Result<T, &'static str>) -> String {
    response.as_ref().err().copied().unwrap_or("ok").to_owned()
}

/// Returns the combined history of these members after `since_ms`.
pub async fn history(handle: &Handle, members: &[&Member], since_ms: u64) -> api::MetricsHistory {
    let mut history = api::MetricsHistory::default();
    (history.now_ms, history.step_ms) = (handle.keys().now_ms(), STEP_MS);
    let since_ms = since_ms.max(history.now_ms.saturating_sub(SPAN_MS));
    let wanted = since_ms.saturating_add(1)..history.now_ms.saturating_sub(SETTLE_MS);
    let mut sums: BTreeMap<u64, Sample> = BTreeMap::new();
    let take = |member: &Member, response: Result<Vec<Sample>, &'static str>| {
        let mut node = api::HistoryNode::default();
        node.name.clone_from(&member.name);
        node.state = state_of(&response);
        let samples = response.unwrap_or_default();
        node.latest = samples.last().map(Sample::point);
        history.nodes.push(node);
        for sample in samples.iter().filter(|it| wanted.contains(&it.time_ms)) {
            sums.entry(sample.time_ms).or_default().add(sample);
        }
    };
    gather(handle, members, MonitorQuery::History { since_ms }, take).await;
    history.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    history.points = sums.values().map(Sample::point).collect();
    history
}

/// Returns the last `limit` events that these members have observed.
pub async fn events(handle: &Handle, members: &[&Member], limit: usize) -> api::ClusterEvents {
    let (mut all, mut seen) = (api::ClusterEvents::default(), Vec::new());
    let take = |member: &Member, response: Result<Vec<Observation>, &'static str>| {
        let mut node = api::EventsNode::default();
        node.name.clone_from(&member.name);
        node.state = state_of(&response);
        all.nodes.push(node);
        let observations = response.unwrap_or_default().into_iter();
        seen.extend(observations.map(|it| (member.name.clone(), it)));
    };
    gather(handle, members, MonitorQuery::Events { limit }, take).await;
    all.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    all.events = events::merge(seen, limit);
    all
}

/// Returns the combined activity of these members, with at most `limit` rows in each list.
pub async fn top(handle: &Handle, caller: &Caller, members: &[&Member], limit: usize) -> api::Top {
    let mut top = api::Top::default();
    let take = |member: &Member, response: Result<Option<api::Top>, &'static str>| {
        let response = response.and_then(|it| it.ok_or("disabled"));
        let mut node = api::TopNode::default();
        node.name.clone_from(&member.name);
        node.state = state_of(&response);
        if let Ok(own) = response {
            node.operations_per_second = Some(own.operations_per_second);
            top.operations_per_second += own.operations_per_second;
            top.keys.extend(own.keys);
            top.partitions.extend(own.partitions);
            top.slow.extend(own.slow);
        }
        top.nodes.push(node);
    };
    gather(handle, members, MonitorQuery::Top { limit }, take).await;
    top.now_ms = handle.keys().now_ms();
    rank(&mut top, limit);
    if caller.require(Role::Admin).is_err() {
        hide_keys(&mut top);
    }
    top
}

/// Adds up the rows that several members have reported, and keeps the largest.
fn rank(top: &mut api::Top, limit: usize) {
    top.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    top.slow.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    top.slow.truncate(limit);
    add_up(
        &mut top.keys,
        limit,
        |a, b| (&a.bucket, &a.key, &a.encoding).cmp(&(&b.bucket, &b.key, &b.encoding)),
        |it| [&mut it.reads_per_second, &mut it.writes_per_second],
    );
    add_up(
        &mut top.partitions,
        limit,
        |a, b| (&a.bucket, a.partition).cmp(&(&b.bucket, b.partition)),
        |it| [&mut it.reads_per_second, &mut it.writes_per_second],
    );
}

fn add_up<T>(
    rows: &mut Vec<T>,
    limit: usize,
    order: fn(&T, &T) -> Ordering,
    rates: fn(&mut T) -> [&mut f64; 2],
) {
    rows.sort_by(order);
    rows.dedup_by(|row, kept| {
        let is_same = order(row, kept).is_eq();
        if is_same {
            for (sum, rate) in rates(kept).into_iter().zip(rates(row)) {
                *sum += *rate;
            }
        }
        is_same
    });
    let with_total = |mut row: T| (rates(&mut row).map(|rate| *rate).iter().sum::<f64>(), row);
    let mut ranked: Vec<(f64, T)> = rows.drain(..).map(with_total).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    rows.extend(ranked.into_iter().take(limit).map(|(_, row)| row));
}

/// Removes the text that clients have chosen.
fn hide_keys(top: &mut api::Top) {
    top.keys_hidden = true;
    top.keys.clear();
    for slow in &mut top.slow {
        (slow.key, slow.encoding, slow.request_id) = (None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_is_spread_over_members_ranks_by_its_sum() {
        let mut top = api::Top::default();
        for (bucket, name, encoding, reads) in [
            ("a", "/w==", None, 3.0),
            ("a", "local", None, 5.0),
            ("b", "/w==", None, 1.0),
            ("a", "/w==", Some("base64"), 2.0),
            ("a", "/w==", None, 4.0),
        ] {
            let mut key = api::HotKey::default();
            (key.bucket, key.key) = (bucket.to_owned(), name.to_owned());
            (key.encoding, key.reads_per_second) = (encoding.map(str::to_owned), reads);
            top.keys.push(key);
        }
        rank(&mut top, 3);
        let rows = top.keys.iter().map(|it| (&*it.key, it.reads_per_second));
        assert!(rows.eq([("/w==", 7.0), ("local", 5.0), ("/w==", 2.0)]));
    }
}

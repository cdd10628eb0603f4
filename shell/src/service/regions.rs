//! Regions in the admin API: their state, and a bucket's setting `replicas`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use torc_client::{RingTable, api};
use torc_ring::{Bucket, Config, ConflictMode, Member, OwnerTable, Quorum, RegionLoss, Replicas};

use super::Handle;
use super::admin::Failure;
use crate::regions;

/// Applies the settings `n` and `replicas`, and the quorums that follow from them. A client may send back both as it
/// read them, with one of them edited.
pub(super) fn place(
    config: &Config,
    bucket: &mut Bucket,
    n: Option<u8>,
    replicas: Option<&Replicas>,
) -> Result<(), Failure> {
    let invalid = |detail: &str| Err(Failure::Invalid(detail.to_owned()));
    let is_new = config.bucket(&bucket.name).is_none();
    let present = config.placement(bucket);
    let n = n.filter(|&n| is_new || n != bucket.n);
    if let Some(replicas) = replicas.filter(|&it| is_new || *it != present) {
        replicas.validate()?;
        if n.is_some_and(|n| n != replicas.total()) {
            return invalid("`n` must be the sum of `replicas`, or omitted");
        }
        (bucket.r, bucket.w) = if is_new {
            bucket.quorums_with(replicas)
        } else {
            config.quorums_after(bucket, replicas)
        };
        (bucket.n, bucket.replicas) = (replicas.total(), replicas.clone());
    } else if let Some(n) = n {
        if bucket.spans_regions() {
            return invalid("the bucket spans regions: change `replicas` instead of `n`");
        }
        bucket.n = n;
        bucket.replicas = bucket
            .replicas
            .iter()
            .map(|(region, _)| (region, n))
            .collect();
    }
    Ok(())
}

fn members<'a>(config: &'a Config, region: &'a str) -> impl Iterator<Item = &'a Member> {
    config.all_members().filter(move |it| it.region == region)
}

fn sorted_names(config: &Config) -> Vec<&str> {
    let mut names = config.regions();
    names.sort_unstable();
    names
}

pub(super) fn of_ring(handle: &Handle, config: &Config) -> api::RingRegions {
    let mut all = api::RingRegions::default();
    if !regions::are_named(config) {
        return all;
    }
    all.region = config.region_of(handle.node()).map(str::to_owned);
    all.regions = ring_regions(config);
    all
}

pub(super) fn ring_regions(config: &Config) -> Vec<api::RingRegion> {
    let mut all = Vec::new();
    for name in sorted_names(config) {
        let mut region = api::RingRegion::default();
        name.clone_into(&mut region.name);
        region.members = members(config, name).map(|it| it.id.to_string()).collect();
        let counts = config
            .buckets
            .iter()
            .map(|it| (it.name.clone(), config.placement(it).get(name)));
        region.buckets = counts.filter(|(_, count)| *count > 0).collect();
        let tables = config.tables.iter().filter(|it| it.region() == name);
        region.tables = tables.map(table).collect();
        all.push(region);
    }
    all
}

pub(super) fn table(table: &OwnerTable) -> RingTable {
    RingTable {
        n: table.n(),
        owners: STANDARD.encode(table.as_bytes()),
    }
}

pub(super) fn overview(handle: &Handle, config: &Config) -> api::RegionOverview {
    let mut all = api::RegionOverview::default();
    if !regions::are_named(config) {
        return all;
    }
    let state = handle.state();
    let links = handle
        .parts()
        .map_or_else(Vec::new, |parts| parts.transport.peers());
    all.region = config.region_of(handle.node()).map(str::to_owned);
    for name in sorted_names(config) {
        let (mut region, mut round_trips) = (api::RegionStatus::default(), Vec::new());
        name.clone_into(&mut region.name);
        for member in members(config, name) {
            region.nodes.push(member.name.clone());
            if !state.dead.contains(&member.id) {
                region.alive += 1;
                round_trips.extend(
                    links
                        .iter()
                        .find(|it| it.node == member.id)
                        .and_then(|it| it.rtt),
                );
            }
            if let Some((_, count, bytes)) = state.hints.iter().find(|it| it.0 == member.id) {
                region.hints_waiting += count;
                region.hint_bytes += bytes;
            }
        }
        region.nodes.sort();
        round_trips.sort_unstable();
        let median = round_trips.get(round_trips.len() / 2);
        region.rtt_ms = median.map(|time| time.as_micros() as f64 / 1e3);
        region.lag_seconds = state.region_lag.get(name).copied().unwrap_or(0);
        all.regions.push(region);
    }
    all.placement = config
        .buckets
        .iter()
        .map(|it| placement(config, it))
        .collect();
    all
}

fn placement(config: &Config, bucket: &Bucket) -> api::BucketPlacement {
    let quorums = [bucket.r, bucket.w];
    let is_local = |it: &Quorum| matches!(*it, Quorum::LOCAL | Quorum::One | Quorum::Count(1));
    let quorum = if quorums.iter().all(is_local) {
        Quorum::LOCAL
    } else if quorums.contains(&Quorum::EACH) && bucket.conflict != ConflictMode::Linearizable {
        Quorum::EACH
    } else {
        Quorum::Quorum
    };
    let mut survives = sorted_names(config);
    survives.retain(|region| {
        config.has_regions() && config.region_loss(bucket, region) == RegionLoss::Available
    });
    let mut placement = api::BucketPlacement::default();
    placement.bucket.clone_from(&bucket.name);
    placement.replicas = config.placement(bucket);
    placement.quorum = quorum.to_string();
    [placement.r, placement.w] = quorums.map(|it| match bucket.conflict {
        ConflictMode::Linearizable => Some(Quorum::Quorum.to_string()),
        _ => Some(it.to_string()),
    });
    placement.survives = survives.into_iter().map(str::to_owned).collect();
    placement
}

/// Lists the buckets whose regions or counts differ between the rings of `joint`.
pub(super) fn planned(joint: &Config) -> Vec<api::PlannedReplicas> {
    let changes = joint.buckets.iter().filter_map(|bucket| {
        let (before, after) = (joint.placement(bucket), joint.target_placement(bucket));
        (before != after).then(|| api::PlannedReplicas::new(bucket.name.clone(), before, after))
    });
    changes.filter(|_| regions::are_named(joint)).collect()
}

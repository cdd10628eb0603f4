//! Warnings about regions. Those about their layout describe the cluster after any running ring change.

use std::collections::BTreeMap;

use torc_client::plural;
use torc_ring::{Bucket, Config, ConflictMode, DEFAULT_REGION, NodeId};

/// The lag at which `torc status` also calls a cluster degraded.
const LAG_WARNING_SECONDS: u64 = 10;

/// Returns whether responses mention regions. They do once any member has one.
pub(crate) fn are_named(config: &Config) -> bool {
    config
        .all_members()
        .any(|member| member.region != DEFAULT_REGION)
}

/// Returns a warning if the loss of one region would leave the members without a majority.
pub(crate) fn majority_warning(config: &Config) -> Option<String> {
    let members = config.target.as_ref().unwrap_or(&config.current);
    let mut regions = config.regions();
    regions.retain(|region| {
        let count = members.iter().filter(|it| it.region == *region).count();
        count < members.len() && 2 * count >= members.len()
    });
    let (subject, remedy) = match regions[..] {
        [] => return None,
        [one] => (
            format!("Region {one} holds half of the members or more"),
            "add members in other regions until none holds half",
        ),
        _ => (
            format!(
                "Regions {} each hold half of the members",
                regions.join(" and ")
            ),
            "add a member in a third region, which needs no replicas",
        ),
    };
    Some(format!(
        "{subject}. While such a region is cut off, the other members cannot change buckets, tokens or the ring: {remedy}."
    ))
}

/// Returns a warning if a region has fewer members than a bucket has replicas there.
pub(crate) fn shortage_warning(config: &Config) -> Option<String> {
    if !are_named(config) {
        return None;
    }
    let members = config.target.as_ref().unwrap_or(&config.current);
    let count = |region| members.iter().filter(|it| it.region == region).count();
    let sizes: Vec<_> = config
        .regions()
        .into_iter()
        .map(|it| (it, count(it)))
        .collect();
    config.buckets.iter().find_map(|bucket| {
        let (name, replicas) = (&bucket.name, config.target_placement(bucket));
        let is_short = |(region, nodes): &&(&str, usize)| *nodes < usize::from(replicas.get(region));
        let &(region, nodes) = sizes.iter().find(is_short)?;
        Some(format!(
            "Bucket `{name}` needs {} in region {region}, which has {}: add nodes there, or run `torc bucket update {name} --replicas REGION=COUNT,...`.",
            plural(replicas.get(region), "replica"),
            plural(nodes, "node")
        ))
    })
}

/// Returns warnings about acknowledged writes that would be lost with the members that `joint` removes as dead.
pub(crate) fn loss_warnings(joint: &Config) -> Vec<String> {
    if !are_named(joint) {
        return Vec::new();
    }
    let members = |region: &str| {
        joint
            .current
            .iter()
            .filter(|it| it.region == region)
            .count()
    };
    let removed = |region: &str| {
        let dead = joint
            .current
            .iter()
            .filter(|it| joint.abandoned.contains(&it.id));
        dead.filter(|it| it.region == region).count()
    };
    let (mut warnings, mut exposed) = (Vec::new(), BTreeMap::<String, Vec<&str>>::new());
    for bucket in &joint.buckets {
        let (name, replicas) = (&bucket.name, joint.placement(bucket));
        if replicas.iter().all(|(it, _)| removed(it) == members(it)) {
            let remedy = if joint.is_read_only(bucket.id) {
                format!(
                    "It will be read-only until you restore it with `torc restore DEST -b {name} --replicas REGIONS`, or start it empty with `torc bucket update {name} --read-only false`"
                )
            } else {
                "If it must not be stored there, delete it first".to_owned()
            };
            warnings.push(format!(
                "Bucket `{name}` would lose all of its keys, and restart empty with the replicas {}. {remedy}.",
                joint.target_placement(bucket)
            ));
        } else if bucket.spans_regions() && bucket.conflict != ConflictMode::Linearizable {
            for (region, count) in replicas.iter() {
                if removed(region) > usize::from(count).min(members(region)) / 2 {
                    exposed.entry(region.to_owned()).or_default().push(name);
                }
            }
        }
    }
    warnings.extend(exposed.iter().map(|(region, buckets)| {
        format!(
            "Writes that region {region} acknowledged with `local` would be lost if only the removed nodes have them (buckets: {}). If those nodes are only cut off, they are still acknowledging writes: wait for them, or stop them first.",
            buckets.join(", ")
        )
    }));
    warnings
}

/// Returns a warning if a listing of `bucket` by the node `own` lacks other regions' writes for longer than replication
/// normally takes. `lag` has the seconds that each region is behind. The Python client recognizes the first word.
pub(crate) fn stale_read_warning(
    config: &Config,
    bucket: &Bucket,
    own: NodeId,
    (dead, recently_dead): (&[NodeId], &[NodeId]),
    lag: &BTreeMap<String, u64>,
) -> Option<String> {
    let regions_of = |nodes: &[NodeId]| -> Vec<&str> {
        let is_covered = |region: &&str| {
            let mut members = config.all_members().filter(|it| it.region == *region);
            members.all(|it| nodes.contains(&it.id))
        };
        let regions = bucket.replicas.iter().map(|(region, _)| region);
        regions.filter(is_covered).collect()
    };
    let unreachable = regions_of(dead);
    let (name, own) = (&bucket.name, config.region_of(own)?);
    if !unreachable.is_empty() {
        let regions = unreachable.join(" and ");
        Some(format!(
            "region {regions} is unreachable, so its latest writes to bucket `{name}` may be missing"
        ))
    } else if !regions_of(recently_dead).is_empty()
        || lag.get(own).is_some_and(|it| *it >= LAG_WARNING_SECONDS)
    {
        Some(format!(
            "region {own} may still be catching up, so other regions' latest writes to bucket `{name}` may be missing"
        ))
    } else {
        None
    }
}

/// Returns a warning if a `linearizable` bucket pays for several regions, but depends on one of them.
pub(crate) fn consensus_warning(bucket: &Bucket) -> Option<String> {
    if bucket.conflict != ConflictMode::Linearizable || !bucket.spans_regions() {
        return None;
    }
    let decisive = bucket
        .replicas
        .iter()
        .filter(|(_, count)| 2 * count >= bucket.n);
    let regions: Vec<&str> = decisive.map(|(region, _)| region).collect();
    (!regions.is_empty()).then(|| {
        format!(
            "Bucket `{}` is linearizable, and is unavailable without region {}. To survive the loss of any region, keep less than half of its replicas in each, such as 2+2+1.",
            bucket.name,
            regions.join(" or ")
        )
    })
}

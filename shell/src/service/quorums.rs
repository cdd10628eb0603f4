//! Buckets' quorums in the admin API.

use torc_client::api::{PlannedQuorums, Replication};
use torc_ring::{Bucket, Config, ConflictMode, PartitionId, Quorum, Ring};

fn replication(bucket: &Bucket) -> Replication {
    Replication::new(bucket.n, Some(bucket.replicas.clone()), bucket.r, bucket.w)
}

/// Describes a bucket's quorums if its replicas differ `after` a ring change.
pub(super) fn compare(before: &Bucket, after: &Bucket) -> Option<PlannedQuorums> {
    let is_linearizable = before.conflict == ConflictMode::Linearizable;
    let (old, new) = (replication(before), replication(after));
    (before.n != after.n || before.replicas != after.replicas)
        .then(|| PlannedQuorums::new(&before.name, is_linearizable, &old, &new))
}

/// Describes the quorums of the buckets whose replicas `joint` changes.
pub(super) fn planned(present: &Config, joint: &Config) -> Vec<PlannedQuorums> {
    let after = joint.switched().map(|it| it.buckets).unwrap_or_default();
    let changes = after
        .iter()
        .filter_map(|after| compare(present.bucket_by_id(after.id)?, after));
    changes.collect()
}

pub(super) fn warnings(planned: &[PlannedQuorums]) -> impl Iterator<Item = String> {
    planned.iter().filter_map(|it| it.warning.clone())
}

/// Returns a warning if the bucket is `linearizable`, and the quorum called `name` asks for more than the majority that
/// consensus waits for.
pub(super) fn excess_warning(bucket: &Bucket, name: &str, quorum: Quorum) -> Option<String> {
    let is_higher = match quorum {
        Quorum::EACH => bucket.spans_regions(),
        _ => quorum.required(bucket.n.into()) > Quorum::Quorum.required(bucket.n.into()),
    };
    (is_higher && bucket.conflict == ConflictMode::Linearizable).then(|| {
        format!("a `linearizable` bucket waits only for a majority of the replicas, so a higher {name} has no effect")
    })
}

/// Returns a warning if the quorum called `name` is lowered, because the ring has too few nodes for the bucket's replicas.
pub(super) fn shortage_warning(
    ring: &Ring,
    bucket: &Bucket,
    name: &str,
    quorum: Quorum,
) -> Option<String> {
    // All partitions have the same number of replicas.
    let owners = ring.owners_of(bucket, PartitionId(0));
    let replicas = owners
        .current
        .len()
        .max(owners.target.map_or(0, <[_]>::len));
    let n = usize::from(bucket.n);
    let (named, counted) = (quorum.required(n), quorum.required(replicas));
    let is_by_region = quorum.is_regional() && bucket.spans_regions();
    (counted < named && !is_by_region).then(|| {
        format!("{name}={quorum} waits for only {counted} of the {named} replicas that it names: the cluster has too few nodes for n={n}")
    })
}

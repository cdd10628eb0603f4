//! Transcripts of clusters with several regions. Nodes 1 to 3 are in `eu`, 4 to 6 in `us`, and 7 to 9 in `ap`.

mod changes;
mod lag;
mod quorums;
mod resends;
mod snapshots;
mod transfer;

use std::collections::BTreeMap;

use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{ClusterVersion, Config, ConflictMode, NodeId, Quorum, Replicas};

use crate::nodes::{A, B, C, Cluster, D, E, F, put, put_with, stored};

const EU: [NodeId; 3] = [A, B, C];
const US: [NodeId; 3] = [D, E, F];

fn region(node: NodeId) -> &'static str {
    ["eu", "us", "ap"][(node.0 as usize - 1) / 3]
}

fn apply(cluster: &mut Cluster, config: Config) {
    config.validate().unwrap();
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.settle();
}

/// Builds `count` nodes whose first bucket has these replicas and default quorums.
fn regions(count: u64, replicas: &str, conflict: ConflictMode) -> Cluster {
    in_regions(Cluster::new(count), replicas, conflict)
}

fn in_regions(mut cluster: Cluster, replicas: &str, conflict: ConflictMode) -> Cluster {
    cluster.delays_only_regions = true;
    let mut config = cluster.view(A).config.reissued();
    config.cluster_version = ClusterVersion::LATEST;
    config.first_region = "eu".into();
    for member in &mut config.current {
        member.region = region(member.id).into();
    }
    let replicas: Replicas = replicas.parse().unwrap();
    let (bucket, quorum) = (&mut config.buckets[0], replicas.default_quorum(conflict));
    (bucket.n, bucket.r, bucket.w) = (replicas.total(), quorum, quorum);
    (bucket.replicas, bucket.conflict) = (replicas, conflict);
    config.set_initial_layout(config.buckets[0].id, None, 0);
    config.set_initial_change_log(config.buckets[0].id, 1 << 20);
    apply(&mut cluster, config);
    cluster
}

fn three_and_three() -> Cluster {
    regions(6, "eu=3,us=3", ConflictMode::Lww)
}

/// Cuts the nodes off from all others. No node notices.
fn cut_off(cluster: &mut Cluster, nodes: &[NodeId]) {
    for other in cluster.ids().into_iter().filter(|id| !nodes.contains(id)) {
        for &node in nodes {
            cluster.cut(node, other);
        }
    }
}

/// Runs an operation for at most its timeout, and returns the reply.
fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> ClientReply {
    let request = cluster.client(node, op);
    cluster.settle();
    while cluster.reply(request).is_none() {
        cluster.advance(10 * MS);
    }
    cluster.reply(request).unwrap()
}

/// Returns the bytes that were sent between regions since `traffic` was set.
fn crossed(cluster: &Cluster) -> usize {
    let links = cluster.traffic.iter().flatten();
    let between = links.filter(|((from, to), _)| region(*from) != region(*to));
    between.map(|(_, bytes)| bytes).sum()
}

//! Waits until a replica reports a write in a key range.
//!
//! A report is only a reason to scan again, and may be lost: the caller also scans at the deadline.

use torc_ring::{Bucket, NodeId};

use crate::io::client::RangeWatchOp;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::wire::message::RequestKind;

#[derive(Debug)]
pub(crate) struct RangeWatch {
    pub(crate) header: OpHeader,
    pub(crate) watcher: u64,
}

impl RangeWatch {
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        mut header: OpHeader,
        bucket: &Bucket,
        op: &RangeWatchOp,
    ) -> Self {
        for node in replicas(cx, bucket, op) {
            let kind = RequestKind::WatchRange {
                bucket: bucket.id,
                range: Box::new(op.range.clone()),
                watcher: op.watcher,
            };
            cx.fx.request(cx.now, node, &header.request, kind);
        }
        header.arm(cx, header.request.deadline);
        Self {
            header,
            watcher: op.watcher,
        }
    }
}

/// Returns the live nodes that this shard registers with.
fn replicas(cx: &OpCx<'_>, bucket: &Bucket, op: &RangeWatchOp) -> Vec<NodeId> {
    let Some(view) = cx.topo.view.as_ref().filter(|_| op.peers) else {
        return vec![cx.topo.node()];
    };
    let mut nodes = match view.ring.partition_of_prefix(bucket.id, &op.range.prefix) {
        Some(partition) => cx.topo.need(bucket, partition, |n| n).nodes().to_vec(),
        None => view.config.all_members().map(|member| member.id).collect(),
    };
    nodes.retain(|node| !cx.topo.dead.contains(node));
    nodes
}

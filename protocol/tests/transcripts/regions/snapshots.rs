//! Snapshots of a bucket whose region is cut off.

use torc_protocol::client::{ClientError, ClientReply};
use torc_protocol::io::snapshot::SnapshotOp;
use torc_protocol::time::SECOND;
use torc_ring::ConflictMode;

use super::{US, cut_off, regions, run};
use crate::nodes::A;
use crate::snapshots::take;

#[test]
fn unreachable_snapshot_is_not_reported_as_gone() {
    let mut cluster = regions(9, "us=3", ConflictMode::Lww);
    let id = take(&mut cluster, None);
    for op in [SnapshotOp::Renew(id, 30 * SECOND), SnapshotOp::Delete(id)] {
        cut_off(&mut cluster, &US);
        let reply = run(&mut cluster, A, op.clone().into());
        assert!(
            matches!(reply, ClientReply::Failed(ClientError::Quorum { .. })),
            "{reply:?}"
        );
        cluster.heal();
        let reply = run(&mut cluster, A, op.into());
        assert!(matches!(reply, ClientReply::Snapshot(_)), "{reply:?}");
    }
}

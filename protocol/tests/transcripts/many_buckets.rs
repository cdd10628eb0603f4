//! A ring change with thousands of partitions: its bursts are bounded, and empty partitions cost no writes.

use torc_protocol::shard_io::View;
use torc_protocol::time::SECOND;
use torc_ring::{Bucket, BucketId, Quorum};

use crate::nodes::{A, B, C, Cluster, D, put_with};

const BUCKETS: u32 = 200;

/// A, B and C hold 200 buckets of 16 partitions.
fn cluster() -> Cluster {
    let mut cluster = Cluster::ring_of(4, &[A, B, C]);
    let bucket = |id| Bucket::new(BucketId(id), &format!("b{id}"));
    let config = &cluster.view(A).config;
    let buckets = (1..=BUCKETS).map(bucket).collect();
    let view = View::new(config.with_buckets(buckets, BucketId(BUCKETS + 1)));
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.repair();
    cluster
}

#[test]
fn join_is_windowed_and_stores_no_empty_marks() {
    let mut cluster = cluster();
    cluster.write(A, b"key", b"value");
    let joint = cluster.next_rings(&[A, B, C], Some(&[B, C, D]));
    let before = cluster.sent;
    cluster.apply_view(D, &joint);
    let burst = cluster.sent - before;
    assert!(burst < 1_000, "{burst} messages for 3,200 partitions");

    for id in [A, B, C] {
        cluster.apply_view(id, &joint);
    }
    cluster.advance(5 * SECOND);
    for id in cluster.ids() {
        assert!(cluster.covered.contains(&(id, cluster.ring(id))), "{id}");
    }
    assert_eq!(cluster.value(D, b"key").as_deref(), Some(&b"value"[..]));
    assert_eq!(cluster.marks(D), 0);
}

#[test]
fn write_does_not_wait_for_transfer_window() {
    let mut cluster = cluster();
    // The window moves on once per round trip, so it needs more than a second to reach the last bucket.
    cluster.delay = SECOND / 20;
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    let write = put_with(b"key", b"value", Quorum::All);
    let request = cluster.client_of(BucketId(BUCKETS), B, write);
    cluster.advance(SECOND * 6 / 10);
    let reply = cluster.reply(request);
    assert!(crate::nodes::stored(reply.clone()).is_some(), "{reply:?}");
}

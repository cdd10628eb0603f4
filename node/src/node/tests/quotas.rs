//! The size of a bucket with a quota, while nodes die and join.

use std::ops::Range;
use std::time::Duration;

use serde_json::json;
use torc_e2e::http::Request;

use super::cluster::{Cluster, check};

const USED: &str = "torc_bucket_used_bytes";

fn put(cluster: &Cluster, node: usize, path: &str, bytes: usize) -> u16 {
    let request = Request::put(&format!("/kv/{path}"), vec![0; bytes]);
    cluster.ask(node, &request).status
}

#[test]
fn every_node_knows_the_size_also_while_another_is_down() {
    let cluster = Cluster::start(3, "");
    cluster.set_bucket("b", &json!({"n": 1, "colocate": 1, "quota": "10KiB"}));
    assert_eq!(put(&cluster, 0, "b/a/1", 20_000), 204);
    let is_right = |size: f64| (20_000.0..20_200.0).contains(&size);
    for node in cluster.live() {
        cluster.wait_metric(node, USED, &[("bucket", "b")], is_right);
        assert_eq!(put(&cluster, node, "b/a/2", 1), 507);
    }

    cluster.kill(cluster.replicas("b", "a/1")[0]);
    cluster.wait_for_members();
    // Sizes are published four times a second.
    cluster.pass(Duration::from_secs(1));
    for node in cluster.live() {
        let size = cluster.metric(node, USED, &[("bucket", "b")]);
        assert!(size.is_some_and(is_right), "{size:?}");
    }
}

#[test]
fn size_follows_writes_and_deletes_while_a_node_is_down() {
    let cluster = Cluster::start(4, "");
    cluster.set_bucket("b", &json!({"quota": "600KiB"}));
    let write = |numbers: Range<usize>| {
        for number in numbers {
            assert_eq!(put(&cluster, 0, &format!("b/{number}"), 10_000), 204);
        }
    };
    let wait_size = |keys: u32| {
        let size = f64::from(keys) * 10_000.0..=f64::from(keys) * 10_100.0;
        for node in cluster.live() {
            cluster.wait_metric(node, USED, &[("bucket", "b")], |it| size.contains(&it));
        }
    };
    write(0..40);
    wait_size(40);

    cluster.kill(3);
    // The 62nd value takes the bucket past its quota.
    write(40..61);
    wait_size(61);
    write(61..62);
    wait_size(62);
    assert_eq!(put(&cluster, 0, "b/probe", 1), 507);

    for number in 10..62 {
        let response = cluster.ask(0, &Request::delete(&format!("/kv/b/{number}")));
        assert_eq!(response.status, 204);
    }
    wait_size(10);
    write(10..11);

    cluster.restart(3);
    wait_size(11);
}

#[test]
fn size_stays_the_same_through_a_death_and_a_join() {
    let cluster = Cluster::start(4, "");
    let buckets = [("spread", 0), ("colocated", 1)];
    let is_right = |size: f64| (400_000.0..404_000.0).contains(&size);
    for (bucket, colocate) in buckets {
        cluster.set_bucket(bucket, &json!({"quota": "1GiB", "colocate": colocate}));
        for number in 0..40 {
            let path = format!("{bucket}/group/{number}?w=all");
            assert_eq!(put(&cluster, 0, &path, 10_000), 204);
        }
        cluster.wait_metric(0, USED, &[("bucket", bucket)], is_right);
    }

    let replicas = cluster.replicas("colocated", "group/0");
    cluster.kill(replicas.into_iter().find(|&node| node != 0).unwrap());
    cluster.wait_for_members();
    cluster.add();
    cluster.until("the end of the join", || {
        let mut has_counted = true;
        for (bucket, _) in buckets {
            let [old, new] = [0, 4].map(|node| cluster.metric(node, USED, &[("bucket", bucket)]));
            assert!(
                old.is_some_and(is_right) && new.is_none_or(is_right),
                "{bucket}: {old:?} on a member, {new:?} on the joiner"
            );
            has_counted &= new.is_some();
        }
        check(cluster.ring(0), |it| {
            has_counted && it["changing"] == false && it["members"][4].is_object()
        })
    });
}

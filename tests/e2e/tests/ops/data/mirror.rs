//! `torc mirror` with a target that applies writes late or out of order.

use std::sync::mpsc;

use torc_e2e::cluster::Cluster;
use torc_e2e::http::Request;

use super::{TIMEOUT, export, ok, proxy, start, warns};

const MIRROR: &str = "mirror -b source --to-bucket default --cursor-file cursor";

fn start_with_source() -> Cluster {
    let cluster = start(1);
    ok(&cluster, "bucket create source --changes 1MiB");
    cluster
}

#[test]
fn late_write_of_a_hung_node_is_corrected() {
    let cluster = start_with_source();
    let node = &cluster.nodes[0];
    ok(&cluster, "put -b source changed old");
    ok(&cluster, "put -b source deleted old");
    let (sender, held) = mpsc::sync_channel(1);
    let mut sender = Some(sender);
    let target = proxy::start(node.http, move |header, body| {
        let sender = sender.take_if(|_| header.contains("/_batch"))?;
        sender.send(body.to_vec()).unwrap();
        Some(("504 Gateway Timeout", String::new()))
    });
    let mirror = format!("{MIRROR} --to {target}");
    warns(&cluster, &mirror, "2 keys had an unknown outcome");
    ok(&cluster, "put -b source changed new");
    ok(&cluster, "delete -b source deleted");
    ok(&cluster, &mirror);

    let late = Request::new("POST", "/kv/default/_batch")
        .header("content-type", "application/x-ndjson")
        .body(held.recv_timeout(TIMEOUT).unwrap());
    node.ask(&late).unwrap();
    assert_eq!(ok(&cluster, "get changed"), "old");
    warns(&cluster, &mirror, "wrote 1 key, deleted 1");
    assert_eq!(export(&cluster, "default"), export(&cluster, "source"));
    warns(&cluster, &mirror, "wrote 0 keys, deleted 0");
}

#[test]
fn write_that_lost_to_a_faster_clock_is_repeated() {
    let cluster = start_with_source();
    ok(&cluster, "put -b source k v");
    let mut reply = Some(r#"{"status":204,"superseded":true}"#.to_owned());
    let target = proxy::start(cluster.nodes[0].http, move |header, _| {
        Some(("200 OK", reply.take_if(|_| header.contains("/_batch"))?))
    });
    ok(&cluster, &format!("{MIRROR} --to {target}"));
    assert_eq!(ok(&cluster, "get k"), "v");
}

#[test]
fn low_quorum_and_high_revisions_get_warnings() {
    let cluster = start(1);
    let settings =
        r#"{"conflict":"linearizable","changes":"1MiB","revision_floor":4000000000000000}"#;
    let create =
        Request::put("/buckets/locks", settings).header("content-type", "application/json");
    assert_eq!(cluster.nodes[0].ask_admin(&create).unwrap().status, 201);
    ok(&cluster, "put -b locks k v");
    let mirror = "mirror -b locks --to-bucket default --cursor-file c";
    warns(
        &cluster,
        mirror,
        "`revision_floor` must be above 4000000000",
    );
    ok(&cluster, "put -b locks k w");
    warns(
        &cluster,
        mirror,
        "above the last token of any released lock",
    );
    warns(&cluster, &format!("{mirror} -w one"), "clock skew");
}

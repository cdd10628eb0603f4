//! `torc mirror` with a target that applies writes late or out of order, and with fencing tokens.

use std::sync::mpsc;

use serde_json::json;
use torc_e2e::cluster::Cluster;
use torc_e2e::http::Request;
use torc_e2e::{process, wait};

use super::{Running, TIMEOUT, export, fails, ok, proxy, start, torc, warns};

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
fn low_quorum_gets_a_warning() {
    let cluster = start_with_source();
    warns(&cluster, &format!("{MIRROR} -w one"), "clock skew");
}

fn raise_floor(cluster: &Cluster, floor: u64) {
    let request = Request::put(
        "/buckets/locks",
        json!({ "revision_floor": floor }).to_string(),
    )
    .header("content-type", "application/json");
    let response = cluster.nodes[0].ask_admin(&request).expect("a response");
    assert_eq!(response.status, 200);
}

/// Takes a lock three times, releases it, and returns its last fencing token.
fn last_token(cluster: &Cluster, bucket: &str) -> u64 {
    let lock = format!("lock -b {bucket} job -- printenv TORC_FENCING_TOKEN");
    let tokens = [(); 3].map(|()| ok(cluster, &lock));
    tokens[2].trim().parse().expect("a token")
}

#[test]
fn fencing_tokens_of_released_locks_keep_rising_after_a_move() {
    const FLOOR: u64 = 3_000_000_000_000_000;
    let (old, new) = (start(1), start(1));
    ok(
        &old,
        "bucket create locks --conflict linearizable --changes 1MiB",
    );
    ok(&old, "bucket create copy --conflict linearizable");
    ok(&new, "bucket create locks --conflict linearizable");
    let (source, target) = (&old.nodes[0], &new.nodes[0]);
    let floor = || {
        target
            .ask_admin(&Request::get("/buckets/locks"))
            .unwrap()
            .json()["revision_floor"]
            .clone()
    };
    let plain = format!("mirror -b locks --cursor-file moved --to {}", target.http);
    let half = format!("{plain} --admin {}", source.admin);
    let mirror = format!("{half} --to-admin {}", target.admin);
    ok(&old, &mirror);
    assert_eq!(floor(), 0, "the clock is enough");

    // As after a restore or a forced recovery.
    raise_floor(&old, FLOOR);
    let token = last_token(&old, "locks");
    warns(&old, &plain, "to keep fencing tokens rising");
    fails(&old, &half, "--to-admin");
    fails(
        &old,
        &format!("{half} --to-admin {}", source.admin),
        "another cluster",
    );
    warns(&old, &mirror, "raised the target's `revision_floor`");
    assert!(last_token(&new, "locks") > token);
    let raised = floor();
    ok(&old, &mirror);
    assert_eq!(floor(), raised);

    let within = "mirror -b locks --to-bucket copy --cursor-file copied --admin";
    ok(&old, &format!("{within} {}", source.admin));
    assert!(last_token(&old, "copy") > token);

    let _running = Running(process::spawn(torc(&old, &format!("{mirror} --follow"))));
    ok(&old, "put -b locks started yes");
    wait::until("the mirror to follow", TIMEOUT, || {
        target.get("/kv/locks/started").ok_or("not copied")
    });
    raise_floor(&old, FLOOR + FLOOR / 10);
    let token = last_token(&old, "locks");
    wait::until("the floor to follow", TIMEOUT, || {
        let floor = floor();
        (floor.as_u64() > Some(token)).then_some(()).ok_or(floor)
    });
}

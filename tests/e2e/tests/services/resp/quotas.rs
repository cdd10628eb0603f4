//! Storage quotas, through every kind of write.

use serde_json::json;
use torc_e2e::cluster::{Formation, Node, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::wait;

use super::Nodes;

fn wait_for(node: &Node, request: &Request, status: u16) -> Response {
    wait::until(&format!("status {status}"), READY_MAX, || {
        let response = node.ask(request)?;
        if response.status == status {
            Ok(response)
        } else {
            Err(response.text())
        }
    })
}

#[test]
fn full_bucket_refuses_new_data_until_keys_are_deleted() {
    let nodes = Nodes::start(3, "deadline = \"10s\"");
    let (all, node) = (&nodes.cluster.nodes, &nodes.cluster.nodes[0]);
    node.assert_command(
        "bucket update atomic --quota lots",
        1,
        "`quota` must be a size",
    );
    for number in 0..12 {
        node.put(&format!("/kv/atomic/k{number}"), vec![b'v'; 100_000]);
    }
    node.put("/kv/atomic/hits", "9");
    node.assert_command("bucket update atomic --quota 1MiB", 0, "1MiB");
    let put = Request::put("/kv/atomic/probe", "");
    for node in all {
        // The probe is a new key only if it was not written before the quota applied.
        node.wait_metric("torc_bucket_used_bytes", &[("bucket", "atomic")], |it| {
            it > 0.0
        });
        let problem = wait_for(node, &put, 507).json();
        assert_eq!(
            (&problem["limit"], &problem["outcome"]),
            (&json!(1 << 20), &json!("not-written"))
        );
        assert!(
            problem["detail"]
                .as_str()
                .expect("text")
                .contains("quota of 1MiB")
        );
    }
    node.wait_command("bucket list", "1MiB (114.");
    node.wait_command("status", "Bucket atomic has reached its quota");
    let bucket = [("bucket", "atomic")];
    node.wait_metric("torc_bucket_used_bytes", &bucket, |it| {
        (1.2e6..1.21e6).contains(&it)
    });
    node.wait_metric("torc_bucket_quota_bytes", &bucket, |it| {
        it as u64 == 1 << 20
    });

    let post = |route: &str, media: &str, body: &str| {
        let request =
            Request::new("POST", &format!("/kv/atomic/{route}")).header("content-type", media);
        node.ask(&request.body(body)).expect("a response")
    };
    let line = r#"{"op":"put","key":"new","value":"v"}"#;
    assert_eq!(
        post("_batch", "application/x-ndjson", line).json()["status"],
        507
    );
    assert_eq!(
        post(
            "_txn",
            "application/json",
            &format!(r#"{{"ops":[{line}]}}"#)
        )
        .status,
        507
    );
    node.put("/kv/default/other", "v");
    nodes.client().expect(
        "SET new v => -OOM bucket `atomic` has reached its quota...
        INCR new => -OOM...
        MSET new 1 newer 2 => -OOM...
        APPEND k0 v => -OOM...
        INCR hits => :10
        SET hits 11 => +OK
        MSET hits 1 => +OK
        INCRBYFLOAT hits 99.5 => 100.5
        SET hits 123456789012345678901234567890123 => -OOM...
        SET new v XX => $-1
        STRLEN k0 => :100000
        EXPIRE k0 1000 => :1
        PERSIST k0 => :1
        RENAME k0 moved => +OK
        EXISTS new newer => :0
        DEL k1 k2 k3 => :3",
    );
    for node in all {
        wait_for(node, &put, 204);
    }
    node.assert_command("bucket update atomic --quota 1KiB", 0, "");
    node.wait_metric("torc_bucket_quota_bytes", &bucket, |it| {
        it as u64 == 1 << 10
    });
    let put = Request::put("/kv/atomic/second-probe", "");
    wait_for(node, &put, 507);
    node.assert_command("bucket update atomic --quota off", 0, "");
    wait_for(node, &put, 204);
}

#[test]
fn every_node_knows_the_size_also_while_another_is_down() {
    let mut nodes = Nodes::start(2, "deadline = \"10s\"");
    let node = &nodes.cluster.nodes[0];
    node.assert_command(
        "bucket create second -n 1 --colocate 1 --quota 10KiB",
        0,
        "",
    );
    wait_for(node, &Request::put("/kv/second/a/1", vec![0; 20_000]), 204);
    for node in &nodes.cluster.nodes {
        let size = 20_000.0..20_200.0;
        node.wait_metric("torc_bucket_used_bytes", &[("bucket", "second")], |it| {
            size.contains(&it)
        });
        wait_for(node, &Request::put("/kv/second/a/2", "v"), 507);
    }
    nodes.cluster.nodes[1].kill();
    let node = &nodes.cluster.nodes[0];
    node.wait_command("status", "1 of 2 nodes alive");
    // Sizes are published four times a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let size = node.metric("torc_bucket_used_bytes", &[("bucket", "second")]);
    assert!((20_000.0..20_200.0).contains(&size.expect("metrics").expect("a size")));
}

#[test]
fn size_follows_writes_and_deletes_while_a_node_is_down() {
    const KEYS: usize = 40;
    let mut nodes = Nodes::start(4, "deadline = \"10s\"");
    let create = "bucket create second --quota 600KiB";
    nodes.cluster.nodes[0].assert_command(create, 0, "");
    let path = |number: usize| format!("/kv/second/{number}");
    let write = |node: &Node, numbers: std::ops::Range<usize>| {
        for number in numbers {
            wait_for(node, &Request::put(&path(number), vec![0; 10_000]), 204);
        }
    };
    let wait_size = |nodes: &[Node], keys: usize| {
        let size = keys as f64 * 10_000.0..=keys as f64 * 10_100.0;
        for node in nodes {
            node.wait_metric("torc_bucket_used_bytes", &[("bucket", "second")], |it| {
                size.contains(&it)
            });
        }
    };
    write(&nodes.cluster.nodes[0], 0..KEYS);
    wait_size(&nodes.cluster.nodes, KEYS);

    nodes.cluster.nodes[3].kill();
    let live = &nodes.cluster.nodes[..3];
    // The 62nd value takes the bucket past its quota.
    write(&live[0], KEYS..61);
    wait_size(live, 61);
    write(&live[0], 61..62);
    wait_size(live, 62);
    let probe = Request::put("/kv/second/probe", "v");
    assert_eq!(live[0].ask(&probe).expect("a response").status, 507);

    for number in 10..62 {
        let response = live[0].ask(&Request::delete(&path(number)));
        assert_eq!(response.expect("a response").status, 204);
    }
    wait_size(live, 10);
    write(&live[0], 10..11);

    nodes.cluster.restart_all();
    wait_size(&nodes.cluster.nodes, 11);
}

#[test]
fn size_stays_the_same_through_a_death_and_a_join() {
    let mut nodes = Nodes::start(4, "deadline = \"10s\"");
    let buckets = [("second", ""), ("third", "--colocate 1")];
    let node = &nodes.cluster.nodes[0];
    for (bucket, layout) in buckets {
        node.assert_command(
            format!("bucket create {bucket} --quota 1GiB {layout}").trim(),
            0,
            "",
        );
        for number in 0..40 {
            let put = Request::put(
                &format!("/kv/{bucket}/group/{number}?w=all"),
                vec![0; 10_000],
            );
            wait_for(node, &put, 204);
        }
    }
    let is_right = |size: f64| (400_000.0..404_000.0).contains(&size);
    for (bucket, _) in buckets {
        node.wait_metric("torc_bucket_used_bytes", &[("bucket", bucket)], is_right);
    }

    nodes.cluster.nodes[3].kill();
    nodes.cluster.nodes[0].wait_command("status", "3 of 4 nodes alive");
    let seed = nodes.cluster.nodes[0].peer;
    nodes.cluster.add().launch(&Formation::Join(vec![seed]));
    let (old, new) = (&nodes.cluster.nodes[0], &nodes.cluster.nodes[4]);
    let mut wrong = Vec::new();
    wait::until("the end of the join", READY_MAX, || {
        let mut has_counted = true;
        for (bucket, _) in buckets {
            let size = |it: &Node| it.metric("torc_bucket_used_bytes", &[("bucket", bucket)]);
            let (old, new) = (size(old)?.expect("a size"), size(new).ok().flatten());
            has_counted &= new.is_some();
            wrong.extend(new.into_iter().chain([old]).filter(|it| !is_right(*it)));
        }
        let has_joined = old.members()?.len() == 5 && !old.is_changing()?;
        let progress = format!("joined: {has_joined}, counted: {has_counted}");
        (has_joined && has_counted).then_some(()).ok_or(progress)
    });
    assert_eq!(wrong, [0.0; 0]);
}

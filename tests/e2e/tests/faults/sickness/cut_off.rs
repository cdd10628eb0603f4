//! What a sick node tells its own clients, and what operators may do about it.

use torc_e2e::redis::Client;
use torc_e2e::services::nginx::{BOTH, Proxy};

use super::*;

fn wait_not_ready(node: &Node) {
    wait::until("the node not to be ready", READY_MAX, || {
        let status = node.ask(&Request::get("/health/ready"))?.status;
        (status == 503).then_some(()).ok_or(status.to_string())
    });
}

#[test]
fn node_that_is_cut_off_does_not_deny_new_tokens_and_buckets() {
    let ward = Ward::start(3);
    let [root, _] = ward.require_tokens();
    let mut redis = Client::connect(ward.resp[2]);
    ward.cut_off(2);
    wait_not_ready(ward.node(2));
    let new = ward.create_token(0, "new", &root);
    ward.administer(0, json_request("PUT", "/buckets/later", &json!({})), &root);
    for (target, token) in [("/kv/default/k?r=one", &new), ("/kv/later/k?r=one", &root)] {
        let refused = ward
            .node(2)
            .ask(&with_token(Request::get(target), token))
            .unwrap();
        assert_eq!(
            (refused.status, refused.header("retry-after")),
            (503, Some("1")),
            "{}",
            refused.text()
        );
    }
    // The connection may be closed already.
    if let Ok(replies) = redis.try_pipeline(&[format!("AUTH {new}")]) {
        assert!(replies[0].text().contains("TRYAGAIN"), "{replies:?}");
    }
    let write = with_token(Request::put("/kv/default/k?w=one", "v"), &root);
    assert_eq!(ward.node(2).ask(&write).unwrap().status, 204);
    let wrong = with_token(Request::get("/kv/default/k"), "wrong");
    assert_eq!(ward.node(0).ask(&wrong).unwrap().status, 401);
}

#[test]
fn node_that_is_cut_off_ends_the_watches_that_need_other_nodes() {
    let ward = Ward::start(3);
    let node = ward.node(2);
    let watch = |target: &str, quorum: &str| {
        let known = node
            .ask(&Request::get(&format!("{target}?{quorum}")))
            .unwrap();
        let watch = Request::get(&format!("{target}?{quorum}&wait=15s"));
        watch.header("if-none-match", known.header("etag").unwrap())
    };
    for bucket in ["default", "carts", "atomic"] {
        node.put(&format!("/kv/{bucket}/k"), "v");
    }
    let targets = [
        "/kv/default/k",
        "/kv/carts/k",
        "/kv/atomic/k",
        "/kv/default",
    ];
    let watches = targets.map(|it| (watch(it, "r=quorum"), 503));
    let local = (watch("/kv/default/k", "r=one"), 304);
    std::thread::scope(|scope| {
        for (request, status) in watches.iter().chain([&local]) {
            scope.spawn(move || {
                assert_eq!(node.ask(request).unwrap().status, *status, "{request:?}");
            });
        }
        node.wait_metric("torc_http_connections", &[("listener", "data")], |count| {
            count >= 5.0
        });
        // These end after the watches' first reads.
        for target in targets {
            assert!(node.get(target).is_some());
        }
        ward.cut_off(2);
    });
}

#[test]
fn nginx_passes_declined_writes_to_other_nodes() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let ward = Ward::start(5);
    ward.cut_off(3);
    ward.switch_on(4, "syncs");
    ward.wait_status(0, "The disk of node-5 is stalled");
    wait_not_ready(ward.node(3));
    let addresses: Vec<_> = (0..5).map(|it| ward.node(it).http).collect();
    let has_quorum = |key: &String| {
        ward.cluster
            .replicas_of("default", key)
            .iter()
            .filter(|&&it| it < 3)
            .count()
            > 1
    };
    let (served, unserved): (Vec<_>, Vec<_>) =
        (0..100).map(|it| it.to_string()).partition(has_quorum);
    for config in BOTH {
        let proxy = Proxy::start(config, &addresses);
        let put = |key| proxy.ask(&Request::put(&format!("/kv/default/{key}"), "v"));
        for key in &served {
            let response = put(key);
            assert_eq!(response.status, 204, "{config}: {}", response.text());
            let batch = Request::new("POST", "/kv/default/_batch")
                .header("content-type", "application/x-ndjson");
            let line = proxy
                .ask(&batch.body(json!({"op": "put", "key": key, "value": "v"}).to_string()))
                .text();
            assert!(line.contains("\"status\":204"), "{config}: {line}");
        }
        // The client gets a node's own reason, and no node is taken out for it.
        for key in &unserved {
            let refused = put(key);
            let problem = refused.check_problem().unwrap();
            assert_eq!(
                (refused.status, problem["outcome"].as_str()),
                (503, Some("not-written")),
                "{problem}"
            );
            assert!(
                problem["type"].as_str().unwrap().starts_with("urn:torc:"),
                "{problem}"
            );
            assert_eq!(put(&served[0]).status, 204);
        }
        proxy.stop();
    }
}

#[test]
fn nginx_streams_uploads_only_to_nodes_that_are_ready() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let ward = Ward::start(3);
    let addresses: Vec<_> = (0..3).map(|it| ward.node(it).http).collect();
    let upload = |config| {
        let proxy = Proxy::start(config, &addresses);
        for key in 0..20 {
            let put = Request::put(&format!("/kv/default/{key}"), vec![b'x'; 300_000]);
            let response = proxy.ask(&put);
            assert_eq!(response.status, 204, "{config}: {}", response.text());
        }
        proxy.stop();
    };
    ward.cut_off(2);
    wait_not_ready(ward.node(2));
    BOTH.into_iter().for_each(upload);
    ward.node(2).pause();
    BOTH.into_iter().for_each(upload);

    // No node is ready now, but one can serve this.
    ward.cut(0, 1);
    (0..2).for_each(|node| wait_not_ready(ward.node(node)));
    let proxy = Proxy::start("nginx.conf", &addresses[..2]);
    let put = |query| Request::put(&format!("/kv/default/k{query}"), vec![b'x'; 300_000]);
    assert_eq!(proxy.ask(&put("?w=one")).status, 204);
    assert_eq!(proxy.ask(&put("")).json()["outcome"], "not-written");
    proxy.stop();
}

#[test]
fn node_behind_one_cut_link_is_not_removed_by_force() {
    let ward = Ward::start(3);
    ward.cut(0, 2);
    ward.wait_status(0, "node-1 cannot reach node-3");
    ward.node(0)
        .assert_command("ring remove node-3 --force --yes", 1, "alive");
    ward.cut(1, 2);
    wait::until("the removal", READY_MAX, || {
        match ward.node(0).operate("ring remove node-3 --force --yes") {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
}

#[test]
fn node_that_cannot_read_is_not_relied_on_and_resumes() {
    let ward = Ward::start(3);
    ward.switch_on(2, "errors");
    ward.wait_status(0, "node-3 cannot read its disk");
    wait_not_ready(ward.node(2));
    for node in 0..3 {
        ward.node(node).assert_command(
            "status --safe-to-stop node-2",
            1,
            "node-3 cannot read its disk",
        );
    }
    fs::remove_file(switch(ward.node(2), "errors")).unwrap();
    ward.node(0)
        .assert_command("status --until healthy --timeout 30s", 0, "healthy");
    assert!(
        !ward.node(2).log().contains("healing"),
        "a failing disk is no damage"
    );
}

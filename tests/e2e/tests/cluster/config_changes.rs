//! Config changes that collide, follow each other closely, or find no majority.

use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use torc_client::api::BucketUpdate;
use torc_client::{Admin, Outcome};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::{shim, wait};

fn three_nodes() -> Cluster {
    let options = Options {
        config: Some("partition_bits = 2\n".to_owned()),
        ..Options::default().default_deadline()
    };
    Cluster::start(3, options)
}

fn bucket_names(node: &Node) -> Result<Vec<String>, String> {
    let listed = node.ask_admin(&Request::get("/buckets"))?.json();
    let buckets = listed["buckets"].as_array().into_iter().flatten();
    let names = buckets.filter_map(|bucket| bucket["name"].as_str());
    Ok(names.map(str::to_owned).collect())
}

/// Sends all requests at once, spread over the nodes. Each must succeed.
fn send_together(cluster: &Cluster, requests: Vec<Request>) {
    let barrier = &Barrier::new(requests.len());
    thread::scope(|scope| {
        for (request, node) in requests.into_iter().zip(cluster.nodes.iter().cycle()) {
            let address = node.admin;
            scope.spawn(move || {
                let request = request.header("content-type", "application/json");
                barrier.wait();
                let response = http::send(address, &request, READY_MAX).expect("a response");
                let (target, text) = (request.target(), response.text());
                assert!(response.status < 300, "{target}: {text}");
            });
        }
    });
}

#[test]
fn concurrent_config_changes_all_succeed() {
    let cluster = three_nodes();
    let create = |number| Request::put(&format!("/buckets/b{number}"), "{}");
    send_together(&cluster, (0..32).map(create).collect());
    let wait_for_buckets = |count| {
        for node in &cluster.nodes {
            wait::until("the buckets", READY_MAX, || {
                let names = bucket_names(node)?;
                (names.len() == count).then_some(()).ok_or(names.join(" "))
            });
        }
    };
    wait_for_buckets(33);

    let post = |path: &str, body: &str| Request::new("POST", path).body(body);
    let reweigh = r#"{"changes":[{"change":"reweigh","node":"node-1","weight":150}]}"#;
    let mut mixed = vec![
        post("/ring/commit", reweigh),
        post("/upgrade/finalize", "{}"),
    ];
    mixed.extend((0..8).map(|number| Request::delete(&format!("/buckets/b{number}"))));
    mixed.extend((32..36).map(create));
    send_together(&cluster, mixed);
    wait_for_buckets(29);
}

#[test]
fn missing_majority_is_reported_within_the_client_deadline() {
    let mut cluster = three_nodes();
    let addresses = vec![cluster.nodes[0].admin.to_string()];
    let admin = Admin::new(addresses, Duration::from_secs(2)).expect("a client");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let create = |name: &str| {
        let result = runtime.block_on(admin.update_bucket(name, &BucketUpdate::default()));
        let error = result.expect_err("there is no majority");
        let kind = error.problem().map(|problem| problem.kind.as_str());
        assert_eq!(kind, Some("urn:torc:problem:no-majority"), "{error}");
        error.outcome()
    };
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    // It is proposed unless the node has already noticed the failures, and then blocks the next one.
    create("first");
    assert_eq!(create("blocked"), Outcome::NotWritten);
    cluster.nodes[0].wait_metric("torc_nodes_live", &[], |live| live < 2.0);
    assert_eq!(create("refused"), Outcome::NotWritten);

    cluster.nodes[1].start(&Formation::Known);
    cluster.nodes[0].assert_command("bucket create later", 0, "later");
    let names = bucket_names(&cluster.nodes[0]).expect("the buckets");
    assert!(
        !names.iter().any(|it| it == "blocked" || it == "refused"),
        "{names:?}"
    );
}

/// The quota is a second change, which a node applies only after it has searched its disk for the first.
#[test]
fn node_shows_a_new_buckets_quota_once_it_has_acknowledged_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let switch = directory.path().join("slow");
    let mut options = Options::with_config("partition_bits = 2\n");
    options.environment.extend(shim::slow_reads(&switch));
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    node.put("/kv/default/key", "value");
    node.assert_command("compact", 0, "");
    std::fs::write(&switch, "").expect("the switch");

    let put = Request::put("/buckets/new", r#"{"n": 1, "quota": "1GiB"}"#);
    send_together(&cluster, vec![put]);
    let shown = node.ask_admin(&Request::get("/buckets/new"));
    assert_eq!(shown.expect("a response").json()["quota"], "1GiB");
}

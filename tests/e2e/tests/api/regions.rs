//! Regions through the API, the CLI, the client and backups. `faults::regions` covers load and convergence.

use serde_json::{Value, json};
use torc_client::{
    Admin, BatchLine, Client, ClientConfig, FollowEvent, FollowOptions, Quorum, ReadOptions,
    Verdict, WriteOptions,
};
use torc_e2e::cluster::{Formation, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::regions::Regions;
use torc_e2e::wait;

use super::expiry::expect;
use super::read_only::{cli, succeed};

fn start(sizes: &[(&'static str, usize)]) -> Regions {
    let mut regions = Regions::plan(sizes, 20, 0);
    regions.start(&["eu", "us"]);
    regions
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(work)
}

#[track_caller]
fn get(node: &Node, path: &str) -> Value {
    node.ask_admin(&Request::get(path))
        .expect("a response")
        .json()
}

fn warning_of_listing(node: &Node) -> Option<String> {
    let response = expect(node, &Request::get("/kv/default"), 200);
    response.header("x-torc-warning").map(str::to_owned)
}

/// Asserts that a read and a write with the quorum `each` fail, and that the errors name only this region.
#[track_caller]
fn assert_each_quorum_fails(node: &Node, region: &str) {
    for request in [
        Request::get("/kv/default/each?r=each"),
        Request::put("/kv/default/each?w=each", "v"),
    ] {
        let problem = expect(node, &request, 503).json();
        let detail = problem["detail"].as_str().expect("a detail");
        assert!(detail.ends_with(&format!("in region {region}")), "{detail}");
    }
}

#[track_caller]
fn assert_refused(node: &Node, bucket: &str, settings: &str, reason: &str) {
    let request = Request::put(&format!("/buckets/{bucket}"), settings);
    let response = node.ask_admin(&request.header("content-type", "application/json"));
    let response = response.expect("a response");
    let text = response.text();
    assert!(
        response.status == 400 && text.contains(reason),
        "{settings}: {text}"
    );
}

#[test]
fn buckets_and_requests_name_regions() {
    let mut regions = start(&[("eu", 2), ("us", 1)]);
    let (cluster, eu, us) = (
        &regions.cluster,
        regions.nodes("eu")[0],
        regions.nodes("us")[0],
    );
    eu.wait_command(
        "status",
        "Bucket `default` needs 3 replicas in region eu, which has 2 nodes",
    );
    for (settings, reason) in [
        (r#"{"replicas":{"eu":1,"mars":1}}"#, "mars"),
        (r#"{"replicas":{"eu":2,"us":2}}"#, "`us`"),
        (r#"{"replicas":{}}"#, "at least one region"),
        (r#"{"replicas":[3]}"#, "counts by region"),
        (r#"{"n":2,"replicas":{"eu":2,"us":1}}"#, "sum"),
        (r#"{"conflict":"linearizable","r":"local"}"#, "`local`"),
    ] {
        assert_refused(eu, "bad", settings, reason);
    }

    eu.put("/kv/default/old", "before");
    let moved = succeed(cluster, "bucket update default --replicas us=1,eu=2 --yes");
    assert!(moved.contains("from eu=3 to us=1,eu=2"), "{moved}");
    cluster.wait_members(3);
    let shown = us
        .ask_admin(&Request::get("/buckets/default"))
        .expect("a response")
        .text();
    assert!(
        shown.contains(r#""n":3,"r":"local","w":"local""#),
        "{shown}"
    );
    assert!(shown.contains(r#""replicas":{"us":1,"eu":2}"#), "{shown}");
    regions.put_bucket("default", &shown);
    assert_refused(eu, "default", r#"{"n":2}"#, "change `replicas`");
    assert_eq!(us.get("/kv/default/old"), Some(b"before".to_vec()));

    for (node, region, w, r) in [(eu, "eu", "each", "local"), (us, "us", "local", "each")] {
        let written = node.put(&format!("/kv/default/k?w={w}"), region);
        assert_eq!(written.header("x-torc-region"), Some(region));
        for reader in &cluster.nodes {
            assert_eq!(
                reader.get(&format!("/kv/default/k?r={r}")),
                Some(region.into())
            );
        }
        let page = expect(
            node,
            &Request::get(&format!("/kv/default?prefix=k&r={r}")),
            200,
        );
        assert_eq!(page.json()["keys"][0]["key"], "k");
        let deleted = expect(
            node,
            &Request::delete(&format!("/kv/default?prefix=k&w={w}")),
            200,
        );
        assert_eq!(deleted.json()["deleted"], 1);
    }
    succeed(cluster, "put k v -w each");
    assert_eq!(succeed(cluster, "get k -r local"), "v");

    let created = succeed(
        cluster,
        "bucket create atomic --conflict linearizable --replicas eu=2,us=1",
    );
    assert!(
        created.contains("unavailable without region eu"),
        "{created}"
    );
    let refused = expect(eu, &Request::put("/kv/atomic/k?w=local", "v"), 400).json();
    assert_eq!(refused["type"], "urn:torc:problem:not-linearizable");
    let plan = succeed(cluster, "ring plan replicas:atomic=eu=2");
    assert!(plan.contains("from eu=2,us=1 to eu=2"), "{plan}");
    assert!(succeed(cluster, "ring show").contains("atomic (eu=2,us=1)"));

    let text = eu.wait_command("status", "healthy: 3 of 3");
    assert!(text.contains("Note: Region eu holds half"), "{text}");
    let status: Value = succeed(cluster, "status --output json")
        .parse()
        .expect("JSON");
    assert_eq!(status["regions"][0]["nodes"], json!(["node-1", "node-2"]));
    assert!(
        status["regions"][1]["rtt_ms"].as_f64() >= Some(19.0),
        "{status}"
    );
    for seen in [status, get(eu, "/status")] {
        assert_eq!(seen["placement"][0]["survives"], json!(["us"]));
        assert_eq!(seen["placement"][1]["survives"], json!(["eu", "us"]));
    }

    let node = &mut regions.cluster.nodes[2];
    node.stop();
    let arguments = &mut node.options.arguments;
    let at = arguments
        .iter()
        .position(|it| it == "--region")
        .expect("the flag");
    arguments.drain(at..at + 2);
    node.options.environment = vec![("TORC_REGION".to_owned(), "eu".to_owned())];
    node.assert_exits(&Formation::Known, "member in region `us`, not `eu`");
    node.options.environment.clear();
    node.start(&Formation::Known);
    assert_eq!(get(node, "/ring")["region"], "us");
}

#[test]
fn chosen_quorums_stay_and_plans_state_every_change() {
    let mut regions = start(&[("eu", 2), ("us", 1)]);
    let eu = regions.nodes("eu")[0];
    let run = |words: &str| {
        let text = eu.assert_command(words, 0, "");
        regions.cluster.wait_members(3);
        text
    };
    let assert_quorums = |bucket: &str, expected: [&str; 2]| {
        let shown = get(eu, &format!("/buckets/{bucket}"));
        assert_eq!(json!([shown["r"], shown["w"]]), json!(expected), "{bucket}");
    };
    run("bucket create chosen --replicas eu=2 -r quorum");
    run("bucket update chosen -w quorum");
    let text = run("bucket update chosen --replicas eu=2,us=1 --yes");
    assert_quorums("chosen", ["quorum", "quorum"]);
    assert_eq!(text.matches("r stays quorum").count(), 1, "{text}");

    run("bucket create flags --replicas eu=2");
    let text = run("bucket update flags --replicas eu=2,us=1 -w all --yes");
    assert_quorums("flags", ["local", "all"]);
    let planned = "WARNING: Bucket `flags`: r changes from quorum to local, and w changes from quorum to all.";
    assert!(text.contains(planned), "{text}");

    let text = run("ring commit replicas:default=eu=2,us=1 --yes --output json");
    assert_quorums("default", ["local", "local"]);
    let (result, warnings) = text.split_once("torc: warning").expect("a warning");
    let result: Value = result.parse().expect("JSON");
    assert_eq!(result["quorums"][0]["r_after"], "local", "{result}");
    assert!(warnings.contains("may miss acknowledged writes"), "{text}");

    run("bucket update flags -w 3");
    regions.cluster.nodes[2].kill();
    regions.cluster.nodes[0].wait_command("ring plan remove:node-3", "w changes from 3 to 2");
}

#[test]
fn status_counts_read_and_write_quorums_separately() {
    let mut regions = start(&[("eu", 3), ("us", 2)]);
    regions.put_bucket(
        "default",
        r#"{"replicas":{"eu":3,"us":2},"r":"local","w":"quorum"}"#,
    );
    // A majority of all replicas remains without a node in `us`, but its neighbour's reads need it.
    for node in [&regions.cluster.nodes[0], &regions.cluster.nodes[3]] {
        node.wait_command("status --safe-to-stop node-1", "node-1 is safe to stop");
        node.assert_command(
            "status --safe-to-stop node-5",
            1,
            "needs 2 replicas in region us for reads",
        );
        let text = node.assert_command("status", 0, "r=local,w=quorum");
        assert!(text.contains("another node failure"), "{text}");
    }
    regions.cluster.nodes[4].kill();
    let us = &regions.cluster.nodes[3];
    us.wait_command("status", "unavailable: 4 of 5");
    expect(us, &Request::get("/kv/default/k"), 503);
}

#[test]
fn clients_and_backups_work_while_a_region_is_cut_off() {
    let regions = start(&[("eu", 2), ("us", 2)]);
    let (cluster, eu, us) = (
        &regions.cluster,
        regions.nodes("eu")[0],
        regions.nodes("us")[0],
    );
    regions.put_bucket("default", r#"{"replicas":{"us":1,"eu":1}}"#);
    regions.put_bucket(
        "default",
        r#"{"replicas":{"us":1,"eu":1},"changes":"1MiB"}"#,
    );
    us.put("/kv/default/first", "from us");
    succeed(cluster, "backup create backups");
    succeed(cluster, "restore backups -b default --into same --yes");
    succeed(
        cluster,
        "restore backups -b default --into narrow --replicas eu=2 --yes",
    );
    let listed = succeed(cluster, "bucket list");
    let row = |name: &str| {
        let line = listed.lines().find(|line| line.starts_with(name));
        line.map(|line| line.split_whitespace().skip(2).take(2).collect::<Vec<_>>())
    };
    assert_eq!(row("same"), Some(vec!["us=1,eu=1", "local"]));
    assert_eq!(row("narrow"), Some(vec!["eu=2", "quorum"]));
    assert_eq!(succeed(cluster, "get -b narrow first"), "from us");

    regions.cut_off("us");
    assert_each_quorum_fails(eu, "us");
    assert_each_quorum_fails(us, "eu");
    let mut config = ClientConfig::new([eu.http.to_string()]);
    config.deadline = READY_MAX;
    let client = Client::new(config).expect("a client");
    block_on(async {
        // The first replica of every key is in the other region, which would also accept these writes.
        for number in 0..20 {
            let (key, options) = (format!("k{number}"), WriteOptions::default());
            client
                .put("default", key.as_bytes(), "v", &options)
                .await
                .expect("a local write");
        }
        let each = ReadOptions {
            r: Some(Quorum::EACH),
            ..ReadOptions::default()
        };
        assert!(client.get("default", b"k0", &each).await.is_err());
        let lines = [Quorum::LOCAL, Quorum::EACH].map(|r| BatchLine::get("k0").quorum(r));
        let replies = client.batch_with("default", &lines).await.expect("a batch");
        assert_eq!([replies[0].status, replies[1].status], [200, 503]);
        let (mut follower, mut keys) = (client.follow("default", FollowOptions::prefix("k")), 0);
        loop {
            match follower.next().await.expect("an event") {
                FollowEvent::Change(_) => keys += 1,
                FollowEvent::ScanEnd => break,
                _ => {}
            }
        }
        assert_eq!(keys, 20);
    });
    assert_eq!(
        expect(us, &Request::get("/kv/default?prefix=k"), 200).json()["keys"],
        json!([])
    );

    let text = eu.wait_command(
        "status",
        "No member of region us is reachable from region eu",
    );
    assert!(
        text.starts_with("degraded") && !text.contains("recover"),
        "{text}"
    );
    assert!(text.contains("ONCE ALL NODES ARE BACK"), "{text}");
    let admin = Admin::new(vec![us.admin.to_string()], READY_MAX).expect("a client");
    let verdict = block_on(admin.status()).expect("a status").verdict;
    assert_eq!(
        verdict,
        Verdict::Unavailable,
        "`narrow` is only on the other side"
    );
    for command in ["ls", "export", "export -r local"] {
        let (code, text) = cli(cluster, command);
        assert!(
            code == Some(0) && text.contains("warning: region us is unreachable"),
            "{command}: {text}"
        );
    }
    let warning = |path: &str| {
        let response = expect(eu, &Request::get(path), 200);
        response.header("x-torc-warning").map(str::to_owned)
    };
    assert_eq!(warning("/kv/narrow"), None);
    let plan_removal = |region: &str, through: &Node| {
        let nodes = regions.nodes(region);
        let edits: Vec<_> = nodes
            .iter()
            .map(|it| format!("remove:{}", it.name))
            .collect();
        let command = format!("ring plan {}", edits.join(" "));
        through.wait_command(
            &command,
            &format!("Writes that region {region} acknowledged"),
        )
    };
    let text = plan_removal("us", eu);
    assert!(
        text.contains("(buckets: default, same)") && !text.contains("all of its keys"),
        "{text}"
    );
    let text = plan_removal("eu", us);
    assert!(
        text.contains(
            "`narrow` would lose all of its keys, and restart empty with the replicas us=2. It will be read-only"
        ),
        "{text}"
    );
    let lag = || get(eu, "/cluster")["regions"][1]["lag_seconds"].as_u64();
    wait::slowly_until("a lag", READY_MAX, || {
        lag().filter(|it| *it > 0).ok_or("none")
    });
    assert_eq!(
        eu.metric("torc_region_nodes_live", &[("region", "us")]),
        Ok(Some(0.0))
    );
    let (code, text) = cli(cluster, "backup create backups -b default");
    assert!(
        code == Some(0) && text.contains("from one region only"),
        "{text}"
    );

    regions.heal();
    wait::until("the warning to change", READY_MAX, || {
        let text = warning_of_listing(eu).expect("a warning while the regions reconnect");
        text.contains("catching up").then_some(()).ok_or(text)
    });
    wait::slowly_until("no lag", 2 * READY_MAX, || {
        (lag() == Some(0)).then_some(()).ok_or("a lag")
    });
    eu.wait_metric("torc_region_lag_seconds", &[("region", "us")], |it| {
        it < 1.0
    });
}

#[test]
fn bucket_that_lost_its_region_keeps_its_last_backup() {
    let mut regions = start(&[("eu", 2), ("us", 1)]);
    for (bucket, mode) in [("frozen", "linearizable"), ("reopened", "lww")] {
        let settings = json!({"conflict": mode, "replicas": {"us": 1}});
        regions.put_bucket(bucket, &settings.to_string());
        for key in ["a", "b"] {
            succeed(&regions.cluster, &format!("put -b {bucket} {key} saved"));
        }
    }
    succeed(&regions.cluster, "backup create dest");
    regions.cluster.nodes[2].kill();
    let cluster = &regions.cluster;
    let run = |command: &str, code, expected: &str| {
        let (actual, text) = cli(cluster, command);
        assert!(
            actual == Some(code) && text.contains(expected),
            "{command}: {text}"
        );
    };
    cluster.nodes[0].wait_command("status", "`frozen` has replicas only in regions");
    wait::slowly_until("the removal", READY_MAX, || {
        let (code, text) = cli(
            cluster,
            &format!("ring commit remove:{} --yes", cluster.nodes[2].name),
        );
        (code == Some(0)).then_some(()).ok_or(text)
    });
    cluster.nodes[0].wait_command("status", "`frozen` is empty and read-only");
    run("backup create dest", 1, "`frozen` has lost all of its keys");
    succeed(cluster, "bucket update reopened --read-only false");
    run(
        "backup create dest",
        1,
        "`reopened` has lost all of its keys",
    );
    succeed(cluster, "backup prune dest --keep 1");

    run(
        "restore dest --yes -b frozen",
        1,
        "name new ones with --replicas",
    );
    run(
        "restore dest --yes -b frozen --replicas eu=2",
        0,
        "is writable now",
    );
    run("get -b frozen a", 0, "saved");

    let restore = "restore dest --yes -b reopened --replicas eu=2 --only-missing";
    succeed(cluster, "backup create dest --full");
    run(restore, 1, "choose one with --backup");
    succeed(cluster, "put -b reopened new value");
    succeed(cluster, "backup create dest");
    run(restore, 0, "but 2 from its former region");
    succeed(cluster, &format!("{restore} --backup 1"));
    run("get -b reopened a", 0, "saved");
}

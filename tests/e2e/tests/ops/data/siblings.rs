//! Every tool copies a key whose replicas have merged to more siblings than writes may create.

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation};
use torc_e2e::http::Request;

use super::{batch, export, fails, ok, proxy, report, start};

/// Returns a cluster in which `carts/many` has 120 siblings, and `carts/large` has 10 MiB of them.
fn merged_after_a_partition() -> Cluster {
    let mut cluster = start(3);
    ok(
        &cluster,
        "bucket create carts --conflict siblings --changes 1MiB",
    );
    ok(&cluster, "put other value -w all --deadline 30s");
    ok(&cluster, "put -b carts small value -w all --deadline 30s");
    let puts = |side: &str| -> Vec<Value> {
        let put = |key, value: String| json!({ "op": "put", "key": key, "value": value, "w": 1 });
        let many = (0..60).map(|number| put("many", format!("{side}{number}")));
        let large = (0..5).map(|number| put("large", format!("{side}{number}").repeat(1 << 19)));
        many.chain(large).collect()
    };
    // Two replicas each accept half of the values without seeing the other's.
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    batch(&cluster.nodes[0], "carts", &puts("a"));
    cluster.nodes[0].kill();
    cluster.nodes[1].launch(&Formation::Known);
    cluster.nodes[2].start(&Formation::Known);
    cluster.nodes[1].wait_ready();
    batch(&cluster.nodes[1], "carts", &puts("b"));
    cluster.restart_all();
    ok(&cluster, "status --until synced");
    cluster
}

#[test]
fn keys_above_the_sibling_limits_are_copied_whole() {
    let source = merged_after_a_partition();
    let expected = export(&source, "carts");
    let count = |line: &String| {
        let record: Value = serde_json::from_str(line).unwrap();
        record["siblings"].as_array().map_or(1, Vec::len)
    };
    assert_eq!(expected.iter().map(count).collect::<Vec<_>>(), [10, 120, 1]);
    assert_eq!(report(&source, "backup create dest")["warnings"], json!([]));
    ok(&source, "export -b carts -f carts.jsonl");

    let target = start(1);
    let (node, folder) = (&target.nodes[0], source.folder().display());
    // Not `assert_eq`, which would print the values.
    let assert_copied = |bucket| assert!(export(&target, bucket) == expected, "{bucket}");
    let restore = format!("restore {folder}/dest --yes");
    let old_node = proxy::start(node.http, |header, _| {
        let refusal = json!({ "type": "urn:torc:problem:parameter", "status": 400 });
        (header.contains("copy=true")).then(|| ("400 Bad Request", refusal.to_string()))
    });
    fails(
        &target,
        &format!("{restore} --node {old_node}"),
        "carts/many",
    );
    assert_eq!(ok(&target, "get other"), "value");
    ok(&target, &format!("{restore} --overwrite"));
    assert_copied("carts");
    ok(&target, &format!("{restore} -b carts --into restored"));
    assert_copied("restored");

    for bucket in ["imported", "mirrored"] {
        ok(
            &target,
            &format!("bucket create {bucket} --conflict siblings"),
        );
    }
    ok(&target, &format!("import {folder}/carts.jsonl -b imported"));
    assert_copied("imported");
    let mirror = "mirror -b carts --to-bucket mirrored --cursor-file cursor --to";
    ok(&source, &format!("{mirror} {}", node.http));
    assert_copied("mirrored");

    for key in ["many", "large"] {
        let path = format!("/kv/restored/{key}");
        let put = Request::put(&path, "merged");
        assert_eq!(
            node.ask(&put).unwrap().status,
            409,
            "the limits still apply"
        );
        let read = node.ask(&Request::get(&path)).unwrap();
        let put = put.header("x-torc-context", read.header("x-torc-context").unwrap());
        assert_eq!(node.ask(&put).unwrap().status, 204);
        assert_eq!(ok(&target, &format!("get -b restored {key}")), "merged");
    }
}

#[test]
fn the_most_siblings_that_a_key_can_have_take_one_write_for_each_batch() {
    let cluster = start(1);
    ok(&cluster, "bucket create carts --conflict siblings");
    let siblings = (0..10_000).map(|number| json!({ "value": number.to_string() }));
    let record = json!({ "key": "k", "siblings": siblings.collect::<Vec<_>>() });
    std::fs::write(cluster.folder().join("k.jsonl"), format!("{record}\n")).unwrap();
    ok(&cluster, "import k.jsonl -b carts");
    let exported: Value = serde_json::from_str(&export(&cluster, "carts")[0]).unwrap();
    assert_eq!(exported["siblings"].as_array().unwrap().len(), 10_000);
    let writes = cluster.nodes[0].metric("torc_siblings_count", &[]);
    // An import writes its largest record twice, and a batch has 1,000 lines.
    assert_eq!(writes, Ok(Some(20.0)));
}

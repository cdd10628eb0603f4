//! What one node's metrics say about its buckets and its clients' requests.

use torc_e2e::cluster::{Cluster, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::redis::Client;
use torc_e2e::{ports, wait};

#[test]
fn requests_errors_and_keys_are_counted_for_existing_buckets_only() {
    let resp = ports::free();
    let options = Options {
        arguments: vec![format!("--resp={resp}"), "--resp-buckets=shop".to_owned()],
        config: Some("partition_bits = 4\n".to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    node.wait_command("bucket list", "shop");
    let metric = |name, labels: &[(&str, &str)]| node.metric(name, labels).expect("a scrape");
    let status = |path| node.ask(&Request::get(path)).expect("a response").status;
    let shop = ("bucket", "shop");

    node.put("/kv/shop/a", "text");
    let paths = ["/kv/shop/missing", "/kv/shop/a?r=many", "/kv/unknown/a"];
    assert_eq!(paths.map(status), [404, 400, 404]);
    Client::connect(resp)
        .expect("PING => ...\nHSET h f v => ...\nHGET h f => ...\nINCR a => ...\nSCAN 0 => ...");
    assert_eq!(metric("torc_bucket_requests_total", &[shop]), Some(7.0));
    let errors = |kind| metric("torc_bucket_errors_total", &[shop, ("kind", kind)]);
    assert_eq!(["client", "server"].map(errors), [Some(2.0), Some(0.0)]);
    let commands = |op| metric("torc_resp_seconds_count", &[("op", op)]);
    assert_eq!(
        ["redis_read", "redis_write", "redis_scan"].map(commands),
        [1.0, 2.0, 1.0].map(Some)
    );
    let version = ("version", env!("CARGO_PKG_VERSION"));
    assert_eq!(metric("torc_build_info", &[version]), Some(1.0));
    wait::slowly_until("a count of the keys", READY_MAX, || {
        let keys = metric("torc_bucket_keys", &[shop]);
        (keys == Some(2.0)).then_some(()).ok_or(format!("{keys:?}"))
    });

    node.assert_command("bucket delete shop --yes", 0, "");
    node.wait_none("torc_bucket_requests_total", &[shop]);
    assert_eq!(status("/kv/shop/a"), 404);
    let text = node
        .ask_admin(&Request::get("/metrics"))
        .expect("a scrape")
        .text();
    for name in ["shop", "unknown"] {
        assert!(!text.contains(&format!("bucket=\"{name}\"")), "{text}");
    }

    cluster.create_linearizable_bucket("shop");
    assert!(metric("torc_bucket_keys", &[shop]) < Some(1.0));
    let before = metric("torc_bucket_requests_total", &[shop]).expect("a series");
    node.put("/kv/shop/a", "text");
    assert_eq!(
        metric("torc_bucket_requests_total", &[shop]),
        Some(before + 1.0)
    );
}
